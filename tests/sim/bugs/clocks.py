"""Mutants of the rules that decide which clocks are wrong, and keep work away from those nodes."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.membership.liveness.clock_skew import ClockSkews
from tests.sim.bugs.planted import Place, mutant


@mutant("clocks are only counted", breaks="liveness-core-serves")
def _counting() -> Sequence[Place]:
    """No node remembers the agreed time, so both sides of an even split refuse requests."""
    return [(ClockSkews, "_remember", lambda self, offset_ms: None)]


@mutant("a tie excuses every clock", breaks="liveness-wrong-clock-refuses")
def _excusing() -> Sequence[Place]:
    """A clock is wrong only if most clocks disagree, so both sides of an even split serve."""

    def broken(self, node, clocks, steady) -> bool:
        return 2 * len(self._rivals(clocks[node], clocks)) > len(clocks)

    return [(ClockSkews, "_is_wrong", broken)]
