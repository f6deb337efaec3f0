"""Which unresponsive nodes a call to all nodes waits for."""

from __future__ import annotations

import asyncio

import pytest

from kvproto import kv_pb2 as pb
from kvproto.policy.fan_out import wait_unless_down


async def is_given_up(views, region=""):
    """Call n1, n2 and n3, of which n3 responds only once the others have been polled twice."""
    members = [pb.Member(id=name, address=name) for name in ("n1", "n2")]
    topology = pb.Topology(members=[*members, pb.Member(id="n3", address="n3", region=region)])
    polls, responds = [], asyncio.Event()

    async def fetch(address, method):
        if method == "GetTopology":
            return topology.SerializeToString()
        polls.append(address)
        if polls.count(address) == 2:
            responds.set()
        peers = [pb.PeerStatus(node=node, state=state) for node, state in views[address].items()]
        return pb.Status(node=address, peers=peers).SerializeToString()

    calls = {name: asyncio.create_task(asyncio.sleep(0)) for name in views}
    calls["n3"] = asyncio.create_task(responds.wait())
    await wait_unless_down(calls, fetch)
    return calls["n3"].cancelled()


_DOWN = {"n1": {"n2": "up", "n3": "down"}, "n2": {"n1": "up", "n3": "down"}}


def test_a_node_that_is_down_for_its_peers_is_not_waited_for():
    assert asyncio.run(is_given_up(_DOWN))


@pytest.mark.parametrize(
    ("views", "region"),
    [
        (_DOWN | {"n2": {"n1": "up", "n3": "suspect"}}, ""),
        ({"n1": {"n2": "down", "n3": "down"}}, ""),
        (_DOWN, "far"),
    ],
    ids=["one peer reaches it", "the witness is cut off", "another region"],
)
def test_a_node_that_may_only_be_slow_is_waited_for(views, region):
    assert not asyncio.run(is_given_up(views, region))
