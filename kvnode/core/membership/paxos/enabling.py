"""Enables conditional writes for the whole cluster, when the first conditional call arrives.

Nodes of releases up to 0.2.0 would treat two Paxos proposals for a key as siblings. A flag in the
topology therefore records that every member supports conditional writes, and from then on older
nodes are turned away. The flag is not set earlier, so a cluster that never uses conditional writes
can still be downgraded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome
from kvnode.core.messages.events import Instant
from kvnode.core.ring.changes import Change, EnableConditionalWrites
from kvnode.core.ring.features import FeatureLevel, PeerLevels
from kvnode.core.ring.topology import Topology
from kvproto.text.formatting import listed

ENABLING_ID = b"conditional writes"
"""All nodes use the same id, so that the change is made once even if several propose it."""
_TIMEOUT_US = 5_000_000


class ConditionalWritesSwitch:
    """Proposes the topology change that enables conditional writes."""

    __slots__ = ("_is_pending", "_peer_levels", "_submit", "_topology", "_why_undecidable")

    def __init__(
        self,
        topology: Callable[[], Topology],
        peer_levels: PeerLevels,
        submit: Callable[[Proposal], None],
        why_undecidable: Callable[[Sequence[Change]], str],
    ) -> None:
        self._why_undecidable = why_undecidable
        self._topology = topology
        self._peer_levels = peer_levels
        self._submit = submit
        self._is_pending = False

    def enable(self, now: Instant) -> str:
        """Propose the change, unless that is in progress. Return why it is impossible, or ""."""
        members, feature = self._topology().members, FeatureLevel.CONDITIONAL_WRITES
        if unknown := self._peer_levels.unconfirmed(feature, members):
            return (
                "the cluster's first conditional call needs every node to confirm that it runs "
                f"version 0.3.0 or later, and {listed(unknown)} could not be asked: try again "
                "when all nodes are running"
            )
        if why := self._why_undecidable((EnableConditionalWrites(),)):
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
