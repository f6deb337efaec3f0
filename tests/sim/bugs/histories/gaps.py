"""Histories in which a session's watermark lies beyond a gap in the node clocks."""

from __future__ import annotations

from tests.sim.bugs.planted import history
from tests.sim.checks.checker import FAILED
from tests.sim.scenarios.clusters import MS
from tests.sim.scenarios.gap_stage import CHECKED_US, Gap


def _play(script, seed):
    script(seed)


@history(_play, "a gap is bridged while a replica is down")
def only_a_stopped_replica_has_the_write_in_a_gap(seed):
    """The session must wait for its own write, however long the replica is away."""
    gap = Gap(seed, is_lost=False, is_own=True)
    gap.cluster.run(CHECKED_US)
    assert gap.client.get(gap.unsent, timeout_us=500 * MS).outcome == FAILED
    gap.cluster.hosts[gap.replicas[0]].start()
    assert gap.client.get(gap.unsent).value == b"unsent"
