"""Tests of decoding the `Topology` message."""

from __future__ import annotations

import pytest

from kvclient._transport.topology_codec import topology_of
from kvproto import kv_pb2 as pb


@pytest.mark.parametrize(
    "message",
    [
        pb.Topology(partitions=3, walk_length=0),
        pb.Topology(partitions=0),
        pb.Topology(partitions=2, walk_length=2, walk=[1, 2, 3]),
    ],
    ids=["not-a-power-of-two", "none", "short-walk"],
)
def test_inconsistent_topology_is_refused(message: pb.Topology) -> None:
    with pytest.raises(ValueError, match="partitions"):
        topology_of(message)


def test_topology_has_a_preference_list_per_partition() -> None:
    message = pb.Topology(partitions=2, walk_length=2, walk=[1, 2, 2, 1], epoch=4)
    topology = topology_of(message)
    assert topology.walks == ((1, 2), (2, 1))
    assert topology.partition_bits == 1
