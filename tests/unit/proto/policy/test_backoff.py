"""Tests of the random pause before a retry."""

import pytest

from kvproto.policy.backoff import backoff


@pytest.mark.parametrize(
    ("doublings", "ceiling"), [(0, 5), (1, 10), (3, 40), (0.5, 5 * 2**0.5), (6, 200), (1e6, 200)]
)
def test_a_pause_is_drawn_below_a_ceiling_that_doubles_up_to_the_longest(doublings, ceiling):
    assert backoff(min, 5, 200, doublings) == 0
    assert backoff(max, 5, 200, doublings) == ceiling
    assert backoff(min, 5, 200, doublings, least=0.5) == ceiling / 2
