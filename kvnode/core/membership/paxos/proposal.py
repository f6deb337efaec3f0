"""A requested topology change and its result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from kvnode.core.messages.events import Instant
from kvnode.core.ring.changes import Change, RemoveNode, ReplaceNode
from kvnode.core.ring.topology import Topology
from kvproto.formats.reasons import Reason


class ProposalResult(Enum):
    """The result of a proposed topology change."""

    MADE = auto()
    IMPOSSIBLE = auto()
    """The change is invalid. Nothing was changed."""
    UNKNOWN = auto()
    """The change names a node, keyspace or user that does not exist. Nothing was changed."""
    STALE = auto()
    """The change was planned for an earlier topology, which has changed since. Nothing was
    changed.
    """
    UNAVAILABLE = auto()
    """Too few members responded. Nothing was changed."""
    UNCERTAIN = auto()
    """The change may still be applied. If it is retried with the same proposal id, it is applied at
    most once.
    """


@dataclass(frozen=True, slots=True)
class ProposalOutcome:
    """The result of a proposal, with an explanation for the requester."""

    result: ProposalResult
    epoch: int = 0
    """If the change was made, the epoch that contains it."""
    why: str = ""
    reason: Reason = Reason.OTHER


@dataclass(slots=True)
class Proposal:
    """Topology changes that are applied together or not at all."""

    id: bytes
    changes: tuple[Change, ...]
    ends_at: Instant
    """The deadline for reaching agreement."""
    done: Callable[[ProposalOutcome], None]
    """The callback that receives the proposal's outcome. The node's loop calls it exactly once."""
    epoch: int = 0
    """The topology epoch for which the changes were planned, or 0 if they apply to any epoch."""
    following: Topology | None = None
    """For a rebalancing step, the complete next topology. It is proposed instead of applying
    `changes`.
    """
    is_proposed: bool = False
    """Whether a Paxos ACCEPT has been sent for this proposal. From then on the change may take
    effect even if no replies arrive.
    """
    absent_in: int = 0
    """The latest epoch that is known not to contain the change, or 0 if no other node can have
    received it.
    """

    @property
    def lost(self) -> frozenset[str]:
        """The ids of the members that this proposal removes or replaces as permanently lost."""
        gone = (each for each in self.changes if isinstance(each, RemoveNode | ReplaceNode))
        return frozenset(each.node for each in gone if each.lost)
