"""The Paxos messages with which members agree on the next topology.

These are one-way messages. A reply is another ballot, and it may never come.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class BallotKind(IntEnum):
    """The type of a Paxos message. The numbers are part of the wire format."""

    PREPARE = 0
    """Requests a promise to accept nothing from an earlier round."""
    PROMISED = 1
    ACCEPT = 2
    """Requests that this topology be accepted as the next one."""
    ACCEPTED = 3
    DECLINED = 4
    """Refuses a request. The ballot's `round` is the later round that the acceptor has promised."""


class Round(NamedTuple):
    """Identifies one attempt to decide a topology. Rounds are unique and totally ordered."""

    number: int
    proposer: int
    """The id of the proposing process (its incarnation), which makes the round unique."""


NO_ROUND = Round(0, 0)


class Ballot(NamedTuple):
    """One Paxos message."""

    kind: BallotKind
    epoch: int
    """The epoch whose successor is being decided."""
    round: Round
    voter: int
    """The id of the sender's data directory (its store id). Its vote counts only if this matches
    kvnode.core.ring.topology.Member.voter.
    """
    accepted: Round = NO_ROUND
    """In PROMISED, the latest round in which the sender accepted `topology`."""
    topology: bytes = b""
    """The encoded topology."""
    recovers: bool = False
    """Whether this ballot belongs to a recovery from a lost majority
    (kvnode.core.membership.paxos.recovery). If so, `epoch` holds the number of earlier recoveries
    (the generation) instead of an epoch.
    """
    base: bytes = b""
    """In a PROMISED reply during a quorum recovery, the newest topology that the sender knows,
    encoded.
    """

    @property
    def id(self) -> int:
        """Return 0, because this message has no response."""
        return 0
