"""A ChangeTopology request becomes a Paxos proposal, and its result a gRPC status."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any

import grpc
import pytest

from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.membership.paxos.proposer import Proposer
from kvnode.core.messages.events import Outbox
from kvnode.core.node import Node
from kvnode.core.ring.changes import AlterKeyspace, CreateKeyspace, DropKeyspace
from kvnode.core.ring.membership import RemoveNode, SetNode, SteerTransfers, TransferAction
from kvnode.core.ring.topology import Durability, Resolve
from kvnode.runtime.admin.changes import ChangeCalls
from kvnode.runtime.clock import now_us
from kvproto import kv_pb2
from tests.support.fakes.grpc_context import Aborted, FakeContext
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import node, until

ID = bytes(16)


class Members(Proposer):
    """A fake proposer that decides every proposal immediately with a given outcome."""

    def __init__(self, outcome: ProposalOutcome) -> None:
        super().__init__(1, 1, topology())
        self.outcome = outcome
        self.wishes: list[Proposal] = []

    def submit(self, wish: Proposal) -> None:
        self.wishes.append(wish)
        asyncio.get_running_loop().call_soon(wish.done, self.outcome)


class Desk:
    """The topology change handlers of one node, with a fake proposer."""

    def __init__(self, fate: ProposalResult = ProposalResult.MADE, *, apart: str = "") -> None:
        served = node()
        self.members = served.proposer = Members(ProposalOutcome(fate, 2, "since it is so"))
        self.calls = ChangeCalls(served, why_isolated=lambda: apart, wake=lambda: None)

    def change(
        self, *changes: kv_pb2.Change, change_id: bytes = ID, cluster_id: bytes = b""
    ) -> int:
        request = kv_pb2.ChangeTopologyRequest(
            id=change_id, epoch=7, changes=changes, cluster_id=cluster_id
        )
        call = self.calls.unary()["ChangeTopology"]

        async def ask() -> bytes:
            context: Any = FakeContext()
            return await call(request.SerializeToString(), context)

        return kv_pb2.ChangeTopologyResponse.FromString(asyncio.run(ask())).epoch


def creates(**settings: Any) -> kv_pb2.Change:
    settings = {"name": "carts"} | settings
    return kv_pb2.Change(create_keyspace=kv_pb2.KeyspaceSettings(**settings))


def test_proposal_contains_only_the_settings_that_the_request_sets() -> None:
    desk = Desk()
    alters = kv_pb2.KeyspaceSettings(name="carts", ttl_ms=0, durability="periodic")
    epoch = desk.change(
        creates(n=1, sloppy=False, resolve="siblings", ttl_ms=60_000),
        kv_pb2.Change(alter_keyspace=alters),
        kv_pb2.Change(set_isolation=kv_pb2.KeyspaceIsolation(name="carts", isolate_commands=False)),
        kv_pb2.Change(drop_keyspace="old"),
    )
    assert epoch == 2
    (wish,) = desk.members.wishes
    assert (wish.id, wish.epoch) == (ID, 7)
    assert wish.changes == (
        CreateKeyspace(
            "carts", {"n": 1, "sloppy": False, "resolve": Resolve.SIBLINGS, "ttl_s": 60}
        ),
        AlterKeyspace("carts", {"durability": Durability.PERIODIC, "ttl_s": None}),
        AlterKeyspace("carts", {"isolate_commands": False}),
        DropKeyspace("old"),
    )


@pytest.mark.parametrize(
    ("fate", "code"),
    [
        (ProposalResult.IMPOSSIBLE, grpc.StatusCode.INVALID_ARGUMENT),
        (ProposalResult.UNKNOWN, grpc.StatusCode.NOT_FOUND),
        (ProposalResult.STALE, grpc.StatusCode.ABORTED),
        (ProposalResult.UNAVAILABLE, grpc.StatusCode.UNAVAILABLE),
        (ProposalResult.UNCERTAIN, grpc.StatusCode.DEADLINE_EXCEEDED),
    ],
)
def test_failed_proposal_is_returned_as_a_status_with_its_reason(
    fate: ProposalResult, code: grpc.StatusCode
) -> None:
    with pytest.raises(Aborted) as caught:
        Desk(fate).change(creates())
    assert caught.value.args == (code, "since it is so")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (creates(resolve="latest"), "resolve must be one of majority, newest, siblings"),
        (creates(durability="never"), "durability must be one of fsync, periodic"),
        (creates(ttl_ms=1_500), "TTL must be in whole seconds"),
        (creates(n=32), "value_bytes is"),
        (kv_pb2.Change(), "does not support the topology change"),
    ],
)
def test_malformed_change_is_rejected_without_a_proposal(change: kv_pb2.Change, words: str) -> None:
    desk = Desk()
    with pytest.raises(Aborted) as caught:
        desk.change(change)
    assert words in caught.value.args[1]
    assert desk.members.wishes == []


def test_a_change_for_another_cluster_is_refused() -> None:
    desk = Desk()
    with pytest.raises(Aborted) as caught:
        desk.change(creates(), cluster_id=b"another")
    assert caught.value.args[0] is grpc.StatusCode.PERMISSION_DENIED
    assert desk.members.wishes == []
    assert desk.change(creates(), cluster_id=topology().cluster_id) == 2


def test_membership_changes_are_decoded() -> None:
    desk = Desk()
    member = kv_pb2.Member(id="n2", address="127.0.0.1:7009")
    desk.change(
        kv_pb2.Change(remove_node=kv_pb2.NodeLeaves(node="n3", lost=True)),
        kv_pb2.Change(set_node=member),
        kv_pb2.Change(set_node=kv_pb2.Member(id="n2"), weighs=True),
        kv_pb2.Change(transfers=kv_pb2.TRANSFERS_PAUSE),
    )
    (wish,) = desk.members.wishes
    assert wish.changes == (
        RemoveNode("n3", lost=True),
        SetNode("n2", "127.0.0.1:7009"),
        SetNode("n2", weight=0.0),
        SteerTransfers(TransferAction.PAUSE),
    )


def planned(served: Node) -> kv_pb2.TopologyPlan:
    """Return the plan for removing n2."""
    calls = ChangeCalls(served, why_isolated=str, wake=lambda: None)
    change = kv_pb2.Change(remove_node=kv_pb2.NodeLeaves(node="n2"))

    async def ask() -> bytes:
        context: Any = FakeContext()
        request = kv_pb2.ChangeTopologyRequest(changes=[change])
        return await calls.unary()["PlanTopology"](request.SerializeToString(), context)

    return kv_pb2.TopologyPlan.FromString(asyncio.run(ask()))


def test_a_plan_says_what_a_change_would_move_and_changes_nothing() -> None:
    served = node(topology(5))
    plan = planned(served)
    gone = next(each for each in plan.nodes if each.node == "n2")
    assert (gone.copies_after, plan.copies) == (0, gone.copies_before)
    assert served.topology.epoch == plan.epoch == 1


def test_plan_reports_the_memory_of_write_buffers_and_the_configured_cache() -> None:
    served = node(topology(5))
    served.limits = dataclasses.replace(served.limits, block_cache_bytes=1 << 30)
    assert planned(served).memory_bytes == (96 + 1_024) << 20


def test_plan_duration_includes_the_cost_per_record() -> None:
    served = node(topology(5))
    served.replica.trees.census.records = 10_000_000
    plan = planned(served)
    received = max(each.copies_after - each.copies_before for each in plan.nodes)
    copies_s = 20e-6 * 10_000_000 * received / len(served.topology.partitions_of(served.number))
    assert copies_s < plan.seconds_idle <= copies_s + 3


def test_a_change_needs_an_id_and_something_to_change() -> None:
    for args, change_id in (((), ID), ((creates(),), b"short")):
        with pytest.raises(Aborted):
            Desk().change(*args, change_id=change_id)


def test_isolated_node_rejects_topology_changes() -> None:
    with pytest.raises(Aborted) as caught:
        Desk(apart="n1 is new").change(creates())
    assert caught.value.args == (grpc.StatusCode.UNAVAILABLE, "n1 is new")


async def test_change_of_a_cancelled_call_is_given_up_if_it_was_not_proposed_yet() -> None:
    served = node()
    call = ChangeCalls(served, why_isolated=lambda: "", wake=lambda: None).unary()["ChangeTopology"]
    request = kv_pb2.ChangeTopologyRequest(id=ID, changes=[creates()])
    task = asyncio.ensure_future(call(request.SerializeToString(), FakeContext()))
    await until(lambda: served.proposer._proposals)
    task.cancel()
    await asyncio.wait([task])
    served.proposer.on_time(now_us(), Outbox())
    assert not served.proposer._proposals


def test_unknown_kind_of_change_is_refused_with_its_reason() -> None:
    with pytest.raises(Aborted) as caught:
        Desk().change(kv_pb2.Change())
    assert caught.value.trailers == {"kvnode-reason": "unsupported_change"}
