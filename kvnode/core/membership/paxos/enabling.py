"""Enables conditional writes for the whole cluster, when the first conditional call arrives.

A flag in the topology records this. Until it is set, no store can hold Paxos state for a key, so a
new or restored store has no promises to account for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome
from kvnode.core.messages.events import Instant
from kvnode.core.ring.changes import Change, EnableConditionalWrites

ENABLING_ID = b"conditional writes"
"""All nodes use the same id, so that the change is made once even if several propose it."""
_TIMEOUT_US = 5_000_000


class ConditionalWritesSwitch:
    """Proposes the topology change that enables conditional writes."""

    __slots__ = ("_is_pending", "_obstacle", "_submit", "_why_undecidable")

    def __init__(
        self,
        obstacle: Callable[[], str],
        submit: Callable[[Proposal], None],
        why_undecidable: Callable[[Sequence[Change]], str],
    ) -> None:
        self._why_undecidable = why_undecidable
        self._obstacle = obstacle
        self._submit = submit
        self._is_pending = False

    def enable(self, now: Instant) -> str:
        """Propose the change, unless that is in progress. Return why it is impossible, or ""."""
        if why := self._why_undecidable((EnableConditionalWrites(),)) or self._obstacle():
            return f"this node cannot enable conditional calls: {why}"  # Another node may.
        if not self._is_pending:
            self._is_pending = True
            ends_at = Instant(now + _TIMEOUT_US)
            self._submit(
                Proposal(ENABLING_ID, (EnableConditionalWrites(),), ends_at, self._on_done)
            )
        return ""

    def _on_done(self, outcome: ProposalOutcome) -> None:
        self._is_pending = False
