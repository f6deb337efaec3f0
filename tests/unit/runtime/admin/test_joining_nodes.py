"""A joining node must be reachable, have the expected id and cluster, and be empty."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.core.ring.member_status import MemberStatus
from kvnode.runtime.admin import joining_nodes
from kvproto import kv_pb2
from kvproto.status import Code, StreamEnded
from tests.unit.core.builders import topology

HERE = "127.0.0.1:7004"
OWN = topology().cluster_id


def meet(
    monkeypatch: pytest.MonkeyPatch, status: kv_pb2.Status | None, node: str = "n4"
) -> MemberStatus:
    async def request(*_: object, **__: object) -> bytes:
        if status is None:
            raise StreamEnded(Code.UNAVAILABLE, "nobody is there")
        return status.SerializeToString()

    monkeypatch.setattr(joining_nodes, "call_unary", request)
    return asyncio.run(joining_nodes.meet(HERE, node, topology()))


def test_an_empty_node_of_this_cluster_may_join(monkeypatch: pytest.MonkeyPatch) -> None:
    status = kv_pb2.Status(node="n4", cluster_id=OWN, bytes=7, free_bytes=8)
    assert meet(monkeypatch, status) == MemberStatus(0, bytes=7, free_bytes=8)


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (
            None,
            f"n4 does not answer at {HERE}: start it there with kvnode serve --node n4 --join",
        ),
        (kv_pb2.Status(node="n9", cluster_id=OWN), f"the node at {HERE} is n9, not n4"),
        (kv_pb2.Status(node="n4", cluster_id=b"x"), "another cluster: it needs this cluster's"),
        (kv_pb2.Status(node="n4", cluster_id=OWN, records=5_000), "already has 5,000 records"),
    ],
)
def test_unsuitable_joining_node_is_rejected_with_the_reason(
    monkeypatch: pytest.MonkeyPatch, status: kv_pb2.Status | None, words: str
) -> None:
    with pytest.raises(ValueError, match=words):
        meet(monkeypatch, status)


def test_unreachable_existing_member_passes_the_check(monkeypatch: pytest.MonkeyPatch) -> None:
    member = topology().members[0]
    monkeypatch.setattr(joining_nodes, "call_unary", None)

    async def request(*_: object, **__: object) -> bytes:
        raise StreamEnded(Code.UNAVAILABLE, "nobody is there")

    monkeypatch.setattr(joining_nodes, "call_unary", request)
    assert asyncio.run(joining_nodes.meet(member.address, member.id, topology())) == MemberStatus(0)


def test_a_dead_members_address_is_refused_with_the_way_to_reuse_it(monkeypatch):
    member = topology().members[0]

    async def request(*_: object, **__: object) -> bytes:
        raise StreamEnded(Code.UNAVAILABLE, "connection refused")

    monkeypatch.setattr(joining_nodes, "call_unary", request)
    with pytest.raises(ValueError, match=f"start the new machine as {member.id} with an empty"):
        asyncio.run(joining_nodes.meet(member.address, "n9", topology()))
