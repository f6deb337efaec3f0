"""Network partitions: which nodes still accept writes, how fast the others fail, and
convergence.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import grpc
import pytest

from kvclient.testing import SHAPES, Cluster, flows_cut
from kvclient.testing.converge import wait_converged
from kvclient.testing.schedule import Fault
from kvclient.testing.shapes import groups_of
from kvclient.testing.workloads import KEYSPACES, Load
from kvproto import kv_pb2
from tests.support.clients.wire import Refusal, call
from tests.support.measurements import report_measurements
from tests.support.processes.cluster_state import wait_noticed
from tests.support.scale import lasting, scaled, soak_bound
from tests.support.tiers import long_except
from tests.support.workloads.trials import changes, most_in_a_minute, run_trial

pytestmark = pytest.mark.slow

_KEYS = scaled(16, soak=40)
"""The number of keys for each shape of network partition."""
_CONVERGE_S = 60.0
_DEADLINE_S = 20.0
_SOON_S = 5.0
"""A generous bound, since a rejection takes milliseconds. It is a quarter of the deadline."""

Reached = Mapping[str, frozenset[str]]


# ---- network partitions --------------------------------------------------------------------------


@pytest.fixture(scope="module")
def _five() -> Iterator[Cluster]:
    with Cluster(5, settings=KEYSPACES) as cluster:
        yield cluster


@pytest.fixture
def five(_five: Cluster) -> Cluster:
    """Provide five fully connected nodes, healing any partition that the last test left."""
    _five.heal()
    _five.wait_linked()
    return _five


@pytest.mark.parametrize(
    "shape",
    long_except(SHAPES, "halves"),
)
def test_network_partition_fails_only_writes_without_a_quorum_and_then_converges(
    five: Cluster, shape: str
) -> None:
    cluster, keys = five, [f"{shape} {number}" for number in range(_KEYS)]
    with channels(cluster) as nodes:
        owners = owners_of(cluster, keys)
        cluster.partition(shape)
        reached = reach(cluster.ids, shape)
        wait_noticed(cluster, reached)
        strict = write_everywhere(nodes, "strict", keys)
        sloppy = write_everywhere(nodes, "default", keys)

        for (node, key), answer in strict.items():
            can = reaches_quorum(node, owners[key], reached)
            assert_fit(answer, can=can, why=f"{key} at {node}, owned by {owners[key]}")
        for (node, key), answer in sloppy.items():
            assert_fit(answer, can=len(reached[node]) >= 2, why=f"{key} at {node}")

        cluster.heal()
        cluster.wait_linked()
        assert asyncio.run(converged(cluster, keys))
        for keyspace, answers in (("strict", strict), ("default", sloppy)):
            views = {node: view(channel, keyspace, keys) for node, channel in nodes.items()}
            assert len(set(views.values())) == 1, views
            for key, value in zip(keys, views["n1"], strict=True):
                assert value in possible(answers, key, is_last=keyspace == "strict")


async def converged(cluster: Cluster, keys: Sequence[str]) -> bool:
    """Wait for the replicas of every key to agree, and return whether they did."""
    places = [(keyspace, key) for keyspace in ("strict", "default") for key in keys]
    async with cluster.async_client(session=False) as db:
        return await wait_converged(db, places, _CONVERGE_S) is not None


Answer = tuple[kv_pb2.PutResponse | Refusal, float]
"""A node's response to a put, and its latency in seconds."""


def write_everywhere(
    nodes: Mapping[str, grpc.Channel], keyspace: str, keys: Sequence[str]
) -> dict[tuple[str, str], Answer]:
    """Put every key through every node in turn, with a different value for each node."""
    found: dict[tuple[str, str], Answer] = {}
    for node, channel in nodes.items():
        for key in keys:
            request = kv_pb2.PutRequest(
                keyspace=keyspace, key=key.encode(), value=f"{key} by {node}".encode()
            )
            began = time.monotonic()
            answer = call(channel, "KV/Put", request, timeout=_DEADLINE_S)
            found[node, key] = answer, time.monotonic() - began
    return found


def reaches_quorum(node: str, owners: frozenset[str], reached: Reached) -> bool | None:
    """Return whether a strict write through a node reaches a quorum, or None if it depends on
    chance.

    A node that is not a replica forwards the write to any replica that it can reach.
    """
    coordinators = [node] if node in owners else sorted(owners & reached[node])
    able = {len(owners & reached[coordinator]) >= 2 for coordinator in coordinators} or {False}
    return None if len(able) > 1 else able.pop()


def assert_fit(answer: Answer, *, can: bool | None, why: str) -> None:
    """Assert that a put succeeded or failed with UNAVAILABLE, as `can` predicts, and quickly."""
    response, took_s = answer
    assert can is None or isinstance(response, Refusal) != can, (why, response)
    soak_bound(f"seconds for a put of {why}", took_s, at_most=_SOON_S)
    if isinstance(response, Refusal):
        assert response.code is grpc.StatusCode.UNAVAILABLE, (why, response)


def possible(
    answers: Mapping[tuple[str, str], Answer], key: str, *, is_last: bool
) -> Sequence[bytes | None]:
    """Return the values that a read may return: any acknowledged one, or only the last."""
    acked: list[bytes | None] = [
        f"{name} by {node}".encode()
        for (node, name), (response, _) in answers.items()
        if name == key and not isinstance(response, Refusal)
    ]
    return (acked[-1:] if is_last else acked) or [None]


def view(channel: grpc.Channel, keyspace: str, keys: Sequence[str]) -> tuple[bytes | None, ...]:
    """Return the value of every key, read through one node with r = 3."""
    found: list[bytes | None] = []
    for key in keys:
        request = kv_pb2.GetRequest(keyspace=keyspace, key=key.encode(), r=3)
        answer: Any = call(channel, "KV/Get", request, timeout=_DEADLINE_S)
        assert isinstance(answer, kv_pb2.GetResponse), answer
        found.append(answer.value if answer.found else None)
    return tuple(found)


@contextmanager
def channels(cluster: Cluster) -> Iterator[dict[str, grpc.Channel]]:
    """Open a raw channel to each node, so that no request fails over to another node."""
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(grpc.insecure_channel(cluster.node(name).address))
            for name in cluster.ids
        }


def owners_of(cluster: Cluster, keys: Sequence[str]) -> dict[str, frozenset[str]]:
    """Return the primary replicas of every key in the strict keyspace."""
    with cluster.client() as db:
        strict = db.keyspace("strict")
        found: dict[str, frozenset[str]] = {}
        for key in keys:
            record = strict.get_record(key, r=3, explain=True)
            assert record is not None
            assert record.explain is not None
            found[key] = frozenset(r.node for r in record.explain.replicas if r.is_primary)
        return found


def reach(ids: Sequence[str], shape: str) -> Reached:
    """Return the nodes that each node can reach in a network partition, including itself."""
    cut = set(flows_cut(ids, groups_of(shape, ids)))
    return {x: frozenset(y for y in ids if (x, y) not in cut) for x in ids}


# ---- a link that is cut in one direction ---------------------------------------------------------


@pytest.mark.long
def test_one_way_cut_is_detected_at_both_ends_without_flapping_or_failed_requests() -> None:
    seconds = lasting(6, soak_s=150)
    load = Load(
        workloads=("mixed", "register"),
        seconds=seconds,
        rate=scaled(200, soak=1_000),
        workers=24,
        timeout_s=10.0,
    )
    cut = Fault(at_s=0.5, kind="cut", nodes=("n1", "n2"), for_s=seconds - 1.0)
    with Cluster(5, settings=KEYSPACES) as cluster:
        began = time.time()
        trial = run_trial(cluster, load, [cut])
        found = {
            name: [change for change in changes(cluster.log(name)) if change[0] >= began]
            for name in cluster.ids
        }
    most = {name: most_in_a_minute(one) for name, one in found.items()}
    report_measurements("one-way cut", **trial.figures(), most_changes_a_minute=max(most.values()))
    assert "n2" in {peer for _, peer in found["n1"]}
    assert "n1" in {peer for _, peer in found["n2"]}
    soak_bound(f"changes of state in a minute ({found})", max(most.values()), at_most=3)
    trial.check()
