"""The gap between turns follows the time that a node waits for a CPU."""

from __future__ import annotations

import pytest

from kvnode.core.constants import STARVED_SHARE, TURN_GAP_MS_MOST
from kvnode.core.settings import Limits
from kvnode.runtime.turns.coalescing import GapController

STEP_S = 0.01
MAX_S = TURN_GAP_MS_MOST / 1_000


class Machine:
    """A simulated clock, and the time that a node has spent waiting for a CPU."""

    def __init__(self, **limits):
        self.now, self.waited, self.polls = 5_000.0, 7.0, 0
        self._controller = GapController(self._waited_s, Limits(**limits))

    def _waited_s(self):
        self.polls += 1
        return self.waited

    def gap_s(self, now):
        return self._controller.gap_us(round(1e6 * now)) / 1e6

    def go(self, seconds, share):
        """Advance time, and return the gap at each step.

        `share` maps the current gap to the fraction of time that the node waits for a CPU.
        """
        gaps = [self.gap_s(self.now)]
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            self.waited += STEP_S * share(gaps[-1])
            gaps.append(self.gap_s(self.now))
        return gaps


@pytest.mark.parametrize("share", [0.0, 0.9 * STARVED_SHARE])
def test_there_is_no_gap_with_enough_cpus(share):
    assert set(Machine().go(10, lambda _: share)) == {0.0}


def test_gap_reaches_its_maximum_within_a_second_of_starvation_and_vanishes_as_fast():
    machine = Machine()
    gaps = machine.go(60, lambda _: 0.7)
    assert gaps[100] == max(gaps) == MAX_S
    assert machine.go(1, lambda _: 0.0)[-1] == 0.0


def test_gap_converges_to_a_value_that_leaves_no_cpu_idle():
    def share(gap_s):  # the longer the gap, the fewer processes compete for a CPU
        return max(0.0, 0.6 * (1 - gap_s / MAX_S))

    last = Machine().go(10, share)[-100:]
    assert [share(gap_s) for gap_s in last] == pytest.approx([STARVED_SHARE] * 100, abs=0.01)


def test_first_turn_after_an_idle_period_has_no_gap():
    machine = Machine()
    assert machine.go(1, lambda _: 0.9)[-1] == MAX_S
    assert machine.gap_s(machine.now + 1) == 0.0


def test_gap_is_at_most_a_fifth_of_the_failover_time():
    assert max(Machine(failover_ms=50).go(5, lambda _: 1.0)) == 0.01


def test_waiting_time_is_polled_ten_times_a_second():
    machine = Machine()
    machine.go(10, lambda _: 0.5)
    assert 80 <= machine.polls <= 102
