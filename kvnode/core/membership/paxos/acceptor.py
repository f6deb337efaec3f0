"""The Paxos acceptor, which stores this member's promise and vote for the next topology epoch.

There is one Paxos instance for each epoch. See Lamport, "Paxos Made Simple" (2001).

Invariants:
- A promise or an acceptance is sent only once it is durable.
- A member that may have lost a promise takes a new store id (data directory identity), and does not
  vote until the topology lists that id.
- A member that has lost only its data takes the next store id. Its promises are intact, so it votes
  under its earlier id until the topology lists the new one.
- A member that was restored from a backup learns only from its peers that its data is outdated. A
  new process therefore gives its peers time to report this before it votes.
"""

from __future__ import annotations

import struct

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.messages.events import Instant
from kvnode.core.ring.ballots import NO_ROUND, Ballot, BallotKind, Round
from kvnode.core.ring.topology import Topology

BALLOT = b"ballot"
"""The key in Family.META under which the acceptor stores its state.

The value is: u64 epoch | promised and accepted rounds | accepted topology.
"""
VOTER = b"voter"
"""The key in Family.META under which the id of this data directory (its store id) is stored, as a
u64. An absent key means id 0. After `Acceptor.renew`, a second u64 follows: the first id since
which all promises were kept.

A member may vote only while the topology lists an id in that range for that member.
"""
_HEAD = struct.Struct("<QQQQQ")
_STORE_ID = struct.Struct("<Q")
_MEETING_US = 2_000_000
"""After startup, a member delays voting until it has connected to all other members, but for at
most this many microseconds.
"""


class Acceptor:
    """The Paxos acceptor state of one member."""

    __slots__ = (
        "_accepted",
        "_epoch",
        "_first_id",
        "_promised",
        "_topology",
        "is_meeting",
        "meets_until",
        "store_id",
    )

    def __init__(self) -> None:
        """Create an acceptor that has never promised or accepted anything."""
        self.store_id = 0
        """The id of this member's data directory (its store id)."""
        self._first_id = 0
        """This acceptor has all promises that were made under the ids from here to `store_id`."""
        self._epoch = 0
        self._promised = self._accepted = NO_ROUND
        self._topology = b""
        self.is_meeting = True
        """True shortly after startup, while the node delays voting so that its peers can report
        whether its data directory is outdated, for example after a restore.
        """
        self.meets_until: Instant | None = None
        """When the delay after startup ends, or None if it has not begun."""

    def on_time(self, now: int) -> None:
        """Update `is_meeting`, which delays voting after startup. The first call starts the
        delay.
        """
        if self.meets_until is None:
            self.meets_until = Instant(now + _MEETING_US)
        self.is_meeting = now < self.meets_until

    def load(self, store_id: bytes | None, ballot: bytes | None) -> None:
        """Load the stored values of the keys `VOTER` (`store_id`) and `BALLOT` (`ballot`) at
        startup.
        """
        if store_id is not None:
            (self.store_id,) = _STORE_ID.unpack_from(store_id)
            (self._first_id,) = _STORE_ID.unpack(store_id[-_STORE_ID.size :])
        if ballot is not None:
            self._epoch, *rounds = _HEAD.unpack_from(ballot)
            self._promised, self._accepted = Round(*rounds[:2]), Round(*rounds[2:])
            self._topology = ballot[_HEAD.size :]

    def accepted_after(self, epoch: int) -> bytes:
        """Return the encoded topology that this acceptor has accepted as the successor of `epoch`,
        or empty bytes if there is none.
        """
        return self._topology if self._epoch == epoch else b""

    def reset(self, store_id: int, batch: WriteBatch) -> None:
        """Adopt a new store id (the identity of the data directory), because Paxos promises may be
        lost.

        The member does not vote until the topology lists the new id for it.
        """
        self.store_id = self._first_id = store_id
        self._epoch = 0
        batch.put(Family.META, VOTER, _STORE_ID.pack(store_id))
        batch.delete(Family.META, BALLOT)

    def renew(self, batch: WriteBatch) -> None:
        """Take the next store id, because the store has lost its data but not these promises."""
        self.store_id += 1
        batch.put(
            Family.META, VOTER, b"".join(map(_STORE_ID.pack, (self.store_id, self._first_id)))
        )

    def voting_id(self, topology: Topology, number: int) -> int:
        """Return the id that the topology lists for member `number` if this acceptor has that id's
        promises, and otherwise `store_id`.
        """
        member = topology.by_number(number)
        if member is not None and self._first_id <= member.voter <= self.store_id:
            return member.voter
        return self.store_id

    def on_ballot(
        self, ballot: Ballot, topology: Topology, number: int, batch: WriteBatch
    ) -> Ballot | None:
        """Handle PREPARE or ACCEPT. Return the reply to send once the batch is durable, if any.

        Args:
            ballot: The request.
            topology: The current topology.
            number: This member's number.
            batch: The write batch of this turn.
        """
        member, voter = topology.by_number(number), self.voting_id(topology, number)
        if member is None or member.voter != voter or ballot.epoch != topology.epoch:
            # Ignore the ballot. If the sender's topology is older, the sender receives the newer
            # one with the next message from this node.
            return None
        if self._epoch != topology.epoch:
            self._epoch, self._topology = topology.epoch, b""
            self._promised = self._accepted = NO_ROUND
        if ballot.round < self._promised:
            return Ballot(BallotKind.DECLINED, ballot.epoch, self._promised, voter)
        self._promised = ballot.round
        kind = BallotKind.PROMISED
        if ballot.kind is BallotKind.ACCEPT:
            kind = BallotKind.ACCEPTED
            self._accepted, self._topology = ballot.round, ballot.topology
        head = _HEAD.pack(self._epoch, *self._promised, *self._accepted)
        batch.put(Family.META, BALLOT, head + self._topology)
        if kind is BallotKind.ACCEPTED:
            return Ballot(kind, ballot.epoch, ballot.round, voter)
        return Ballot(kind, ballot.epoch, ballot.round, voter, self._accepted, self._topology)
