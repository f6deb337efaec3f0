"""Decides when a slow read sends a hedged request to one more owner.

The coordinator estimates the 97th percentile of each owner's latency. A read that waits longer than
the median of its owners' estimates asks one more owner, so one slow owner among three does not
delay it. The wait lies between 5 ms and `widen_after_ms`.

Each hedged request is paid from a token bucket that gains `hedge_share` with every read. Hedging
therefore adds at most that share of requests, even when everything is slow. Requests to owners that
are down or suspected are redirected regardless of the budget.

See Dean and Barroso, "The Tail at Scale" (CACM 2013).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages import NodeNumber
from kvnode.core.settings import Limits

_USUAL = 0.97
"""The latency quantile that is estimated for each owner."""
_STEP = 1 / 16
"""How far one response moves an owner's latency estimate, as a fraction of that estimate."""
_STEP_LEAST_US = 50.0
_PATIENCE_LEAST_US = 5_000
"""The shortest wait in microseconds before a hedged request. Even a healthy owner can take this
long on a busy machine.
"""
_SAVINGS_MOST = 64.0
"""The capacity of the token bucket, which bounds a burst of hedged requests."""


class Hedging:
    """A coordinator's latency estimates for owners, and its budget for hedged requests."""

    __slots__ = ("_delay_max_us", "_savings", "_share", "_usual_us", "spent")

    def __init__(self, limits: Limits) -> None:
        self._share = limits.hedge_share
        self._delay_max_us = 1_000 * limits.widen_after_ms
        self._savings = 1.0 if limits.hedge_share else 0.0
        self._usual_us: dict[NodeNumber, float] = {}
        self.spent = 0
        """The number of hedged requests so far."""

    def earn(self) -> None:
        """Add `hedge_share` tokens to the budget for hedged requests. This is called once per
        read.
        """
        self._savings = min(self._savings + self._share, _SAVINGS_MOST)

    def spend(self) -> bool:
        """Pay for one hedged request. Return False if the budget is too low."""
        if self._savings < 1.0:
            return False
        self._savings -= 1.0
        self.spent += 1
        return True

    def note(self, node: NodeNumber, latency_us: int) -> None:
        """Update an owner's estimate with the latency of a response."""
        usual = self._usual_us.get(node)
        if usual is None:
            self._usual_us[node] = float(latency_us)
            return
        # The steps up and down are weighted so that the estimate converges to the quantile.
        step = max(usual * _STEP, _STEP_LEAST_US)
        self._usual_us[node] = max(1.0, usual + step * (_USUAL - (latency_us <= usual)))

    def forget(self, node: NodeNumber) -> None:
        """Forget the estimate of an owner that has gone down."""
        self._usual_us.pop(node, None)

    def usual_us(self, node: NodeNumber) -> float | None:
        """Return an owner's estimated latency in microseconds, or None if it is unknown."""
        return self._usual_us.get(node)

    def hedge_delay_us(self, owners: Sequence[NodeNumber]) -> int:
        """Return how many microseconds a read of these owners waits before it hedges."""
        most, known = self._delay_max_us, self._usual_us
        usual = sorted([known.get(owner, most) for owner in owners])
        middle = usual[(len(usual) - 1) // 2]
        return int(min(max(middle, _PATIENCE_LEAST_US), most))
