"""Which differences between two clocks a heartbeat's echo proves."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.clock_difference import ClockDifference

WALL_MS = 1_800_000_000_000


def measured(ahead_ms, there_ms, back_ms):
    """Return the result for a true difference, while a heartbeat is sent every 100 ms."""
    difference, round_trip_ms = ClockDifference(), there_ms + back_ms
    for number, at_ms in enumerate(range(0, round_trip_ms, 100), start=1):
        difference.on_beat(number, 1_000 * at_ms)
    own_ms = WALL_MS + ahead_ms + round_trip_ms
    difference.on_echo(1, 1_000 * round_trip_ms, own_ms=own_ms, theirs_ms=WALL_MS + there_ms)
    return difference.ahead_ms


@pytest.mark.parametrize(
    ("there_ms", "back_ms"), [(1, 1), (20_000, 1), (1, 20_000), (9_000, 9_000)]
)
def test_no_delay_makes_equal_clocks_differ(there_ms, back_ms):
    assert measured(0, there_ms, back_ms) == 0


def test_a_difference_is_understated_by_at_most_the_round_trip():
    assert (measured(40_000, 300, 100), measured(-40_000, 300, 100)) == (39_700, -39_900)


def test_the_echo_of_an_earlier_heartbeat_proves_nothing():
    difference = ClockDifference()
    difference.on_beat(2, 9_000_000)
    difference.on_echo(1, 9_001_000, own_ms=WALL_MS + 9_000, theirs_ms=WALL_MS)
    assert difference.ahead_ms == 0
