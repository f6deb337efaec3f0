"""The clients' hint and convergence methods, against fake nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import kvclient
from kvclient._transport.cluster_connection import ClusterConnection as Known
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster, FakeNode

QUICK = Bounds(converge_first_ms=1.0, converge_most_ms=4.0)


@pytest.fixture
def db(cluster: FakeCluster) -> Iterator[kvclient.Client]:
    for node in cluster.nodes:
        node.convergence = [response(node)]
    with kvclient.Client(cluster.seeds, bounds=QUICK) as client:
        yield client


def response(node: FakeNode, *, root: int = 7, hints: int = 0) -> pb.Convergence:
    """Return the convergence response of a fake node that replicates every partition."""
    kept = [pb.HintLedger(owner="n2", pending=hints)] if hints else []
    every = range(node.cluster.partitions)
    return pb.Convergence(
        node=node.id,
        epoch=node.cluster.epoch,
        hints=kept,
        partition=every,
        n=[3 for _ in every],
        root=[root for _ in every],
    )


def test_hints_are_listed_for_each_node(db: kvclient.Client, cluster: FakeCluster) -> None:
    cluster.nodes[0].hints.ledgers.add(
        owner="n2", pending=3, bytes=300, oldest_ms=5, delivered=7, refused=1,
        dropped=[pb.HintsDropped(why="aged", count=2)],
    )  # fmt: skip
    cluster.nodes[2].kill()
    found = db.hints()
    assert found == {
        "n1": (kvclient.HintLedger("n2", 3, 300, 5, 7, {"aged": 2}, 1),),
        "n2": (),
        "n3": None,
    }


def test_wait_converged_polls_a_converged_cluster_once_and_triggers_repair(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.wait_converged(10)
    assert [node.kicks for node in cluster.nodes] == [[True], [True], [True]]


def test_waiting_goes_on_until_hints_are_gone_and_roots_are_equal(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    one, two, _ = cluster.nodes
    one.convergence = [response(one, hints=2), response(one, hints=1), response(one)]
    two.convergence = [
        response(two, root=1),
        response(two, root=2),
        response(two, root=3),
        response(two),
    ]
    seen: list[kvclient.Convergence] = []
    db.wait_converged(30, watch=seen.append)
    assert len(two.kicks) == 4
    assert [each.pending_hints for each in seen] == [2, 1, 0]


def test_a_convergence_timeout_reports_what_is_outstanding(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    one, two, three = cluster.nodes
    one.convergence = [response(one, hints=200)]
    two.convergence = [response(two, root=1)]
    three.kill()
    with pytest.raises(kvclient.Timeout) as late:
        db.wait_converged(0.4)
    text = str(late.value)
    assert "not converged within 0.4 s" in text
    assert "no answer from n3" in text
    assert "n1 has undelivered hints: 200 for n2" in text
    assert "16 partitions differ: 0 (n1 | n2)" in text
    assert [reply.node for reply in late.value.replies] == ["n3"]


@pytest.mark.slow
def test_a_poll_cut_short_by_the_deadline_does_not_report_nodes_as_unresponsive(
    db: kvclient.Client, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node in cluster.nodes:
        node.convergence = [response(node, hints=7)]
    requested = Known.call_members
    rounds = 0

    async def ask_once(self: Known, *what: Any) -> dict[str, Any]:
        nonlocal rounds
        rounds += 1
        answers = await requested(self, *what)
        return answers if rounds == 1 else dict.fromkeys(answers)

    monkeypatch.setattr(Known, "call_members", ask_once)
    with pytest.raises(kvclient.Timeout, match="n1 has undelivered hints: 7 for n2") as late:
        db.wait_converged(1.5)
    assert rounds > 1
    assert not late.value.replies


def test_wait_converged_does_not_trigger_repair_on_every_poll(cluster: FakeCluster) -> None:
    node, *others = cluster.nodes
    node.convergence = [response(node, hints=1)]
    for other in others:
        other.convergence = [response(other)]
    rarely = Bounds(converge_first_ms=1.0, converge_most_ms=60_000.0)
    with kvclient.Client(cluster.seeds, bounds=rarely) as db, pytest.raises(kvclient.Timeout):
        db.wait_converged(0.5)
    assert node.kicks[0] is True
    assert node.kicks.count(True) == 1 < len(node.kicks)


def test_a_newer_topology_is_applied_before_roots_are_compared(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    cluster.epoch = 2
    for node in cluster.nodes:
        node.convergence = [response(node)]
    db.wait_converged(10)
    assert db.topology.epoch == 2


def test_convergence_returns_the_current_state_without_waiting(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    one = cluster.nodes[0]
    one.convergence = [response(one, hints=5), response(one)]
    assert db.convergence().pending_hints == 5
    assert db.convergence().is_reached


def test_async_client_reports_hints_and_convergence(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.convergence = [response(node, hints=1), response(node)]

    async def look() -> None:
        async with kvclient.AsyncClient(cluster.seeds, bounds=QUICK) as db:
            assert (await db.hints())["n1"] == ()
            assert (await db.convergence()).pending_hints == 3
            await db.wait_converged(10)

    asyncio.run(look())


@pytest.mark.parametrize("timeout", [0, -1, float("nan")])
def test_wait_converged_rejects_a_timeout_that_is_not_positive(
    db: kvclient.Client, timeout: float
) -> None:
    with pytest.raises(kvclient.InvalidRequest):
        db.wait_converged(timeout)
