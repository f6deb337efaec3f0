"""Tests which journals the feed of a keyspace at the level `each` can do without."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.requests.feed import gaps
from kvnode.core.requests.feed.cursor import Gap
from kvnode.core.ring.types import Consistency
from tests.unit.core.builders import regional_topology


@pytest.mark.parametrize(
    ("replicas_in_us", "lost", "down", "may_miss"),
    [
        (3, [], [1, 4], False),
        (3, [1], [4], False),
        (3, [], [1, 2], True),
        (3, [1], [2], True),
        (3, [4, 5], [], True),
        (2, [], [1, 2, 3], True),
        (1, [], [4], True),
        (1, [4], [], False),
    ],
)
def test_the_feed_needs_a_journal_of_every_local_quorum(replicas_in_us, lost, down, may_miss):
    topology = regional_topology({"eu": 3, "us": replicas_in_us}, consistency=Consistency.EACH)
    (keyspace,) = topology.keyspaces
    cursor = gaps.new_cursor(topology, keyspace, {}, "")
    cursor = cursor._replace(gaps=dict.fromkeys(lost, Gap.LOST))
    assert gaps.may_miss_writes(cursor, topology, keyspace, down) is may_miss


def test_the_feed_needs_a_journal_of_every_global_quorum():
    topology = regional_topology({"eu": 3, "us": 3}, consistency=Consistency.EACH)
    keyspace = replace(topology.keyspaces[0], w=2)
    cursor = gaps.new_cursor(topology, keyspace, {}, "")._replace(gaps={})
    assert not gaps.may_miss_writes(cursor, topology, keyspace, [1])
    assert gaps.may_miss_writes(cursor, topology, keyspace, [1, 4])
