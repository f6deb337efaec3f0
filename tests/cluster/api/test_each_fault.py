"""`each_fault` gives every call each of its outcomes, and the stored data agrees."""

import asyncio
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import kvclient
from kvclient import KVError, LockLost, PartialFailure, Timeout, Unavailable, Uncertain
from kvclient.testing import Cluster, KitError
from kvclient.testing.call_faults.outcomes import Outcome
from kvclient.testing.call_faults.reports import naming_the_fault
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

LARGE = bytes(range(256)) * 4_000
OF_A_WRITE = {
    None: (None, True, True),
    Outcome.REFUSED: (Unavailable, False, False),
    Outcome.APPLIED: (Uncertain, True, True),
    Outcome.NEVER_APPLIED: (Uncertain, False, False),
    Outcome.APPLIED_LATE: (Uncertain, False, True),
}
"""The error of each outcome, and whether the write is visible in the block and after it."""
WRITES = {
    "put": (lambda db: db.put("k", b"v", ttl=60), lambda db: 0 < (db.ttl("k") or 0) <= 61),
    "large": (lambda db: db.put("k", LARGE), lambda db: db.get("k") == LARGE),
    "delete": (lambda db: db.delete("old"), lambda db: db.get("old") is None),
    "touch": (lambda db: db.touch("old", ttl=60), lambda db: db.ttl("old") <= 61),
    "incr": (lambda db: db.incr("k", 5), lambda db: db.get_count("k") == 5),
    "put_if": (lambda db: db.put_if("k", b"v", absent=True), lambda db: db.get("k") == b"v"),
    "entry": (lambda db: db.collection("c").put("k", b"v"), lambda db: db.collection("c").get("k")),
    "push": (
        lambda db: db.run_commands([["RPUSH", "k", "v"]]),
        lambda db: db.run_commands([["LLEN", "k"]]) == [1],
    ),
}


@pytest.fixture(scope="module")
def kit():
    with Cluster(3) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        yield client


def error_of(call, *arguments):
    try:
        call(*arguments)
    except KVError as error:
        return type(error)
    return None


@pytest.mark.parametrize("name", long_except(WRITES, "put", "incr", "put_if"))
def test_a_write_has_the_effect_that_its_outcome_states(kit, db, name):
    (write, is_visible), found = WRITES[name], {}
    for fault in kit.each_fault():
        db.put("old", b"v")
        with fault:
            error = error_of(write, db)
            in_block = is_visible(db) if fault.number else True  # The first round records no read.
        found[fault.outcome] = (error, bool(in_block), bool(is_visible(db)))
    assert found == OF_A_WRITE


@pytest.mark.parametrize("method", long_except(["get", "get_latest"], "get"))
def test_a_read_is_refused_or_times_out(kit, db, method):
    errors = []
    for fault in kit.each_fault():
        with fault:
            errors.append(error_of(getattr(db, method), "k"))
    assert errors == [None, Unavailable, Timeout]


def test_the_creation_of_a_keyspace_can_be_uncertain(kit, db):
    results = []
    for fault in kit.each_fault():
        with fault:
            error = error_of(db.create_keyspace, "new")
        results.append((error, not error_of(db.drop_keyspace, "new")))
    assert results == [(None, True), (Unavailable, False), (Uncertain, True), (Uncertain, False)]


def test_a_scan_also_fails_midway(kit, db):
    results = []
    for fault in kit.each_fault():
        db.put_many(dict.fromkeys("abc", b"v"))
        with fault:
            results.append((error_of((keys := []).extend, db.keys()), len(keys)))
    assert results[:4] == [(None, 3), (Unavailable, 0), (Timeout, 0), (Unavailable, 1)]


def test_a_late_put_does_not_replace_a_later_one(kit, db):
    for fault in kit.each_fault():
        with fault:
            error_of(db.put, "k", b"first")
            while error_of(lambda: db.put("k", b"second")):
                pass
        assert db.get("k") == b"second"


def test_resolve_applies_a_write_exactly_once(kit, db):
    for fault in kit.each_fault():
        with fault:
            try:
                number = db.next_number("k")
            except Uncertain as error:
                number = error.resolve()
            except Unavailable:
                number = db.next_number("k")
        assert (number, db.next_number("k")) == (1, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fill", "take", "taken"),
    [
        (("RPUSH", "k", "a", "b"), lambda db: db.list("k").move("own"), b"a"),
        (("ZADD", "k", 1, "a", 2, "b"), lambda db: db.sorted_set("k").pop_min(), (b"a", 1)),
        (("HSET", "k", "a", 1), lambda db: db.hash("k").popitem(), (b"a", b"1")),
    ],
    ids=["move", "pop_min", "popitem"],
)
def test_resolve_returns_what_a_move_or_a_pop_has_taken(kit, db, fill, take, taken):
    for fault in kit.each_fault():
        db.run_commands([fill])
        with fault:
            try:
                result = take(db)
            except Uncertain as error:
                result = error.resolve()
            except (Unavailable, kvclient.Timeout):
                result = take(db)
        assert result == taken


def test_resolve_reports_a_write_that_has_lost_to_another(kit, db):
    for fault in kit.each_fault():
        with fault, suppress(Unavailable):
            try:
                db.put_if("k", b"mine", absent=True)
            except Uncertain as error:
                has_rival_won = not error_of(lambda: db.put_if("k", b"rival", absent=True))
                assert has_rival_won == (fault.outcome != Outcome.APPLIED)
                verdict = error_of(error.resolve)
                assert verdict is (kvclient.ConditionFailed if has_rival_won else None)


@pytest.mark.parametrize(
    "write",
    [
        lambda db: db.put_many(dict.fromkeys("abc", b"v")),
        lambda db: db.run_commands([["SET", key, "v"] for key in "abc"]),
    ],
    ids=["batch", "pipeline"],
)
def test_a_batch_fails_in_part(kit, db, write):
    stored = {}
    for fault in kit.each_fault():
        with fault:
            assert error_of(write, db) is (PartialFailure if fault.number else None)
        stored[fault.outcome] = "".join(key for key in "abc" if db.get(key))
    whole = {outcome: "abc" * effects[2] for outcome, effects in OF_A_WRITE.items()}
    assert stored == whole | {Outcome.FIRST_REFUSED: "bc", Outcome.LAST_NEVER_APPLIED: "ab"}


@pytest.mark.long
def test_a_lost_lease_is_free_for_another_holder(kit, db):
    def work():
        with db.lock("k", ttl=600, wait=600) as lease:
            if not lease.remaining:
                with db.lock("k", wait=0) as rival:
                    overtaken.append(rival.token > lease.token)
            lease.renew()

    errors, overtaken = set(), []
    for fault in kit.each_fault():
        with fault:
            errors.add(error := error_of(work))
        assert (error is LockLost) == (fault.outcome == Outcome.LEASE_LOST)
        assert db.get_latest("k") is None
    assert (errors, overtaken) == ({None, Unavailable, Uncertain, LockLost}, [True])


@pytest.mark.long
def test_each_call_of_any_thread_and_client_fails_although_keys_are_random(kit):
    def put(_):
        with kit.client() as own:
            return error_of(own.put, uuid.uuid4().hex, b"v")

    failed = []
    for fault in kit.each_fault():
        with fault, ThreadPoolExecutor(2) as threads:
            failed.append(sum(map(bool, threads.map(put, range(2)))))
    assert failed == [0] + [1] * 8


def test_a_submitted_method_has_the_line_that_submitted_it(kit, db):
    for fault in kit.each_fault(only=1):
        with fault, ThreadPoolExecutor(1) as threads:
            threads.submit(db.get, "k")
    assert f"test_each_fault.py:{sys._getframe().f_lineno - 1}" in str(fault)


@pytest.mark.long
def test_calls_of_concurrent_tasks_fail(kit):
    async def run():
        async with kit.async_client() as db:
            async for fault in kit.async_each_fault():
                async with fault:
                    await asyncio.gather(db.incr("k"), db.incr("k"), return_exceptions=True)
                assert not fault.number or f"py:{sys._getframe().f_lineno - 1}" in str(fault)
                counts.append(await db.get_count("k"))

    counts = []
    asyncio.run(run())
    assert counts == [2] + [1, 2, 1, 2] * 2


def test_a_failure_names_its_fault_which_can_run_alone(kit, db):
    def run(only=None):
        for fault in kit.each_fault(only=only):
            rounds.append(fault.number)
            with fault:
                while error_of(lambda: db.incr("visits")):
                    lines.append(sys._getframe().f_lineno - 1)
            assert db.get_count("visits") == 1

    rounds, lines = [], []
    with pytest.raises(AssertionError) as caught, naming_the_fault():
        run()
    (note,) = caught.value.__notes__
    for fact in ("incr", "visits", f"test_each_fault.py:{lines[0]}", Outcome.APPLIED, "only=2"):
        assert fact in note
    with pytest.raises(AssertionError):
        run(only=2)
    assert rounds == [0, 1, 2, 0, 2]


def test_calls_outside_the_block_or_to_another_cluster_do_not_count(kit, db):
    with Cluster(1) as other, other.client() as foreign, pytest.raises(KitError, match="no call"):
        for fault in kit.each_fault():
            db.put("k", b"v")
            with fault:
                foreign.put("k", b"v")
                kit.wait_linked()


def test_a_fault_that_never_fires_is_reported(kit, db):
    with pytest.raises(KitError, match="cached"):
        for fault in kit.each_fault():
            with fault:
                if not fault.number:
                    db.get("cached")


def test_a_late_write_has_only_the_rights_of_its_client():
    password = "a long enough password"
    with Cluster(1, is_secured=True) as secured, secured.client() as admin:
        admin.create_user("reader", password=password, rights=["read"])
        with secured.client(user="reader", password=password) as reader:
            for fault in secured.each_fault():
                with fault:
                    assert error_of(reader.put, "k", b"v")
                assert admin.get("k") is None
