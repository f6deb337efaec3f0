"""A client distinguishes a cluster that was rolled back from nodes that lag behind."""

import asyncio
from unittest.mock import Mock

import pytest

from kvclient._transport import discovery
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded


def topology(epoch):
    members = [{"address": address} for address in "abc"]
    return pb.Topology(cluster_id=b"id", epoch=epoch, members=members)


@pytest.mark.parametrize(
    ("epochs", "majority_s", "adopted"),
    [
        ({"a": 3, "b": 4, "c": 3}, 3_600, [4]),
        ({"a": 3, "b": 3}, 0, [3]),
        ({"a": 3, "b": 3}, 3_600, []),
        ({"a": 3}, 0, []),
        ({"a": 3, "b": 3, "c": 9}, 0, []),
    ],
)
async def test_an_older_topology_needs_the_confirmation_of_its_members(
    monkeypatch, epochs, majority_s, adopted
):
    async def call(address, *_):
        if address not in epochs:
            raise StreamEnded(Code.UNAVAILABLE, "down")
        return topology(epochs[address])

    monkeypatch.setattr(discovery, "POLL_S", 0)
    monkeypatch.setattr(discovery, "MAJORITY_S", majority_s)
    cluster = Mock(
        seeds=("a",), topology=topology(9), closed=asyncio.Future(), unary=Mock(call=call)
    )
    discovery.Discovery(cluster).on_older_epoch()
    check = asyncio.create_task(cluster.spawn.call_args.args[0])
    for _ in range(100):
        await asyncio.sleep(0)
    check.cancel()

    assert [each.args[0].epoch for each in cluster.adopt.call_args_list] == adopted
