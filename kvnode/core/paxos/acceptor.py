"""A member as a voter: what it has promised and accepted for the epoch after the one in force.

An acceptor of Paxos, one decision for each epoch. Laws: what is promised or accepted is in the
batch of the turn that says so, and is said only once that is durable; a store that may have
forgotten a promise has no vote until an epoch names its new life. That it is an
older copy a store hears only from its peers, so a process first gives them time to say so.
Tests: tests/unit/core/paxos/test_acceptor.py; as whole clusters: tests/sim/test_agreement.py.
Source: Lamport, "Paxos Made Simple" (2001).
"""

from __future__ import annotations

import struct

from kvnode.core.batch import Family, WriteBatch
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.topology import Topology

BALLOT = b"ballot"
"""In Family.META: u64 epoch | rounds promised and accepted | the topology that was accepted."""
VOTER = b"voter"
"""In Family.META: u64 life of the store, by which topologies name who votes; none: its first."""
_HEAD = struct.Struct("<QQQQQ")
_LIFE = struct.Struct("<Q")
_MEETING_US = 2_000_000
"""How long after its start a member waits to meet all others before it votes without that."""


class Acceptor:
    """The vote of one member."""

    __slots__ = (
        "_accepted",
        "_epoch",
        "_meets_until",
        "_promised",
        "_topology",
        "is_meeting",
        "life",
    )

    def __init__(self) -> None:
        """Begin as a store that has never promised anything."""
        self.life = 0
        """Of the store, as topologies name it."""
        self._epoch = 0
        self._promised = self._accepted = NO_ROUND
        self._topology = b""
        self.is_meeting = True
        """Whether a peer that it has not met may be about to say that this store is an old one."""
        self._meets_until: int | None = None

    def on_time(self, now: int) -> None:
        """Time has passed; the first call is the start of the process."""
        if self._meets_until is None:
            self._meets_until = now + _MEETING_US
        self.is_meeting = now < self._meets_until

    def load(self, life: bytes | None, ballot: bytes | None) -> None:
        """Take what an earlier process kept."""
        if life is not None:
            (self.life,) = _LIFE.unpack(life)
        if ballot is not None:
            self._epoch, *rounds = _HEAD.unpack_from(ballot)
            self._promised, self._accepted = Round(*rounds[:2]), Round(*rounds[2:])
            self._topology = ballot[_HEAD.size :]

    def accepted_after(self, epoch: int) -> bytes:
        """Return the topology that was accepted to follow an epoch; empty: none was."""
        return self._topology if self._epoch == epoch else b""

    def begin_anew(self, life: int, batch: WriteBatch) -> None:
        """What was promised may be forgotten: have no vote until an epoch names this life."""
        self.life = life
        self._epoch = 0
        batch.put(Family.META, VOTER, _LIFE.pack(life))
        batch.delete(Family.META, BALLOT)

    def on_ballot(
        self, ballot: Ballot, topology: Topology, number: int, batch: WriteBatch
    ) -> Ballot | None:
        """Return what to say to PREPARE and ACCEPT, once the batch is durable; None: nothing.

        Args:
            ballot: one of these.
            topology: in force.
            number: this member's.
            batch: of the turn.
        """
        member = topology.by_number(number)
        if member is None or member.voter != self.life or ballot.epoch != topology.epoch:
            return None  # who is behind hears of the topology by every frame
        if self._epoch != topology.epoch:
            self._epoch, self._topology = topology.epoch, b""
            self._promised = self._accepted = NO_ROUND
        if ballot.round < self._promised:
            return Ballot(BallotKind.DECLINED, ballot.epoch, self._promised, self.life)
        self._promised = ballot.round
        kind = BallotKind.PROMISED
        if ballot.kind is BallotKind.ACCEPT:
            kind = BallotKind.ACCEPTED
            self._accepted, self._topology = ballot.round, ballot.topology
        head = _HEAD.pack(self._epoch, *self._promised, *self._accepted)
        batch.put(Family.META, BALLOT, head + self._topology)
        if kind is BallotKind.ACCEPTED:
            return Ballot(kind, ballot.epoch, ballot.round, self.life)
        return Ballot(kind, ballot.epoch, ballot.round, self.life, self._accepted, self._topology)
