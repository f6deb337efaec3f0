"""A replica passes a watermark beyond a gap only once no node can have the missing write."""

from __future__ import annotations

import pytest

from kvnode.core.keys import partition_of_key
from kvnode.core.messages.background import RootsRequest
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.dvvset import Dot
from tests.support.core.cluster import Cluster, nothing
from tests.unit.core.builders import KEY

pytestmark = pytest.mark.slow

ACTOR = 9
CHECKED_S = 90


class Gap:
    """Four nodes. The replicas of KEY have seen the writes 1, 3 and 4 of an actor."""

    def __init__(self, jobs=tuple(JobName)):
        self.cluster = Cluster(4, jobs=jobs)
        self.partition = partition_of_key(KEY, self.cluster.topology.partition_bits)
        self.replicas = sorted(self.cluster.replicas(KEY))
        (self.fallback,) = self.cluster.hosts.keys() - self.replicas
        self.see(1, 3, 4)

    def see(self, *counters):
        for number in self.replicas:
            with self.cluster[number].editing(wall_ms=self.cluster.wall_ms) as replica:
                for counter in counters:
                    replica.node_clock.add(self.partition, Dot(ACTOR, counter))

    def clock(self, number):
        return self.cluster[number].replica.node_clock

    def passing(self, counter):
        """Return the replicas that pass a watermark."""
        watermark = {ACTOR: counter}
        return [n for n in self.replicas if self.clock(n).has_passed(self.partition, watermark)]


def test_every_replica_bridges_a_lasting_gap_without_raising_its_floor():
    gap = Gap()
    gap.cluster.advance(25)
    assert gap.passing(4) == []
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(3) == gap.passing(4) == gap.replicas
    assert gap.passing(2) == gap.passing(5) == []
    for number in gap.replicas:
        assert not gap.clock(number).has_seen(gap.partition, Dot(ACTOR, 2))


def test_bridge_serves_later_writes_up_to_the_next_gap():
    gap = Gap()
    gap.cluster.advance(CHECKED_S)
    gap.see(5, 7)
    assert (gap.passing(5), gap.passing(7)) == (gap.replicas, [])


@pytest.mark.parametrize("is_replica", [True, False])
def test_gap_is_bridged_only_once_every_member_is_up(is_replica):
    gap = Gap()
    away = gap.replicas[0] if is_replica else gap.fallback
    gap.cluster.stop(away)
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(4) == []
    gap.cluster.restart(away)
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(4) == gap.replicas


def test_gap_is_not_bridged_while_a_member_holds_a_hint():
    gap = Gap(jobs=[job for job in JobName if job is not JobName.HANDOFF])
    gap.cluster.stop(gap.replicas[2])
    gap.cluster.put(KEY, b"v")
    gap.cluster.restart(gap.replicas[2])
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(4) == []


def test_gap_is_bridged_only_after_an_exchange_with_every_other_replica():
    gap = Gap()
    a, b, c = gap.replicas
    gap.cluster.drops = lambda sender, receiver, message: (
        {sender, receiver} == {a, c} and isinstance(message, RootsRequest) and bool(message.lines)
    )
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(4) == [b]
    gap.cluster.drops = nothing
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(4) == gap.replicas


def test_gap_is_checked_again_after_a_replica_has_returned_with_another_store():
    gap = Gap()
    gap.cluster.advance(CHECKED_S)
    gap.cluster.restart(gap.replicas[0], is_wiped=True)
    gap.cluster.advance(1)
    assert gap.passing(4) == []
    gap.cluster.advance(CHECKED_S)
    assert gap.passing(4) == gap.replicas


def test_bridge_is_discarded_with_the_node_clock():
    gap = Gap()
    gap.cluster.advance(CHECKED_S)
    gap.clock(gap.replicas[0]).drop(gap.partition)
    gap.see(1, 3, 4)
    assert gap.passing(4) == gap.replicas[1:]
