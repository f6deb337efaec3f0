"""Mutants of the rules that decide which clocks are wrong, and limit the harm that they do."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.membership.liveness.clock_skew import ClockSkews
from kvnode.runtime.clients.expiries import correct_expiries
from tests.sim.bugs.planted import Place, everywhere, mutant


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


@mutant("a TTL counts from the client's time", breaks="5-ttl-counts-from-node-time")
def _uncorrected() -> Sequence[Place]:
    """A node keeps the expiry from a client that has missed a step of the clocks."""
    return everywhere(correct_expiries, lambda writes, columns, wall_ms: None)


@mutant("a corrected TTL is too short", breaks="5-ttl-counts-from-node-time")
def _shortened() -> Sequence[Place]:
    """A node corrects an expiry by a time that is 50 ms old."""

    def broken(writes, columns, wall_ms) -> None:
        correct_expiries(writes, columns, wall_ms - 50)

    return everywhere(correct_expiries, broken)
