"""Which nodes `status --check` and `--can-stop` count."""

import pytest

from kvnode.cli.cluster.quorum_check import require_quorums
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2
from tests.support.core.cluster import Cluster


def test_a_full_node_does_not_count_towards_a_write_quorum():
    topology = Cluster(3).topology
    ids = [member.id for member in topology.members]
    peers = [{"node": each, "state": "up"} for each in ids]
    statuses = [kv_pb2.Status(node=each, peers=peers) for each in ids]
    statuses[2].ailments.add(kind="full_disk")
    assert require_quorums(topology, statuses, [])
    assert require_quorums(topology, statuses, ids[2:])
    with pytest.raises(CommandError, match=ids[2]):
        require_quorums(topology, statuses, ids[:1])


def test_a_stop_that_can_never_be_safe_is_reported_as_such():
    topology = Cluster(3).topology
    ids = [member.id for member in topology.members]
    peers = [{"node": each, "state": "up"} for each in ids]
    statuses = [kv_pb2.Status(node=each, peers=peers) for each in ids]
    with pytest.raises(CommandError, match="waiting does not help"):
        require_quorums(topology, statuses, ids[:2])
