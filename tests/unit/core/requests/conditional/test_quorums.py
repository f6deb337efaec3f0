"""Tests for the sizes of Paxos quorums."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.requests.conditional.quorums import quorums_of
from kvnode.core.ring.topology import Keyspace, ReplicationSettings, Transfer, TransferStage
from kvnode.core.ring.types import VACANT
from tests.unit.core.builders import DEFAULT, topology


def with_replicas(cluster, nodes):
    return replace(cluster, owner_numbers=(nodes, *cluster.owner_numbers[1:]))


@pytest.mark.parametrize(
    ("n", "r", "w", "size"), [(1, 1, 1, 1), (3, 1, 1, 2), (4, 2, 2, 3), (5, 4, 2, 4), (3, 1, 3, 3)]
)
def test_a_quorum_is_the_largest_of_r_w_and_a_majority(n, r, w, size):
    keyspace = Keyspace(name="default", n=n, r=r, w=w)
    (quorum,) = quorums_of(topology(5, keyspaces=[keyspace]), 0, keyspace)
    assert (len(quorum.nodes), quorum.needed) == (n, size)


def test_a_vacant_position_does_not_lower_the_majority():
    cluster = with_replicas(topology(5), (1, 2, VACANT))
    assert quorums_of(cluster, 0, replace(DEFAULT, r=1, w=1)) == (((1, 2), 2),)


def test_a_moving_partition_needs_a_quorum_of_both_lists():
    transfer = Transfer(0, (1, 4, 5), TransferStage.FILLING)
    cluster = replace(with_replicas(topology(5), (1, 2, 3)), transfers=(transfer,))
    assert quorums_of(cluster, 0, DEFAULT) == (((1, 2, 3), 2), ((1, 4, 5), 2))


def test_a_keyspace_whose_n_changes_needs_a_quorum_under_both_settings():
    keyspace = replace(DEFAULT, other=ReplicationSettings(5, 3, 3), stage=TransferStage.FILLING)
    cluster = with_replicas(topology(5, keyspaces=[replace(DEFAULT, n=5)]), (1, 2, 3, 4, 5))
    assert quorums_of(cluster, 0, keyspace) == (((1, 2, 3), 2), ((1, 2, 3, 4, 5), 3))
