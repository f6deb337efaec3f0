"""How long who proposes waits for answers before all are asked anew.

A new round voids the answers to the last one, and voters answer once their logs are synced. So on
slow disks, or with many who propose at once, waits that never grow would have no round ever end.
Law: each wait in vain doubles the next one, up to a bound; each success halves it.
Tests: tests/unit/core/paxos/test_backoff.py.
"""

from __future__ import annotations

_LEAST_US, _MOST_US = 500_000, 4_000_000


class ProposerBackoff:
    """One proposer's."""

    __slots__ = ("us",)

    def __init__(self) -> None:
        self.us = _LEAST_US
        """For the next answers."""

    def on_late(self) -> None:
        """Answers were waited for in vain."""
        self.us = min(2 * self.us, _MOST_US)

    def on_decided(self) -> None:
        """A round has ended well, this proposer's or another's."""
        self.us = max(self.us // 2, _LEAST_US)
