"""The effect on clients of one node with a slow disk, and of one that is paused for a while."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import grpc
import pytest

from kvclient import KVError
from kvclient.testing import Cluster
from kvclient.testing.schedule import Fault
from kvclient.testing.workloads import KEYSPACES, Load
from kvproto import kv_pb2
from tests.support.clients.wire import hlc
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import is_soak, scaled, soak_bound
from tests.support.workloads.pressure import Pressure, Tally
from tests.support.workloads.trials import percentile, run_trial

pytestmark = pytest.mark.slow

_TIMEOUT_S = 10.0


# ---- a slow disk ---------------------------------------------------------------------------------


@pytest.mark.long
def test_no_request_waits_for_a_single_slow_disk() -> None:
    # In CI a sync takes longer than the client's timeout, so an operation that waits for it fails.
    delay_ms = 300 if is_soak() else 1_000 * (_TIMEOUT_S + 2)
    with Cluster(5, links=False) as cluster:
        healthy, slow = asyncio.run(around(cluster, lambda: slow_down(cluster, delay_ms)))
    p99 = [1_000 * tally.percentile("ok", 0.99) for tally in (healthy, slow)]
    waited = [took for took in slow.took_s["ok"] if took >= delay_ms / 2_000]
    report_measurements(
        "slow disk",
        operations=f"{slow.total:,}",
        healthy_p99_ms=round(p99[0], 1),
        slow_p99_ms=round(p99[1], 1),
        waited_for_a_sync=len(waited),
    )
    assert set(healthy.outcomes) == set(slow.outcomes) == {"ok"}, (healthy, slow)
    soak_bound("p99 with a slow disk, in ms", p99[1], at_most=2 * p99[0])


async def around(cluster: Cluster, change: Callable[[], None]) -> tuple[Tally, Tally]:
    """Apply the same load before and after `change`, and return both tallies."""
    rate, seconds = scaled(150, soak=500), scaled(2, soak=30)
    async with cluster.async_client(timeout=_TIMEOUT_S) as client:
        pressure = Pressure(client)
        await pressure.prepare()
        before = await pressure.open(rate, seconds)
        await asyncio.to_thread(change)
        await pressure.open(rate, 1)  # Let nodes and clients adapt to the delay.
        return before, await pressure.open(rate, scaled(3, soak=30))


def slow_down(cluster: Cluster, delay_ms: float) -> None:
    """Slow down one node's disk, and wait until the node has applied the delay."""
    cluster.slow_disk("n2", delay_ms)
    until(lambda: "sync_delay_ms=" in cluster.log("n2"), what="the slow disk")


def test_a_node_with_a_stalled_disk_exits_without_recording_a_clean_stop() -> None:
    with Cluster(1, links=False, settings="[limits]\ndrain_ms = 200\n") as cluster:
        cluster.stall_disk("n1")
        until(lambda: "sync_delay_ms=" in cluster.log("n1"), what="the stalled disk")
        with cluster.client(timeout=0.5) as client:

            def has_stalled() -> bool:
                with suppress(KVError):
                    client.put("k", b"v")
                return "disk_stalled" in cluster.log("n1")

            until(has_stalled, what="the stall to be noticed")
        cluster.kill("n1", signal=signal.SIGTERM)
        why = "the store cannot be closed: a disk sync does not complete"
        assert f"stopped clean=no why={why}" in cluster.log("n1")
        assert not (cluster.node("n1").folder / "clean-stop").exists()


@pytest.mark.long
def test_a_stalled_disk_delays_a_new_topology_without_freezing_the_node() -> None:
    with Cluster(3, links=False) as cluster, cluster.client(timeout=60) as db:
        cluster.stall_disk("n3")
        until(lambda: "sync_delay_ms=" in cluster.log("n3"), what="the stalled disk")
        db.create_keyspace("new")
        until(lambda: "topology_waits epoch=2" in cluster.log("n3"), what="the overdue sync")
        assert until(lambda: db.status()["n3"], what="a response from n3").epoch == 1
        db.keyspace("new").put("k", b"v")

        cluster.slow_disk("n3", 0)
        wait_for_topology(db)
        db.wait_converged(timeout=60)
        assert db.keyspace("new").get("k", r=3) == b"v"
        assert "peer_frame_refused" not in cluster.log("n3")


# ---- a paused node -------------------------------------------------------------------------------


@pytest.mark.long
def test_strict_quorum_operations_stay_fresh_and_fast_while_a_node_is_paused() -> None:
    pauses = [(0.5, 3.0)] if not is_soak() else [(20.0, 5.0), (35.0, 30.0), (75.0, 60.0)]
    load = Load(
        workloads=("mixed", "register"),
        seconds=pauses[-1][0] + pauses[-1][1] + 1.0,
        rate=scaled(200, soak=1_000),
        workers=scaled(24, soak=192),  # Enough that the load continues while some wait.
        timeout_s=_TIMEOUT_S,
        is_strict=True,
    )
    faults = [Fault(at_s=at, kind="pause", nodes=("n1",), for_s=for_s) for at, for_s in pauses]
    with Cluster(5, settings=KEYSPACES) as cluster:
        trial = run_trial(cluster, load, faults)
    halts = trial.fault_periods_ms()
    begun_ms = halts[0][0]
    # Skip the first half of the time before the pause, in which clients and stores warm up.
    healthy_p99_ms = percentile(trial.took_ms(begun_ms / 2, begun_ms), 0.99)
    halted = [trial.took_ms(*halt) for halt in halts]
    p99_ms = [percentile(took, 0.99) for took in halted]
    report_measurements(
        "halted node",
        **trial.figures(),
        healthy_p99_ms=round(healthy_p99_ms, 1),
        halted_p99_ms=" / ".join(f"{each:.1f}" for each in p99_ms),
    )
    trial.check()
    late = [op for op in trial.history.ops if (op.latency_ms or 0) > 1_000 * _TIMEOUT_S]
    soak_bound("operations acknowledged after their deadline", len(late), at_most=0)
    for (_, for_s), took in zip(pauses, halted, strict=True):
        waited = [each for each in took if each >= 1_000 * for_s / 2]
        soak_bound("operations that waited for the node", len(waited), at_most=0.01 * len(took))
    # Pool all pauses. In a five-second pause alone, 1 % of operations begin before it is detected.
    overall_p99_ms = percentile([each for took in halted for each in took], 0.99)
    soak_bound("p99 with a halted node, in ms", overall_p99_ms, at_most=2 * healthy_p99_ms)


def test_resumed_node_neither_applies_expired_writes_nor_serves_stale_reads() -> None:
    keys = [f"k{number}" for number in range(20)]
    with Cluster(3, settings=KEYSPACES, links=False) as cluster, cluster.client() as db:
        strict = db.keyspace("strict")
        strict.put_many(dict.fromkeys(keys, b"old"), w=3)
        with grpc.insecure_channel(cluster.node("n1").address) as channel:
            grpc.channel_ready_future(channel).result(_TIMEOUT_S)
            cluster.pause("n1")
            late = [start_call(channel, "Put", a_put(key, b"late"), 1.0) for key in keys]
            assert {call.code() for call in late} == {grpc.StatusCode.DEADLINE_EXCEEDED}

            done = strict.put_many(dict.fromkeys(keys, b"new"))
            assert all("n1" not in result.acked_by for result in done)
            reads = [start_call(channel, "Get", a_get(key), 2 * _TIMEOUT_S) for key in keys]
            # On resuming, the node still reads the frames that were already on its links.
            until(lambda: are_given_up(cluster), what="giving up the links to the halted node")

            cluster.resume("n1")
            values = [kv_pb2.GetResponse.FromString(read.result()).value for read in reads]
            assert set(values) == {b"new"}
            cluster.wait_linked()
            for r in (2, 3):
                assert {strict.get(key, r=r) for key in keys} == {b"new"}
            again = [start_call(channel, "Get", a_get(key), _TIMEOUT_S).result() for key in keys]
            assert {kv_pb2.GetResponse.FromString(one).value for one in again} == {b"new"}


def are_given_up(cluster: Cluster) -> bool:
    """Return whether both peers have closed their streams to the unresponsive n1."""
    return all("link_lost peer=n1" in cluster.log(name) for name in ("n2", "n3"))


def a_put(key: str, value: bytes) -> kv_pb2.PutRequest:
    """Return a raw put request with a write id, which makes it safe to retry."""
    return kv_pb2.PutRequest(
        keyspace="strict",
        key=key.encode(),
        value=value,
        write_id=os.urandom(16),
        timestamp=hlc(),
    )


def a_get(key: str) -> kv_pb2.GetRequest:
    return kv_pb2.GetRequest(keyspace="strict", key=key.encode())


def start_call(
    channel: grpc.Channel,
    method: str,
    request: kv_pb2.PutRequest | kv_pb2.GetRequest,
    timeout_s: float,
) -> Any:  # Both a grpc.Future and a grpc.Call, which the type stubs cannot express.
    """Start an asynchronous call to one node, without failover."""
    begin: Any = channel.unary_unary(f"/kvnode.v1.KV/{method}")
    return begin.future(request.SerializeToString(), timeout=timeout_s)
