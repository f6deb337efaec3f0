"""The interface through which a quorum read uses its coordinator. It lets tests run a read without
a node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeVar

from kvnode.core.messages.events import Failure, Instant, NodeNumber
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded
from kvnode.core.versions.resolve import Decision

Read = TypeVar("Read", contravariant=True)
"""The type of the read operation. In production it is kvnode.core.requests.quorum.read.ReadOp."""


class ReadEffects(Protocol[Read]):
    """The actions and queries that a coordinator provides to a read."""

    def request_read(self, op: Read, node: NodeNumber) -> None:
        """Request a node's record."""

    def repair(self, op: Read, node: NodeNumber, record: Encoded) -> None:
        """Send an owner the merged record as a read repair."""

    def fallbacks(self, op: Read) -> Sequence[NodeNumber]:
        """Return the fallback nodes that may replace unreachable owners; none without sloppy
        quorums.
        """

    def others(self, op: Read) -> Sequence[NodeNumber]:
        """Return the reachable replicas that do not count towards r, such as those that are still
        receiving the key's partition.
        """

    def is_healthy(self, node: NodeNumber) -> bool:
        """Return whether a node is this one, or is reachable and not suspected."""

    def is_suspect(self, node: NodeNumber) -> bool:
        """Return whether the failure detector suspects a node."""

    def hedge_delay_us(self, op: Read) -> int:
        """Return how many microseconds the read waits before it sends a hedged request."""

    def note_late(self, node: NodeNumber, weight: float) -> None:
        """Record that a node has not responded within the usual time."""

    def pay_for_one_more(self) -> bool:
        """Take one token from the budget for hedged requests. Return False if none is left."""

    def wake(self, op: Read, at: Instant) -> None:
        """Set a timer that calls the read's `on_wake` no earlier than `at`."""

    def finish(self, op: Read, decision: Decision, merged: Record) -> None:
        """Send the result to the client."""

    def fail(self, op: Read, failure: Failure) -> None:
        """Send an error to the client."""

    def wall_ms(self) -> int:
        """Return the wall-clock time in ms since 1970, against which TTLs are checked."""
