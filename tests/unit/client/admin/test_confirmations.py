"""Finding the nodes that have not applied a change."""

import asyncio
from types import SimpleNamespace

import pytest

from kvclient import ChangeResult
from kvclient._admin import confirmations
from kvclient._routing.router import Member
from kvclient._transport.topology_change import MadeChange
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded

APPLIED, BEHIND = pb.Status(node="n2", epoch=7), pb.Status(node="n2", epoch=6)
DEAD, REJECTED = StreamEnded(Code.UNAVAILABLE, ""), StreamEnded(Code.UNAUTHENTICATED, "")
FROZEN = None


@pytest.mark.parametrize(
    ("responses", "peer_state", "has_ended_login", "unconfirmed"),
    [
        ([APPLIED], "up", False, ()),
        ([BEHIND, DEAD, APPLIED], "up", False, ()),
        ([BEHIND], "down", False, ("n2",)),
        ([DEAD], "down", False, ("n2",)),
        ([FROZEN], "suspect", False, ("n2",)),
        ([pb.Status(node="n9", epoch=7)], "down", False, ("n2",)),
        ([REJECTED], "down", False, ("n2",)),
        ([REJECTED], "up", True, ()),
    ],
)
def test_only_a_node_that_shows_the_change_counts_as_having_applied_it(
    monkeypatch, responses, peer_state, has_ended_login, unconfirmed
):
    left = [*responses]

    async def make(*_, **__):
        cluster.topology.members.append(Member("added", 3, "added"))
        return MadeChange(7, has_ended_login)

    async def call(address, *_):
        if address == "n1":
            return pb.Status(node="n1", epoch=8, peers=[{"node": "n2", "state": peer_state}])
        response = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(response, Exception):
            raise response
        return response or await asyncio.Event().wait()

    members = [Member("n1", 1, "n1"), Member("n2", 2, "n2")]
    cluster = SimpleNamespace(
        unary=SimpleNamespace(call=call), topology=SimpleNamespace(members=members)
    )
    monkeypatch.setattr(confirmations, "make", make)
    monkeypatch.setattr(confirmations, "GRACE_S", 0.01)
    monkeypatch.setattr(confirmations, "CONFIRM_S", 3_600)  # No case may wait for this limit.
    result = asyncio.run(confirmations.make_and_confirm(cluster, [], 3_600))
    assert result == ChangeResult(7, unconfirmed)
