"""A joining node must be reachable, have the expected id and cluster, and be empty."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import AddNode, ReplaceNode
from kvnode.runtime.admin import joining_nodes
from kvnode.runtime.settings import config
from kvproto import kv_pb2
from kvproto.transport.status import Code, StreamEnded
from tests.unit.core.builders import topology

HERE = "127.0.0.1:7004"
OWN = topology().cluster_id


def meet(monkeypatch, status, change=None, cluster=None):
    async def request(*_: object, **__: object) -> bytes:
        if status is None:
            raise StreamEnded(Code.UNAVAILABLE, "nobody is there")
        return status.SerializeToString()

    monkeypatch.setattr(joining_nodes, "call_unary", request)
    return asyncio.run(joining_nodes.meet(change or AddNode("n4", HERE), cluster or topology()))


def test_an_empty_node_of_this_cluster_may_join(monkeypatch: pytest.MonkeyPatch) -> None:
    status = kv_pb2.Status(node="n4", cluster_id=OWN, bytes=7, free_bytes=8)
    assert meet(monkeypatch, status).status == MemberStatus(0, bytes=7, free_bytes=8)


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
    met = asyncio.run(joining_nodes.meet(AddNode(member.id, member.address), topology()))
    assert met.status == MemberStatus(0)


def test_a_dead_members_address_is_refused_with_the_way_to_reuse_it(monkeypatch):
    member = topology().members[0]

    async def request(*_: object, **__: object) -> bytes:
        raise StreamEnded(Code.UNAVAILABLE, "connection refused")

    monkeypatch.setattr(joining_nodes, "call_unary", request)
    with pytest.raises(ValueError, match=f"start the new machine as {member.id} with an empty"):
        asyncio.run(joining_nodes.meet(AddNode("n9", member.address), topology()))


def in_regions(*regions):
    """Return a topology with one node in rack a of each region, which is named after it."""
    text = "".join(
        f'[region.{name}]\n[[node]]\nid = "{name}1"\naddress = "{name}:1"\n'
        f'region = "{name}"\nrack = "a"\n'
        for name in regions
    )
    return config.initial_topology(config.parse(text), OWN)


def configured(**place):
    return kv_pb2.Status(node="n4", cluster_id=OWN, configured=kv_pb2.Member(**place))


@pytest.mark.parametrize(
    ("regions", "change"),
    [
        (["eu"], AddNode("n4", HERE)),
        (["eu", "us"], AddNode("n4", HERE, region="eu")),
        (["eu", "us"], ReplaceNode("eu1", "n4", HERE)),
        (["ap"], AddNode("n4", HERE, region="eu")),
    ],
)
def test_a_node_joins_only_the_region_in_its_own_file(monkeypatch, regions, change):
    cluster = in_regions(*regions)
    with pytest.raises(ValueError, match='"us", but this change would put it in region eu'):
        meet(monkeypatch, configured(region="us"), change, cluster)
    for region in ("eu", ""):
        assert not meet(monkeypatch, configured(region=region), change, cluster).warnings


def test_a_node_of_a_named_region_does_not_join_a_cluster_without_regions(monkeypatch):
    with pytest.raises(ValueError, match="would put it in region default"):
        meet(monkeypatch, configured(region="us"))


@pytest.mark.parametrize("change", [AddNode("n4", HERE, "a"), ReplaceNode("eu1", "n4", HERE)])
def test_another_rack_in_the_nodes_own_file_gives_a_warning(monkeypatch, change):
    (warning,) = meet(monkeypatch, configured(rack="b"), change, in_regions("eu")).warnings
    assert "`kvnode set n4 --rack b`" in warning
    for rack in ("a", ""):
        assert not meet(monkeypatch, configured(rack=rack), change, in_regions("eu")).warnings
