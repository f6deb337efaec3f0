"""A token bucket that limits retries and hedged requests.

Invariants:
- In any period, the extra attempts are at most `share` of the operations started, plus `most`.
- Attempts that had to be made beyond that limit are deducted from the future budget.
"""

from __future__ import annotations


class RetryBudget:
    """Allows extra attempts up to a share of the operations started, plus a burst."""

    __slots__ = ("_most", "_share", "_tokens")

    def __init__(self, share: float, most: float) -> None:
        self._share = share
        self._most = most
        self._tokens = most

    def earn(self, count: int = 1) -> None:
        """Add the tokens for `count` new operations."""
        if self._tokens < self._most:
            self._tokens = min(self._tokens + count * self._share, self._most)

    def spend(self) -> bool:
        """Take the token for one attempt. Return False if there is none."""
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def owe(self) -> None:
        """Charge for a retry that was made although the budget was empty. The balance goes
        negative, and tokens earned later repay it.
        """
        self._tokens = max(self._tokens - 1, -self._most)
