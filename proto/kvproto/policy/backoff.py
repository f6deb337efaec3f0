"""The random pause before a retry."""

from __future__ import annotations

from collections.abc import Callable

Uniform = Callable[[float, float], float]
"""Draws a number between two limits. The caller supplies it, so that the core is deterministic."""


def backoff(
    uniform: Uniform, first: float, longest: float, doublings: float = 0, *, least: float = 0
) -> float:
    """Return a random pause up to a ceiling, which is `first` after that many doublings, but at
    most `longest`. The pause is at least the share `least` of the ceiling.
    """
    ceiling = min(first * 2 ** min(doublings, 64), longest)
    return uniform(least * ceiling, ceiling)
