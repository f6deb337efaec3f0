"""The state of a write that this node has forwarded to another coordinator."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    NodeNumber,
    Outcome,
    PutResult,
)
from kvproto.formats.reasons import Reason


@dataclass(slots=True)
class ForwardedCommit:
    """The writes of a commit that were forwarded together, and that any retry keeps together."""

    first: ClientWrite
    """The write whose key decides the next node for all of them."""
    ids: list[int] = field(default_factory=list)
    replies: dict[NodeNumber, dict[int, PutResult | Failure]] = field(default_factory=dict)
    """The results of each node that has not yet answered all the writes."""
    restarts: list[ClientWrite] = field(default_factory=list)
    """The writes that start again once all results of one node have been handled."""


@dataclass(slots=True)
class ForwardOp:
    """A write that another node coordinates for one of this node's clients.

    If that node is suspected, the write is also sent to a second node. The write id makes both
    copies count as one write. However, a `not applied` from one node is then not final, because the
    other node may have applied the write.
    """

    request: ClientWrite
    origin: int
    sent_to: list[NodeNumber]
    epoch: int
    """The epoch of the topology with which the write was last forwarded."""
    is_optional: bool = False
    """Whether the node was only preferred, so that its refusal is not the write's result."""
    failed: dict[NodeNumber, Outcome] = field(default_factory=dict)
    """For each node that failed to complete the write, whether it may have applied the write. The
    outcome is UNCERTAIN if the node's response was lost.
    """
    late_until_us: int = 0
    """When the write stops waiting for suspected nodes, or 0 until only suspected nodes are
    left.
    """
    commit: ForwardedCommit | None = None

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Return whether the write was forwarded to `node`, and `node` has not failed yet."""
        return node in self.sent_to and node not in self.failed

    def on_answer(self, node: NodeNumber, reply: PutResult | Failure) -> PutResult | Failure | None:
        """Handle a node's result. Return the client's result, or None to wait for other nodes."""
        if isinstance(reply, Failure):
            self.failed[node] = reply.outcome
            if len(self.failed) < len(self.sent_to):
                return None
            may_be_applied = any(each is not Outcome.NOT_APPLIED for each in self.failed.values())
            if reply.outcome is Outcome.NOT_APPLIED and may_be_applied:
                return self.uncertain(
                    "an earlier replica that stopped responding may have applied it"
                )
        return reply._replace(id=self.request.id)

    def on_unreachable(self, node: NodeNumber, why: str) -> Failure | None:
        """Handle a lost link. Return the client's result, or None to wait for other nodes."""
        self.failed[node] = Outcome.UNCERTAIN
        return None if len(self.failed) < len(self.sent_to) else self.uncertain(why)

    def uncertain(self, why: str, reason: Reason = Reason.OTHER) -> Failure:
        """Return an UNCERTAIN failure, because a node to which the write was forwarded may have
        applied it.
        """
        text = f"the write was forwarded to a replica of the key, but {why}"
        return Failure(self.request.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, text, 0, (), reason)
