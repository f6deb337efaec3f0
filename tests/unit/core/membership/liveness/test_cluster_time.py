"""A node whose clock is somewhat wrong uses the time of the others."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.cluster_time import ClusterTime

RIGHT = 1_800_000_000_000


def among(*ahead_ms: int) -> ClusterTime:
    """Return a node that has had the right time, with peers that are this far ahead."""
    time = ClusterTime(60_000)
    time.decide(RIGHT)
    for node, ms in enumerate(ahead_ms):
        time.on_reading(node, RIGHT + ms)
    return time


@pytest.mark.parametrize("peers", [(0,), (0, 0), (0, 0, 40_000), (0, 0, 0, -9_000)])
@pytest.mark.parametrize("jump_ms", [40_000, -40_000, 1_001])
def test_a_jump_of_the_own_clock_is_undone_until_it_is_corrected(peers, jump_ms):
    time = among(*peers)
    assert time.decide(RIGHT + jump_ms) == -jump_ms
    assert time.decide(RIGHT + jump_ms) == -jump_ms
    assert time.decide(RIGHT) == 0


@pytest.mark.parametrize("peers", [(40_000,), (0, 40_000), (0, 40_000, 40_000), (-9_000, 9_000)])
def test_a_right_clock_does_not_follow_half_of_the_clocks_or_fewer(peers):
    assert among(*peers).decide(RIGHT) == 0


def test_a_node_follows_the_majority_that_has_been_set():
    assert among(9_000, 9_000).decide(RIGHT) == 9_000


def test_a_node_that_starts_with_a_wrong_clock_needs_two_witnesses():
    time = ClusterTime(60_000)
    time.on_reading(1, RIGHT)
    assert time.decide(RIGHT + 40_000) == 0
    time.on_reading(2, RIGHT)
    assert time.decide(RIGHT + 40_000) == -40_000


def test_a_clock_beyond_the_allowed_skew_is_left_to_be_refused():
    assert among(0, 0).decide(RIGHT + 60_001) == 0


def test_a_node_without_peers_uses_its_own_clock():
    time = among(0)
    time.forget(0)
    assert time.decide(RIGHT + 40_000) == 0


def test_a_clock_near_the_tolerance_does_not_jump_back_and_forth():
    time = among(0, 0)
    corrections = [time.decide(RIGHT + ms) for ms in (900, 1_100, 900, 400, 900)]
    assert corrections == [0, -1_100, -900, 0, 0]
