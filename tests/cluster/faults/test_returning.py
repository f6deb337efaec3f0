"""A node that returns after an outage receives its hints, and its replicas converge."""

from __future__ import annotations

import asyncio
import functools
import itertools
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import kvclient
from kvclient._routing.router import Topology
from kvclient.testing import Cluster
from kvclient.testing.schedule import Fault
from kvclient.testing.workloads import KEYSPACES, Load
from kvproto import kv_pb2
from kvproto.formats.token import partition_of, token
from tests.support.clients.wire import call
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.tiers import long_except
from tests.support.workloads.load import missing_on
from tests.support.workloads.pressure import Pressure, Tally
from tests.support.workloads.trials import run_trial

pytestmark = pytest.mark.slow

_TIMEOUT_S = 20.0
_BATCH = 500
_RATE = 100
"""The hints per second that a busy node delivers in CI. An idle node is four times as fast."""
_AHEAD = 4 * _RATE / 20 + 128
"""The allowance above the rate: one burst, plus the hints that may be unacknowledged."""
_SAMPLE_S = 0.02

Sample = tuple[float, float, float]
"""A metric's value, and the times just before and after it was read."""


# ---- many hints ----------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_all_hints_are_delivered_under_load_within_the_rate_limit() -> None:
    settings = "" if is_soak() else f"\n[limits]\nhint_rate = {_RATE}\n"
    with Cluster(5, settings=settings, links=False) as cluster:
        before = asyncio.run(load_on(cluster, scaled(1, soak=30)))
        cluster.kill("n5")
        writes = fill(cluster, scaled(1_000, soak=50_000))
        # The third write, which no put waited for, may still be in flight.
        pending = until(lambda: at_least(hints(cluster, "pending"), len(writes)), what="hints")
        # Polling metrics is a load of its own, which would distort a soak's latencies.
        others = [] if is_soak() else cluster.ids[:-1]
        with ThreadPoolExecutor(len(others) + 1) as pool:
            began = time.monotonic()
            sampled = [pool.submit(watch, cluster, name) for name in others]
            during = asyncio.run(restart_under_load(cluster))
            took_s = time.monotonic() - began
            samples = [future.result() for future in sampled]
        delivered, dropped = hints(cluster, "delivered"), hints(cluster, "dropped")
        cluster.kill("n5")
        missing = missing_on(cluster.node("n5").folder / "store", writes)
    p99 = [1_000 * tally.percentile("ok", 0.99) for tally in (before, during)]
    report_measurements(
        "hints",
        pending=pending,
        delivered=delivered,
        took_s=round(took_s, 1),
        before_p99_ms=round(p99[0], 1),
        meanwhile_p99_ms=round(p99[1], 1),
    )
    assert missing == []
    assert delivered >= pending >= len(writes)
    assert dropped == 0
    assert set(before.outcomes) == set(during.outcomes) == {"ok"}, during.outcomes
    soak_bound("p99 during delivery, in ms", p99[1], at_most=2 * p99[0])
    # A slow machine only delivers fewer, so this upper bound on the rate cannot fail by chance.
    assert [excess(one) for one in samples if excess(one) > 0] == []


def fill(cluster: Cluster, count: int) -> dict[bytes, bytes]:
    """Write new keys until `count` of them have the dead n5 as a replica, and return those."""
    keys = (b"h%d" % number for number in itertools.count())
    topology = asyncio.run(topology_of(cluster))
    found: dict[bytes, bytes] = {}
    with cluster.client(timeout=_TIMEOUT_S) as db:
        until(lambda: all_know_of_death(db), what="noticing the death")
        while len(found) < count:
            batch = {key: b"of " + key for key in itertools.islice(keys, _BATCH)}
            db.put_many(batch)
            found |= {key: value for key, value in batch.items() if is_owned(topology, key)}
    return found


async def topology_of(cluster: Cluster) -> Topology:
    """Return the cluster's topology."""
    async with cluster.async_client() as client:
        await client.status()
        return client.topology


def is_owned(topology: Topology, key: bytes) -> bool:
    """Return whether n5 is a replica of a key."""
    partition = partition_of(token("default", key), topology.partition_bits)
    owners = topology.walks[partition][: topology.keyspaces["default"].n]
    return "n5" in {member.id for member in topology.members if member.number in owners}


def all_know_of_death(db: kvclient.Client) -> bool:
    """Return whether every running node has marked n5 as down."""
    statuses = db.status(timeout=2.0)
    return all(one is None or one.peers.get("n5") == "down" for one in statuses.values())


async def load_on(cluster: Cluster, seconds: float) -> Tally:
    """Put a light load on a cluster."""
    async with cluster.async_client(timeout=_TIMEOUT_S) as client:
        pressure = Pressure(client)
        await pressure.prepare()
        return await pressure.open(scaled(100, soak=500), seconds)


async def restart_under_load(cluster: Cluster) -> Tally:
    """Start n5, and put a light load on the cluster from then until no hint is left.

    The load does not wait for n5 to be ready, because all hints can be delivered by then.
    """
    tally = Tally()
    async with cluster.async_client(timeout=_TIMEOUT_S) as client:
        pressure = Pressure(client)
        starting = asyncio.create_task(asyncio.to_thread(cluster.start, "n5"))
        while not tally.total or await asyncio.to_thread(hints, cluster, "pending"):
            if starting.done():
                starting.result()  # The hints would stay forever if n5 has failed to start.
            more = await pressure.open(scaled(100, soak=500), 0.5)
            tally.outcomes.update(more.outcomes)
            tally.took_s.setdefault("ok", []).extend(more.took_s.get("ok", []))
        await starting
    return tally


def hints(cluster: Cluster, figure: str) -> int:
    """Return the sum of a hint metric over all running nodes except n5."""
    names = [name for name in cluster.running if name != "n5"]
    return sum(int(cluster.metric(name, f"hints_{figure}")) for name in names)


def at_least(figure: int, least: int) -> int:
    """Return `figure` if it is at least `least`, and otherwise 0."""
    return figure if figure >= least else 0


def watch(cluster: Cluster, name: str) -> list[Sample]:
    """Sample a node's count of delivered hints until it has none pending."""
    found: list[Sample] = []
    while cluster.metric(name, "hints_pending"):
        began = time.monotonic()
        found.append((cluster.metric(name, "hints_delivered"), began, time.monotonic()))
        time.sleep(_SAMPLE_S)
    return found


def excess(samples: Sequence[Sample]) -> float:
    """Return the largest excess of deliveries over the rate limit between any two samples."""
    return max(
        (
            (later - earlier) - 4 * _RATE * (ended - began) - _AHEAD
            for (earlier, began, _), (later, _, ended) in itertools.combinations(samples, 2)
        ),
        default=0.0,
    )


# ---- time to converge ----------------------------------------------------------------------------


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize(
    "has_hints", long_except([True, False], False), ids=["with hints", "without hints"]
)
def test_replicas_converge_after_an_outage_of_one_node(has_hints: bool) -> None:
    settings = KEYSPACES + ("" if has_hints else "\n[limits]\nhint_bytes = 0\n")
    seconds = lasting(4, soak_s=300)
    load = Load(
        workloads=("set", "mixed"), seconds=seconds, rate=scaled(200, soak=500), timeout_s=10.0
    )
    absence = Fault(at_s=1.0, kind="kill", nodes=("n5",), for_s=seconds)
    with Cluster(5, settings=settings, links=False) as cluster:
        trial = run_trial(cluster, load, [absence])
        delivered, kept = hints(cluster, "delivered"), hints(cluster, "pending")
    report_measurements(
        "absence " + ("with hints" if has_hints else "without hints"),
        **trial.figures(),
        delivered=delivered,
    )
    trial.check()
    assert (delivered > 0) == has_hints
    assert kept == 0


# ---- a coordinator that has lost its disk --------------------------------------------------------


def test_wiped_coordinator_never_reuses_a_dot() -> None:
    named: dict[str, bytes] = {}
    with Cluster(3, links=False) as cluster, cluster.client(session=False) as db:
        for number in range(6):
            if number == 3:
                cluster.wipe("n1")
                cluster.start("n1")
                cluster.wait_linked()
            value = b"v%d" % number
            with grpc.insecure_channel(cluster.node("n1").address) as channel:
                call(channel, "KV/Put", kv_pb2.PutRequest(key=b"k", value=value))
            until(functools.partial(holds_alone, db, value), what=f"{value!r} at all owners")
            assert named.setdefault(dot_of(db), value) == value
        db.wait_converged(_TIMEOUT_S)
        assert [db.get("k", r=r) for r in (2, 3)] == [b"v5"] * 2
        assert len(named) == 6
        assert all("alarm" not in cluster.log(name) for name in cluster.ids)


def holds_alone(db: kvclient.Client, value: bytes) -> bool:
    """Return whether all replicas hold the same single version, with this value."""
    record = db.get_record("k", r=3, explain=True)
    assert record is not None
    assert record.explain is not None
    held = {replica.versions for replica in record.explain.replicas}
    return record.value == value and len(held) == 1 and len(held.pop()) == 1


def dot_of(db: kvclient.Client) -> str:
    """Return the dot of the version that all replicas hold."""
    record = db.get_record("k", r=3, explain=True)
    assert record is not None
    assert record.explain is not None
    return record.explain.replicas[0].versions[0]
