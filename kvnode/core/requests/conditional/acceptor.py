"""The Paxos acceptor for conditional writes, which answers PREPARE and ACCEPT.

PREPARE is a replica read with a ballot, and ACCEPT is a replica write whose new version carries
its ballot. The promise covers the key's whole partition (kvnode.core.replica.paxos_marks).

Invariants:
- A promise, an acceptance and a returned record are durable before the reply leaves, whatever the
  keyspace's `durability` says.
- Only ballots of this node's current topology epoch are granted.
- Plain reads and writes never consult the promise.
"""

from __future__ import annotations

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages.events import (
    Instant,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.conditional.eligibility import Eligibility
from kvnode.core.versions.paxos_note import Ballot, ballot_in, ballot_of, is_proposal, split_ballot
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, only_extension, verify
from kvnode.core.versions.types.table import is_convergent

_NOTHING = Encoded(b"")


class KeyAcceptor:
    """Answers the Paxos requests of proposers, including this node's own."""

    __slots__ = ("_replica", "eligibility")

    def __init__(self, replica: Replica, eligibility: Eligibility) -> None:
        self._replica = replica
        self.eligibility = eligibility

    def on_prepare(self, request: ReplicaRead, now: Instant) -> ReplicaReadReply:
        """Promise a ballot, and return the key's record with the partition's acceptor state.

        The caller must delay the reply until the log is synced if `is_unsynced` is true.
        """
        replica, ballot = self._replica, Ballot(request.ballot)
        partition = replica.trees.partition_of(request.key)
        if not self.eligibility.can_prepare(partition, request.key):
            return ReplicaReadReply(request.id, Status.UNPROVEN, _NOTHING, False)
        if not self._may_grant(partition, ballot):
            marks = replica.marks.of(partition).encode()
            return ReplicaReadReply(request.id, Status.REFUSED_BALLOT, _NOTHING, False, marks)
        if not replica.has_reserve:
            return ReplicaReadReply(request.id, Status.REFUSED_FULL, _NOTHING, False)
        replica.marks.raise_promise(partition, ballot, replica.turn)
        _, status, record, covers, *_ = replica.on_read(request, now)
        marks = replica.marks.of(partition).encode()
        return ReplicaReadReply(request.id, status, record, covers, marks)

    def is_unsynced(self, key: StorageKey) -> bool:
        """Return whether a crash could still undo the key's record or its partition's promise."""
        replica = self._replica
        promised_in = replica.marks.promised_in.get(replica.trees.partition_of(key), 0)
        return promised_in > replica.synced_turn or replica.may_be_unsynced(key)

    def on_accept(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        """Store a proposal, unless a higher ballot was promised.

        The caller must delay a reply with the status DONE until the log is synced.
        """
        replica = self._replica
        try:
            ballot = self._ballot_in(request)
        except (DamagedRecord, ValueError):
            replica.alarms.append("refused a malformed conditional write from another node")
            return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)
        if not self.eligibility.can_accept():
            return ReplicaWriteReply(request.id, Status.UNPROVEN, _NOTHING)
        partition = replica.trees.partition_of(request.key)
        if not self._may_grant(partition, ballot):
            return ReplicaWriteReply(request.id, Status.REFUSED_BALLOT, _NOTHING)
        is_stored = now <= request.deadline_us and replica.accept_single(
            request, WriteKind.PROPOSAL
        )
        status = Status.DONE if is_stored else replica.on_write(request, now).status
        if status is Status.DONE:
            replica.marks.raise_promise(partition, ballot, replica.turn)
        return ReplicaWriteReply(request.id, status, _NOTHING)

    def _ballot_in(self, request: ReplicaWrite) -> Ballot:
        """Return the ballot of an ACCEPT. Only one that carries a remnant must be decoded."""
        verify(request.key, request.record)
        if (extension := only_extension(request.record)) and is_proposal(extension):
            return ballot_in(extension)
        versions = decode(request.key, request.record).versions
        (proposal,) = (one for one in versions if not is_convergent(one))
        return ballot_of(proposal)

    def _may_grant(self, partition: Partition, ballot: Ballot) -> bool:
        replica = self._replica
        is_known_epoch = split_ballot(ballot)[0] <= replica.topology.epoch
        return is_known_epoch and ballot >= replica.marks.of(partition).promise
