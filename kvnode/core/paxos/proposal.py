"""A change that somebody wishes for, and what became of it.

Tests: tests/unit/core/paxos/test_proposer.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from kvnode.core.messages import Instant
from kvnode.core.ring.changes import Change, RemoveNode, ReplaceNode
from kvnode.core.ring.topology import Topology


class ProposalResult(Enum):
    """What became of a change."""

    MADE = auto()
    IMPOSSIBLE = auto()
    """It cannot be, or names what is not there; nothing was changed."""
    UNKNOWN = auto()
    """It names what is not there; nothing was changed."""
    STALE = auto()
    """The topology is another one than it was wished for; nothing was changed."""
    UNAVAILABLE = auto()
    """Too few members answer; nothing was changed."""
    UNCERTAIN = auto()
    """It may be made yet: asked for again, by the same id, it is made once."""


@dataclass(frozen=True, slots=True)
class ProposalOutcome:
    """What became of a change, in words for who asked."""

    fate: ProposalResult
    epoch: int = 0
    """Of MADE: the one that has it."""
    why: str = ""


@dataclass(slots=True)
class Proposal:
    """Changes to be made together."""

    id: bytes
    changes: tuple[Change, ...]
    ends_at: Instant
    """Until when members are asked."""
    done: Callable[[ProposalOutcome], None]
    """Called once, within a turn."""
    epoch: int = 0
    """That it is for; 0: whatever is in force."""
    following: Topology | None = None
    """What is to follow that epoch, whatever `changes` say: a step of partitions that move."""
    is_proposed: bool = False
    """Members were asked to accept it: it may be made, whatever is heard of that."""

    @property
    def lost(self) -> frozenset[str]:
        """Members that are gone for good, as who asks says."""
        gone = (each for each in self.changes if isinstance(each, RemoveNode | ReplaceNode))
        return frozenset(each.node for each in gone if each.lost)
