"""How far apart turns are, by how long a node waits for a processor."""

from __future__ import annotations

import pytest

from kvnode.core.constants import STARVED_SHARE, TURN_GAP_MS_MOST
from kvnode.core.settings import Limits
from kvnode.runtime.turns.coalescing import Coalescing

STEP_S = 0.01
MOST_S = TURN_GAP_MS_MOST / 1_000


class Machine:
    """Time, and a node's waiting for a processor in it."""

    def __init__(self, **limits):
        self.now, self.waited, self.asked = 5_000.0, 7.0, 0
        self.coalescing = Coalescing(self._tell, Limits(**limits))

    def _tell(self):
        self.asked += 1
        return self.waited

    def go(self, seconds, share):
        """Return each gap of a while; `share` tells by the gap how much of it the node waits."""
        gaps = [self.coalescing.gap_s(self.now)]
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            self.waited += STEP_S * share(gaps[-1])
            gaps.append(self.coalescing.gap_s(self.now))
        return gaps


@pytest.mark.parametrize("share", [0.0, 0.9 * STARVED_SHARE])
def test_with_processors_enough_there_is_no_gap(share):
    assert set(Machine().go(10, lambda _: share)) == {0.0}


def test_a_starved_node_has_the_longest_gap_within_a_second_and_none_as_soon_after():
    machine = Machine()
    gaps = machine.go(60, lambda _: 0.7)
    assert gaps[100] == max(gaps) == MOST_S
    assert machine.go(1, lambda _: 0.0)[-1] == 0.0


def test_the_gap_settles_where_the_node_still_waits_so_that_no_processor_is_idle():
    def share(gap_s):  # the longer the gap, the fewer want a processor
        return max(0.0, 0.6 * (1 - gap_s / MOST_S))

    last = Machine().go(10, share)[-100:]
    assert [share(gap_s) for gap_s in last] == pytest.approx([STARVED_SHARE] * 100, abs=0.01)


def test_after_a_quiet_while_the_first_turn_finds_no_gap():
    machine = Machine()
    assert machine.go(1, lambda _: 0.9)[-1] == MOST_S
    assert machine.coalescing.gap_s(machine.now + 1) == 0.0


def test_peers_that_are_impatient_are_not_kept_waiting():
    assert max(Machine(failover_ms=50).go(5, lambda _: 1.0)) == 0.01


def test_the_system_is_asked_ten_times_a_second():
    machine = Machine()
    machine.go(10, lambda _: 0.5)
    assert 80 <= machine.asked <= 102
