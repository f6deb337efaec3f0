"""`races=True` repeats the numbers of increments, and lets a former holder of a lock write."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import uvloop

from kvclient import Client, ConditionFailed, KVError, LockLost, LockTimeout
from kvclient.testing import Cluster
from kvclient.testing.call_faults.reports import naming_the_fault
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

RACES = (None, "held back", "missed increment", "paused")
LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.fixture(scope="module")
def kit():
    with Cluster(1) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        yield client


def in_threads(work):
    """Return the results of two callers, with None for one that has failed."""

    def run(name):
        with suppress(KVError):
            return work(name)

    with ThreadPoolExecutor(2) as pool:
        return [*pool.map(run, (b"a", b"b"))]


def races(kit, run):
    """Yield the outcome and the result of each round in which no call fails."""
    for fault in kit.each_fault(races=True):
        with fault:
            result = run()
        if fault.outcome in RACES:
            yield fault.outcome, result


# ---- increments ----

MERGING = {
    "incr": lambda db: db.incr("k"),
    "decr": lambda db: -db.decr("k"),
    "in a collection": lambda db: db.collection("c").incr("k"),
    "hash": lambda db: db.hash("h").incr("k"),
    "INCR": lambda db: db.run_commands([["incr", "i"]])[0],
    "DECRBY": lambda db: -db.run_commands([["DECRBY", "d", 1]])[0],
    "HINCRBY": lambda db: db.run_commands([["HINCRBY", "r", "k", 1]])[0],
}
CONDITIONAL = {
    "next_number": lambda db: db.next_number("n"),
    "hash by a float": lambda db: db.hash("f").incr("k", 1.0),
    "sorted set": lambda db: db.sorted_set("z").incr("k"),
}


def test_a_real_network_partition_repeats_the_numbers_of_the_merging_increments():
    with Cluster(4) as cluster:
        with cluster.client(timeout=30) as db:
            db.next_number("the first conditional write needs a majority of all nodes")
        sides = [["n1", "n2"], ["n3", "n4"]]
        cluster.partition(sides)
        for side in sides:
            cluster.route(side[0] + " side").reach(*side)
        left, right = (cluster.route(side[0] + " side").url for side in sides)
        with Client(left, timeout=30) as one, Client(right, timeout=30) as other:
            for name, take in MERGING.items():
                first = take(one)
                assert take(other) == first, name


@pytest.mark.parametrize("name", long_except(MERGING, "incr"))
def test_concurrent_increments_get_the_same_number_and_both_count(kit, db, name):
    repeated = 0
    for outcome, numbers in races(kit, lambda: in_threads(lambda _: MERGING[name](db))):
        repeated += outcome == "missed increment"
        assert sorted(numbers) == ([1, 1] if outcome == "missed increment" else [1, 2])
        assert MERGING[name](db) == 3
    assert repeated == 2


@pytest.mark.parametrize("name", long_except(CONDITIONAL, "next_number"))
def test_conditional_increments_never_get_the_same_number(kit, db, name):
    found = [*races(kit, lambda: in_threads(lambda _: CONDITIONAL[name](db)))]
    assert len(found) > 2 and all(sorted(numbers) == [1, 2] for _, numbers in found)


@pytest.mark.long
@LOOPS
def test_the_increments_of_tasks_get_the_same_number(kit, run):
    async def take_two():
        async with kit.async_client() as db:
            return await asyncio.gather(db.incr("k"), db.incr("k"), return_exceptions=True)

    assert ("missed increment", [1, 1]) in [*races(kit, lambda: run(take_two()))]


@pytest.mark.long
def test_an_increment_misses_only_concurrent_increments_of_its_own_counter(kit, db):
    lock = threading.Lock()

    def one_after_the_other(_):
        with lock:
            return db.incr("k")

    for work in (one_after_the_other, db.incr, lambda name: db.hash("h").incr(name)):
        outcomes = {outcome for outcome, _ in races(kit, lambda: in_threads(work))}  # noqa: B023
        assert outcomes == {None, "held back"}


@pytest.mark.long
def test_a_missed_increment_leaves_the_earlier_ones_in_the_result(kit, db):
    def run():
        with suppress(KVError):
            db.incr("k", 100)
        return in_threads(lambda name: db.incr("k", 5 if name == b"a" else 20))

    found = [numbers for outcome, numbers in races(kit, run) if outcome == "missed increment"]
    assert found == [[105, 120]] * 2


# ---- leases ----


class Resource:
    """A resource outside the store, which accepts every write unless it checks tokens."""

    def __init__(self, *, checks_tokens):
        self.checks_tokens, self.tokens = checks_tokens, []

    def write(self, token):
        if not self.checks_tokens or token >= max(self.tokens, default=0):
            self.tokens.append(token)


def late_writes(kit, run, *, checks_tokens):
    """Return how many rounds have paused a holder, and in how many it wrote after its successor."""

    def with_a_new_resource():
        run(resource := Resource(checks_tokens=checks_tokens))
        return resource.tokens != sorted(resource.tokens)

    found = [*races(kit, with_a_new_resource)]
    assert all(outcome == "paused" for outcome, is_late in found if is_late)
    return sum(outcome == "paused" for outcome, _ in found), sum(is_late for _, is_late in found)


@pytest.mark.parametrize("checks_tokens", [False, True])
def test_a_thread_writes_after_its_successor_unless_tokens_are_checked(kit, db, checks_tokens):
    def run(resource):
        def work(_):
            with db.lock("lock", ttl=3_600) as lease:
                resource.write(lease.token)

        in_threads(work)

    assert late_writes(kit, run, checks_tokens=checks_tokens) == (2, 0 if checks_tokens else 2)


@pytest.mark.long
@LOOPS
@pytest.mark.parametrize("checks_tokens", [False, True])
def test_a_task_writes_after_its_successor_unless_tokens_are_checked(kit, run, checks_tokens):
    async def work(db, resource):
        async with db.lock("lock", ttl=3_600) as lease:
            resource.write(lease.token)

    async def both(resource):
        async with kit.async_client() as db:
            await asyncio.gather(work(db, resource), work(db, resource), return_exceptions=True)

    found = late_writes(kit, lambda resource: run(both(resource)), checks_tokens=checks_tokens)
    assert found == (2, 0 if checks_tokens else 2)


def lost_updates(kit, db, append):
    """Return how many rounds lose the name of a caller that has left its lock without an error."""

    def work(name):
        with db.lock("lock", ttl=3_600) as lease:
            append(name, lease)
        return name

    found = races(kit, lambda: in_threads(work))
    return sum(any(name and name not in db.get("names") for name in names) for _, names in found)


@pytest.mark.long
def test_checking_the_remaining_time_does_not_protect_a_put(kit, db):
    def append(name, lease):
        names = db.get("names") or b""
        if lease.remaining:
            db.put("names", names + name)

    assert lost_updates(kit, db, append) == 2


@pytest.mark.long
def test_a_conditional_write_keeps_a_former_holder_out(kit, db):
    def append(name, _):
        if latest := db.get_latest("names"):
            db.put_if("names", latest.value + name, version=latest.version)
        else:
            db.put_if("names", name, absent=True)

    assert lost_updates(kit, db, append) == 0


def test_a_paused_holder_learns_that_its_lock_is_lost(kit, db):
    def work(_):
        try:
            with db.lock("lock", ttl=3_600) as lease:
                has_time = lease.remaining > 0
        except LockLost:
            return "lost", has_time
        return "released", has_time

    for outcome, ends in races(kit, lambda: in_threads(work)):
        first = ("lost", False) if outcome == "paused" else ("released", True)
        assert sorted(ends) == [first, ("released", True)] and db.get_latest("lock") is None


@pytest.mark.long
def test_nobody_is_paused_in_a_lock_that_no_other_caller_wants(kit, db):
    def work(name):
        with db.lock(b"lock " + name):
            db.put(name, b"")

    assert {outcome for outcome, _ in races(kit, lambda: in_threads(work))} == {None, "held back"}


@pytest.mark.long
def test_a_paused_computation_runs_twice_and_one_result_is_stored(kit, db):
    def run():
        def get(name):
            return db.get_or_set("k", lambda: computed.append(name) or name)

        computed = []
        return in_threads(get), len(computed)

    twice = set()
    for outcome, (values, computations) in races(kit, run):
        twice |= {outcome} if computations == 2 else set()
        assert db.get("k") in values and None not in values
    assert "paused" in twice


@pytest.mark.long
def test_a_paused_worker_repeats_a_job_that_is_then_removed_once(kit, db):
    def work(_):
        with suppress(LockTimeout, LockLost, ConditionFailed), db.lock("lock", wait=0):
            if job := db.get_latest("job"):
                handled.append(job.value)
                removed.append(db.delete_if("job", version=job.version))

    most = {}
    for fault in kit.each_fault(races=True):
        handled, removed = [], []
        db.put_if("job", b"mail", absent=True)
        with fault:
            in_threads(work)
        if fault.outcome in RACES:
            most[fault.outcome] = max(most.get(fault.outcome, 0), len(handled))
            assert len(removed) == 1
    assert most == {None: 1, "held back": 1, "paused": 2}


# ---- reports ----


@pytest.mark.parametrize(
    ("outcome", "facts"),
    [
        pytest.param("missed increment", ["incr('ids')", "1 instead of 2"], marks=pytest.mark.long),
        ("paused", ["paused", "'guard'"]),
    ],
)
def test_the_report_names_the_race_which_can_run_alone(kit, db, outcome, facts):
    def work(_):
        db.incr("ids")
        with db.lock("guard"):
            pass

    def report(only=None):
        with pytest.raises(AssertionError) as caught, naming_the_fault():
            for fault in kit.each_fault(races=True, only=only):
                rounds.append(fault.number)
                with fault:
                    in_threads(work)
                assert fault.outcome != outcome
        return caught.value.__notes__[0]

    rounds = []
    note = report()
    assert all(fact in note.splitlines()[0] for fact in [*facts, "lease_races.py:"])
    rounds.clear()
    number = int(re.search(r"only=(\d+)", note)[1])
    assert (report(number), rounds) == (note, [0, number])
