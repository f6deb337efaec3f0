"""Decides when a slow read sends a hedged request to one more replica.

The coordinator estimates the 97th percentile of each replica's latency. A read asks one more
replica once it has waited longer than the median of its replicas' estimates. One slow replica among
three therefore does not delay the read. The wait lies between 5 ms and `widen_after_ms`.

Each hedged request takes a token from a bucket that gains `hedge_share` tokens with every read.
Hedging therefore adds at most that share of requests, even when everything is slow. Requests to
replicas that are down or suspected are redirected regardless of the budget.

See Dean and Barroso, "The Tail at Scale" (CACM 2013).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.events import NodeNumber
from kvnode.core.settings import Limits

_USUAL = 0.97
"""The latency quantile that is estimated for each owner."""
_STEP = 1 / 16
"""How far one response moves an owner's latency estimate, as a fraction of that estimate."""
_STEP_LEAST_US = 50.0
_DELAY_LEAST_US = 5_000
"""The shortest wait in microseconds before a hedged request. Even a healthy owner can take this
long on a busy machine.
"""
_SAVINGS_MOST = 64.0
"""The capacity of the token bucket, which bounds a burst of hedged requests."""


class Hedging:
    """A coordinator's latency estimates for owners, and its budget for hedged requests."""

    __slots__ = ("_delay_max_us", "_delays_us", "_savings", "_share", "_usual_us", "spent")

    def __init__(self, limits: Limits) -> None:
        self._share = limits.hedge_share
        self._delay_max_us = 1_000 * limits.widen_after_ms
        self._savings = 1.0 if limits.hedge_share else 0.0
        self._usual_us: dict[NodeNumber, float] = {}
        self._delays_us: dict[frozenset[NodeNumber], int] = {}
        """The delays that have been computed since an estimate last changed."""
        self.spent = 0
        """The number of hedged requests so far."""

    def earn(self) -> None:
        """Add `hedge_share` tokens to the budget for hedged requests. This is called once per
        read.
        """
        if self._savings < _SAVINGS_MOST:
            self._savings = min(self._savings + self._share, _SAVINGS_MOST)

    def spend(self) -> bool:
        """Take one token from the budget for hedged requests. Return False if none is left."""
        if self._savings < 1.0:
            return False
        self._savings -= 1.0
        self.spent += 1
        return True

    def note(self, node: NodeNumber, latency_us: int) -> None:
        """Update a replica's latency estimate with the measured latency of one response."""
        self._delays_us.clear()
        usual = self._usual_us.get(node)
        if usual is None:
            self._usual_us[node] = float(latency_us)
            return
        # Steps up and down are weighted so that the estimate converges to the quantile `_USUAL`.
        step = usual * _STEP if usual * _STEP > _STEP_LEAST_US else _STEP_LEAST_US
        usual += step * (_USUAL - (latency_us <= usual))
        self._usual_us[node] = usual if usual > 1.0 else 1.0

    def forget(self, node: NodeNumber) -> None:
        """Forget the latency estimate of a replica that has gone down."""
        self._usual_us.pop(node, None)
        self._delays_us.clear()

    def usual_us(self, node: NodeNumber) -> float | None:
        """Return an owner's estimated latency in microseconds, or None if it is unknown."""
        return self._usual_us.get(node)

    def hedge_delay_us(self, owners: Sequence[NodeNumber]) -> int:
        """Return how many microseconds a read of these owners waits before it hedges."""
        if (delay_us := self._delays_us.get(nodes := frozenset(owners))) is None:
            most, known = self._delay_max_us, self._usual_us
            usual = sorted([known.get(owner, most) for owner in owners])
            middle = usual[(len(usual) - 1) // 2]
            delay_us = self._delays_us[nodes] = int(min(max(middle, _DELAY_LEAST_US), most))
        return delay_us
