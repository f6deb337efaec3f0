"""What members say to one another to agree on the topology that comes next.

None is answered as such: what one calls for comes as another, or not at all. Test:
tests/unit/core/paxos/test_acceptor.py. Left out: columns of the wire (kvnode.runtime.peers.codec).
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class BallotKind(IntEnum):
    """Numbers of the wire."""

    PREPARE = 0
    """Promise to accept nothing of an earlier ballot."""
    PROMISED = 1
    ACCEPT = 2
    """Have this topology follow."""
    ACCEPTED = 3
    DECLINED = 4
    """A later ballot was promised: that one."""


class Round(NamedTuple):
    """One attempt to have a topology decided; later ones are greater, and no two are the same."""

    number: int
    proposer: int
    """The incarnation of who proposes."""


NO_ROUND = Round(0, 0)


class Ballot(NamedTuple):
    """One letter between members."""

    kind: BallotKind
    epoch: int
    """That is to be followed."""
    round: Round
    voter: int
    """The life of its sender's store (kvnode.core.ring.topology.Member.voter)."""
    accepted: Round = NO_ROUND
    """Of PROMISED: the latest round in which `topology` was accepted."""
    topology: bytes = b""
    """Encoded."""
    recovers: bool = False
    """It is of a recovery (kvnode.core.paxos.recovery), and `epoch` is a generation."""
    base: bytes = b""
    """Of a recovery's PROMISED: the newest topology that its sender knows."""

    @property
    def id(self) -> int:
        """Return 0: there is no answer."""
        return 0
