"""Sequences, queues and locks on real nodes: under load, with faults, and with other features.

In CI the tests are small and share one cluster, and any error that the guarantees allow is
tolerated. In a soak each has its full size and a new cluster, and no call may fail.
"""

from __future__ import annotations

import itertools
import shutil
import time
from collections import Counter
from contextlib import suppress

import pytest

import kvclient
from kvnode.cli.cluster.local import SERVE
from tests.support import allocations
from tests.support.measurements import report_measurements
from tests.support.processes import measured_node
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.workloads.conditional_load import STUCK_S, TIMEOUT_S, busiest_proposer, calling

pytestmark = pytest.mark.slow

QUICK_PURGING = """
[limits]
max_skew_ms = 1000
exchange_interval_ms = 1000
exchange_grace_ms = 300
"""
GROWTH_MAX = {"python_blocks": 5_000, "heap_mib": 2, "disk_mib": 2}
"""How much a node may grow in a soak's 100,000 locks: one object per 20 locks, or 21 bytes a lock.

The state of the anti-entropy exchanges in progress varies by a few thousand objects, and a node
does not compact in order to free a mebibyte or so.
"""
COMPACTION_S = 40
"""How long idle nodes get to flush and compact."""
_names = (f"space{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def _shared(module_cluster):
    return module_cluster(3, settings=QUICK_PURGING, start=False)


@pytest.fixture
def settings():
    """The settings of a soak's cluster. Tests that wait for purging override the defaults."""
    return ""


@pytest.fixture
def program():
    """The command that runs a soak's nodes."""
    return SERVE


@pytest.fixture
def nodes(_shared, cluster, settings, program):
    if is_soak():
        return cluster(3, settings=settings, program=program)
    _shared.start()
    _shared.wait_linked()
    return _shared


@pytest.fixture
def db(nodes):
    with nodes.client(timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def space(db):
    """Return the name of a new keyspace, and drop the keyspace afterwards."""
    name = next(_names)
    change(db, db.create_keyspace, name)
    latest(db.keyspace(name), "absent")  # The first conditional call changes the topology.
    yield name
    change(db, db.drop_keyspace, name)


def change(db, method, name, **settings):
    """Change a keyspace, and wait until the change is complete on all nodes."""
    method(name, **settings)
    until(lambda: db.transfers().is_over, within_s=STUCK_S, what="the end of the change")
    wait_for_topology(db)


def latest(keys, key):
    """Return the result of `get_latest`, as soon as a majority of the replicas is available."""

    def read():
        with suppress(kvclient.Unavailable):
            return [keys.get_latest(key)]
        return None

    return until(read, what="a linearizable read")[0]


def ensure(keys, key, value):
    """Create a key with a conditional write, or delete it if `value` is None. Return its state."""
    while ((found := latest(keys, key)) is None) != (value is None):
        with suppress(kvclient.Uncertain, kvclient.Unavailable, kvclient.ConditionFailed):
            if value is None:
                keys.delete_if(key, present=True)
            else:
                keys.put_if(key, value, absent=True)
    return found


def restart(nodes, name):
    nodes.start(name)
    nodes.wait_linked()
    until(lambda: nodes.metric(name, "proven"), within_s=STUCK_S, what=f"{name} catching up")


def wait_for_records(nodes, *, at_most):
    def are_purged():
        return all(nodes.status(name).records <= at_most for name in nodes.ids)

    until(are_purged, within_s=STUCK_S, what=f"purging all but {at_most} records")


def report(what, callers, **measurements):
    """Report a run's measurements. In a soak, no call may have failed."""
    longest_ms, failed = round(1e3 * callers.longest_s), dict(callers.errors) or 0
    report_measurements(
        what, calls=callers.done, failed=failed, longest_ms=longest_ms, **measurements
    )
    soak_bound("failed calls", callers.errors.total(), at_most=0)


class Sequence:
    """Takes numbers from one key, and checks that each exceeds all that were returned before."""

    def __init__(self, space, collection=None):
        self.space, self.collection = space, collection
        self.numbers, self.highest = [], 0

    async def take(self, db):
        keys, floor = db.keyspace(self.space), self.highest
        keys = keys.collection(self.collection) if self.collection else keys
        number = await keys.next_number("sequence")
        assert number > floor
        self.numbers.append(number)
        self.highest = max(self.highest, number)

    def check(self):
        assert self.numbers
        assert [number for number, count in Counter(self.numbers).items() if count > 1] == []


# ---- sequences and queues ----


def test_no_number_is_given_twice_while_nodes_are_killed_in_turn(nodes, space):
    sequence, clients, calls = Sequence(space), scaled(10, soak=50), scaled(50, soak=2_000)
    began = time.monotonic()
    with calling(nodes, [sequence.take] * clients) as callers:
        first = busiest_proposer(nodes, callers)
        in_turn = itertools.cycle([first, *(name for name in nodes.ids if name != first)])
        victims = list(itertools.islice(in_turn, lasting(2, soak_s=12)))
        for victim in victims:
            callers.wait_for(calls)
            nodes.kill(victim)
            callers.wait_for(calls)
            restart(nodes, victim)
        callers.wait_for(calls)
    sequence.check()
    report(
        f"{clients} clients on one sequence",
        callers,
        kills=len(victims),
        calls_per_s=round(callers.done / (time.monotonic() - began)),
        gaps=sequence.highest - len(sequence.numbers),
    )
    soak_bound("the longest call, s", callers.longest_s, at_most=1)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["healthy", "killed"])
def test_eight_workers_claim_every_job_once(nodes, db, space, fault):
    jobs = {b"job%06d" % number: b"%d" % number for number in range(lasting(80, soak_s=10_000))}
    db.keyspace(space).collection("jobs").put_many(list(jobs.items()))
    db.wait_converged(STUCK_S)
    claimed, uncertain = [], []

    async def claim(worker):
        try:
            job = await worker.keyspace(space).collection("jobs").claim()
        except kvclient.Uncertain as error:
            uncertain.append(error.entry.key)
            raise
        if job is not None:
            assert job.value == jobs[job.key]
            claimed.append(job.key)
        return job is not None

    began = time.monotonic()
    with calling(nodes, [claim] * 8) as callers:
        if fault == "killed":
            victim = busiest_proposer(nodes, callers, len(jobs) // 4)
            nodes.kill(victim)
            callers.wait_for(len(jobs) // 4)
            restart(nodes, victim)
        callers.join()
    jobs_per_s = round(len(claimed) / (time.monotonic() - began))
    assert [key for key, count in Counter(claimed).items() if count > 1] == []
    assert {*claimed, *uncertain} == set(jobs)
    assert db.keyspace(space).collection("jobs").count() <= len(uncertain)
    report(f"8 workers, {fault}", callers, jobs=len(jobs), jobs_per_s=jobs_per_s)


# ---- purging ----


def take_and_release(nodes, space, prefix, count):
    """Take and release `count` different locks, and wait until their tombstones are purged."""
    keys = (f"{prefix}{number}" for number in range(count))

    async def lock(db):
        if (key := next(keys, None)) is not None:
            async with db.keyspace(space).lock(key, ttl=30):
                pass
        return key is not None

    began = time.monotonic()
    with calling(nodes, [lock] * scaled(16, soak=256), clients=1) as callers:
        callers.join()
    released = time.monotonic()
    wait_for_records(nodes, at_most=0)
    until(
        lambda: not any(nodes.metric(name, "reaped_remembered") for name in nodes.ids),
        within_s=STUCK_S,
        what="forgetting the purged keys",
    )
    report(
        f"{count:,} locks",
        callers,
        locks_per_s=round(count / (released - began)),
        purged_after_s=round(time.monotonic() - released),
    )


def usage_when_idle(nodes, name, *, disk_mib):
    """Measure a node once its store has shrunk to `disk_mib`, or has had the time to."""
    deadline = time.monotonic() + COMPACTION_S

    def measure():
        usage = measured_node.usage_of(nodes, name)
        return usage if usage.disk_mib <= disk_mib or time.monotonic() > deadline else None

    return until(measure, within_s=STUCK_S, what="a compaction")


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "program"), [(QUICK_PURGING, measured_node.PROGRAM)], ids=["quick"]
)
def test_released_locks_leave_nothing_behind(nodes, space):
    count = lasting(200, soak_s=100_000)
    wait_for_records(nodes, at_most=0)
    if not is_soak():
        take_and_release(nodes, space, "lock", count)
        return
    if not allocations.is_supported():
        pytest.skip(allocations.UNSUPPORTED)
    empty_mib = max(measured_node.usage_of(nodes, name).disk_mib for name in nodes.ids)
    # The first locks create the state that a node keeps in memory for each partition.
    take_and_release(nodes, space, "first", 2_000)
    before = {
        name: measured_node.usage_of(nodes, name)._asdict() | {"disk_mib": empty_mib}
        for name in nodes.ids
    }
    take_and_release(nodes, space, "lock", count)
    after = {
        name: usage_when_idle(nodes, name, disk_mib=empty_mib + GROWTH_MAX["disk_mib"])._asdict()
        for name in nodes.ids
    }
    for name in nodes.ids:
        old, new = before[name], after[name]
        report_measurements(
            name, **{what: f"{round(old[what], 1)} -> {round(new[what], 1)}" for what in old}
        )
    for name, (what, most) in itertools.product(nodes.ids, GROWTH_MAX.items()):
        growth = after[name][what] - before[name][what]
        soak_bound(f"growth of {what} on {name}", growth, at_most=most)


@pytest.mark.long
@pytest.mark.parametrize("settings", [QUICK_PURGING], ids=["quick"])
def test_busy_lock_delays_neither_purging_nor_a_wiped_replica(nodes, db, space):
    # All entries of a collection are in one partition. The sequence always has a round in flight.
    entries, sequence = db.keyspace(space).collection("busy"), Sequence(space, "busy")
    tokens, count = [], lasting(3, soak_s=300)

    async def lock(holder):
        async with holder.keyspace(space).collection("busy").lock("lock", wait=STUCK_S) as lease:
            tokens.append(lease.token)

    def delete_and_purge(prefix):
        for key in (f"{prefix}{number}" for number in range(count)):
            ensure(entries, key, b"doomed")
            ensure(entries, key, None)
            with suppress(kvclient.Uncertain):
                entries.delete(f"plain {key}")
        began = time.monotonic()
        wait_for_records(nodes, at_most=3)  # The lock, the sequence and "kept" remain.
        return round(time.monotonic() - began, 1)

    kept = ensure(entries, "kept", b"value")
    with calling(nodes, [lock, *[sequence.take] * scaled(2, soak=8)]) as callers:
        victim = busiest_proposer(nodes, callers)
        purged_s = delete_and_purge("before")
        epoch = max(nodes.status(name).epoch for name in nodes.ids)
        nodes.kill(victim)
        shutil.rmtree(nodes.store(victim))
        began = time.monotonic()
        restart(nodes, victim)
        until(
            lambda: all(nodes.status(name).epoch > epoch for name in nodes.ids),
            what="the epoch that names the new store",
        )
        caught_up_s = round(time.monotonic() - began, 1)
        # Tombstones of the new epoch are purged only once the wiped replica is a full acceptor
        # again, which it must be before another node may fail.
        purged_again_s = delete_and_purge("after")
        other = next(name for name in nodes.ids if name != victim)
        nodes.kill(other)
        callers.wait_for(20)
        assert latest(entries, "kept") == kept
        restart(nodes, other)
    sequence.check()
    assert tokens
    assert tokens == sorted(set(tokens))
    report(
        "busy lock",
        callers,
        locks=len(tokens),
        purged_after_s=purged_s,
        caught_up_after_s=caught_up_s,
        purged_again_after_s=purged_again_s,
    )
    soak_bound("the longest wait, s", max(purged_s, caught_up_s, purged_again_s), at_most=20)


# ---- with other features ----


@pytest.mark.long
def test_numbers_stay_unique_while_n_is_lowered_and_raised(nodes, db, space):
    sequence = Sequence(space)
    with calling(nodes, [sequence.take] * scaled(2, soak=16)) as callers:
        for n in (1, 3, 2, 3, 1, 2, 3)[: scaled(2, soak=7)]:
            callers.wait_for(scaled(10, soak=500))
            change(db, db.alter_keyspace, space, n=n, r=n // 2 + 1, w=n // 2 + 1)
        callers.wait_for(10)
    sequence.check()
    report("altering n", callers, gaps=sequence.highest - len(sequence.numbers))
