"""The interface through which a read acts on its coordinator, so that tests need no node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeVar

from kvnode.core.messages import Failure, Instant, NodeNumber
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded
from kvnode.core.versions.resolve import Decision

Read = TypeVar("Read", contravariant=True)
"""The read's type, which is kvnode.core.quorum.read.ReadOp."""


class ReadEffects(Protocol[Read]):
    """The actions and queries that a coordinator provides to a read."""

    def ask(self, op: Read, node: NodeNumber) -> None:
        """Request a node's record."""

    def mend(self, op: Read, node: NodeNumber, record: Encoded) -> None:
        """Send an owner the merged record as a read repair."""

    def stand_ins(self, op: Read) -> Sequence[NodeNumber]:
        """Return the fallback nodes that may replace owners. A strict keyspace has none."""

    def others(self, op: Read) -> Sequence[NodeNumber]:
        """Return the reachable replicas in the key's other preference list while it is moving."""

    def is_suspect(self, node: NodeNumber) -> bool:
        """Return whether the failure detector suspects a node."""

    def patience_us(self, op: Read) -> int:
        """Return how long to wait before hedging."""

    def pay_for_one_more(self) -> bool:
        """Pay for one hedged request. Return False if the budget is too low."""

    def wake(self, op: Read, at: Instant) -> None:
        """Call `on_wake` no earlier than `at`."""

    def finish(self, op: Read, decision: Decision, merged: Record) -> None:
        """Send the result to the client."""

    def fail(self, op: Read, failure: Failure) -> None:
        """Send an error to the client."""

    def wall_ms(self) -> int:
        """Return the wall-clock time in ms since 1970, by which expiry is evaluated."""
