"""The clients' `plan`, `change` and `transfers` methods, against fake nodes."""

from __future__ import annotations

import asyncio
import pickle
from typing import Any

import grpc
import pytest

import kvclient
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster


def test_plan_returns_the_estimates_and_changes_nothing(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    cluster.plan = pb.TopologyPlan(
        copies_total=768, bytes=12, seconds_idle=8, seconds_busy=30, warnings=["one node may die"],
        nodes=[pb.NodePlan(node="n6", copies_after=153, bytes_received=12, free_after=66)],
        memory_bytes=5,
    )  # fmt: skip
    plan = db.plan("remove n2", "add n6 10.0.0.6:7001")
    assert (plan.epoch, plan.copies, plan.copies_total) == (1, 2, 768)
    assert (plan.bytes, plan.seconds, plan.seconds_busy, plan.memory) == (12, 8, 30, 5)
    assert plan.by_node == {"n6": kvclient.NodePlan(0, 153, 12, 66)}
    assert plan.warnings == ("one node may die",)
    assert cluster.made == {}


def test_change_sends_the_epoch_of_its_plan(db: kvclient.Client, cluster: FakeCluster) -> None:
    plan = db.plan("remove n2 and add n6 h:1")
    db.change(pickle.loads(pickle.dumps(plan)))
    ((requested,),) = [node.changes for node in cluster.nodes if node.changes]
    assert requested.epoch == 1
    assert [each.WhichOneof("what") for each in requested.changes] == ["remove_node", "add_node"]


def test_a_change_without_a_plan_applies_to_any_epoch(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    db.change("transfers --pause")
    ((requested,),) = [node.changes for node in cluster.nodes if node.changes]
    assert (requested.epoch, requested.changes[0].transfers) == (0, pb.TRANSFERS_PAUSE)


@pytest.mark.parametrize("wanted", [7, None, ["remove n2"]])
def test_a_change_of_the_wrong_type_is_a_type_error(db: kvclient.Client, wanted: Any) -> None:
    with pytest.raises(TypeError, match="must be"):
        db.plan(wanted)
    with pytest.raises(TypeError, match="must be"):
        db.change(wanted)


@pytest.mark.parametrize("wanted", ["remvoe n2", "add n6 'h:1", ""])
def test_a_malformed_change_is_rejected_by_the_client(db: kvclient.Client, wanted: str) -> None:
    with pytest.raises(kvclient.InvalidRequest):
        db.plan(wanted)


@pytest.mark.parametrize("code", [grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND])
def test_an_impossible_change_raises_the_nodes_message(
    db: kvclient.Client, cluster: FakeCluster, code: grpc.StatusCode
) -> None:
    for node in cluster.nodes:
        node.on_change = lambda _: (code, "there is no n9")
    for request in (db.plan, db.change):
        with pytest.raises(kvclient.InvalidRequest, match="there is no n9"):
            request("remove n9")


def test_transfers_reports_progress_and_what_blocks_it(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    assert db.transfers().is_over
    cluster.epoch = 2
    cluster.moving = pb.Topology(
        transfers=[pb.PartitionRow(partition=3, owner=[3], stage="filling", since=2)]
    )
    cluster.moving.terms.add(partition=3, owner=3, epoch=2)
    cluster.plan = pb.TopologyPlan(waiting=["n3 does not answer"])
    cluster.nodes[2].kill()
    found = db.transfers()
    assert (found.copies, found.waits) == (1, ("n3 does not answer",))
    assert str(found) == "1 partition moving"


def test_async_client_plans_and_applies_a_change(cluster: FakeCluster) -> None:
    async def change() -> None:
        async with kvclient.AsyncClient(cluster.seeds) as db:
            await db.change(await db.plan("set n2 --weight 0"))
            assert (await db.transfers()).is_over

    asyncio.run(change())
    assert len(cluster.made) == 1
