"""Keeps two proposers from voiding each other's rounds forever.

Nodes that disagree about which replica is down or slow send their calls to different proposers.
A ballot covers a whole partition, so each new ballot voids all of the rival's rounds there.

A proposer that soon loses its new ballot therefore takes no other for about the duration of a
round, in which the rival can finish. Both follow this rule, so they alternate. The duration is
measured, because it ranges from a millisecond in one rack to a second between regions.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvnode.core.keys import Partition
from kvnode.core.messages.events import Instant

_ROUND_MAX_US = 1_000_000
"""The highest estimate of a round's duration. A pause lasts up to twice as long."""
_QUIET_US = 3_000_000
"""A proposer that has kept its ballot for this long takes the next one without a pause."""


@dataclass(slots=True)
class _Tenure:
    """This node's latest ballot for one partition, or the one that it is waiting to take."""

    begins_at: Instant
    round_us: int
    """The estimated duration of a round under a new ballot."""
    is_taken: bool = False
    is_measured: bool = False
    """Whether a round has finished under this ballot."""


class Contention:
    """Decides when this node may take a new ballot for a partition."""

    __slots__ = ("_tenures",)

    def __init__(self) -> None:
        self._tenures: dict[Partition, _Tenure] = {}

    def request_ballot(
        self, partition: Partition, now: Instant, *, failed_us: int, chance: int
    ) -> int:
        """Return how long to wait before asking again. After 0, the caller must take a ballot.

        Args:
            partition: A partition whose promise is not this node's own ballot.
            now: The current time.
            failed_us: The duration of the round that has just failed, or 0.
            chance: A random number.
        """
        tenure = self._tenures.get(partition)
        if tenure is None or now > tenure.begins_at + _QUIET_US:
            tenure = _Tenure(now, failed_us)
        elif tenure.is_taken:
            estimate_us = tenure.round_us if tenure.is_measured else 2 * tenure.round_us
            round_us = min(max(estimate_us, failed_us), _ROUND_MAX_US)
            tenure = _Tenure(Instant(now + round_us + chance % (round_us + 1)), round_us)
        self._tenures[partition] = tenure
        tenure.is_taken = now >= tenure.begins_at
        return max(0, tenure.begins_at - now)

    def on_finished(self, partition: Partition, took_us: int) -> None:
        """Record the duration of a successful round."""
        tenure = self._tenures.get(partition)
        if tenure is not None and tenure.is_taken and not tenure.is_measured:
            tenure.round_us, tenure.is_measured = took_us, True

    def clear(self) -> None:
        """Forget all ballots, because a new topology epoch has voided them."""
        self._tenures.clear()
