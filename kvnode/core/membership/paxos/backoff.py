"""The timeout after which a proposer starts a new Paxos round.

A new round invalidates the replies to the previous one, and acceptors reply only after syncing
their write-ahead logs. With slow disks or many concurrent proposers, a fixed timeout could prevent
any round from finishing. The timeout therefore doubles whenever a round times out, up to a limit,
and halves whenever a topology is decided.
"""

from __future__ import annotations

_LEAST_US, _MOST_US = 500_000, 4_000_000


class ProposerBackoff:
    """The current timeout of one proposer."""

    __slots__ = ("us",)

    def __init__(self) -> None:
        self.us = _LEAST_US
        """The timeout for the next round, in microseconds."""

    def on_late(self) -> None:
        """Double the timeout after a round has timed out."""
        self.us = min(2 * self.us, _MOST_US)

    def on_decided(self) -> None:
        """Halve the timeout after any proposer's round has succeeded."""
        self.us = max(self.us // 2, _LEAST_US)
