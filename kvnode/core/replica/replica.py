"""The replica role: applies clients' writes, and merges the records that other nodes send.

This module holds the rules that decide a key's new record. kvnode.core.replica.record_store stores
the result, and kvnode.core.replica.fallback handles the keys that this node does not replicate.

Invariants:
- A merge never overwrites: it keeps every version that the other record has not superseded.
- A replica votes for a version (kvnode.core.versions.resolve) only if the version came directly
  from its coordinator, before the write's deadline.
- No version id (dot) is issued twice.
- A reply that reveals a record which is not durable yet is delayed until the write-ahead log is
  synced, so a crash cannot undo anything that another node has seen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, assert_never

from kvnode.core.base.codes import NEW_WRITES
from kvnode.core.base.request_ids import RequestIdAllocator, is_client_request
from kvnode.core.base.spans import Spans, single
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.messages.events import (
    ClientWrite,
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica import fast_path
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.dots import DotIssuer
from kvnode.core.replica.hash_trees import HashTrees, trees_of
from kvnode.core.replica.journal import Journal
from kvnode.core.replica.leaves import metadata_fingerprint
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.paxos_marks import PaxosMarks
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.record_store import RecordLimitExceeded as RecordLimitExceeded
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.replica.record_store import UncheckedRecord as UncheckedRecord
from kvnode.core.replica.record_store import UnreadableRecord as UnreadableRecord
from kvnode.core.replica.sibling_limit import check_share, limit_siblings, log_given_up
from kvnode.core.replica.space import Space
from kvnode.core.replica.tombstones import superseded, without_live_states
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.context import open_watermark
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import (
    Context,
    Dot,
    Record,
    Version,
    Vote,
    clashes,
    cover_superseded,
    covers,
    find,
    join,
    with_vote,
)
from kvnode.core.versions.hlc import LOGICAL_BITS, HybridClock
from kvnode.core.versions.merge import accept, merge_hint, survivor, sync
from kvnode.core.versions.paxos_note import ballot_of, is_proposal
from kvnode.core.versions.payloads import with_payloads
from kvnode.core.versions.record import (
    DamagedRecord,
    Encoded,
    Single,
    decode,
    encode,
    encode_vote,
    metadata_of,
    parse_single,
)
from kvnode.core.versions.record_size import fits, measure
from kvnode.core.versions.resolve import is_open
from kvnode.core.versions.types.header import cleared_by
from kvnode.core.versions.types.table import is_convergent, is_permanent
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import Change, FutureRecord, Site
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch

_new = tuple.__new__  # Builds a named tuple in half the time that its constructor takes.
_NOTHING = Encoded(b"")
# Looked up once, because access to enum members is slow.
_DONE, _WRITE, _REPAIR = Status.DONE, WriteKind.WRITE, WriteKind.REPAIR


class AppliedWrite(NamedTuple):
    """A client's write after its coordinator has stored it."""

    encoded: Encoded
    """The record to send to the other replicas."""
    kind: WriteKind
    index_of_version: int
    change: Change | None
    """The decoded result of the write. None if it took the fast path; the record then contains only
    the new version.
    """
    number: bytes = b""
    """The counter's new value, if the fast path applied an increment."""

    @staticmethod
    def of(change: Change, encoded: Encoded) -> AppliedWrite:
        """Build an `AppliedWrite` from a write's decoded result and the encoding of its new
        record.
        """
        index = change.record.versions.index(change.version)
        return AppliedWrite(encoded, change.kind, index, change)

    def decoded(self, key: StorageKey) -> Change:
        """Return the write's new record and version, decoding `encoded` if necessary."""
        if self.change is not None:
            return self.change
        record = decode(key, self.encoded, is_verified=True)
        return Change(record, record.versions[0], self.kind)


class PreparedWrite(NamedTuple):
    """A client's write whose new record is known, but not stored yet."""

    key: StorageKey
    applied: AppliedWrite
    store: Callable[[], object]
    dot: Dot | None
    """The dot that the write has consumed, if any."""


class Replica(RecordStore):
    """Applies clients' writes to this node's records, and serves other nodes' reads and writes."""

    __slots__ = (
        "_issuer", "_partition_shift", "_vote", "behind_ms", "clock", "has_repair_space",
        "has_reserve", "is_behind", "losses", "narrow", "newest_member", "number",
        "refuses", "round_trips_us", "space", "topology",
    )  # fmt: skip

    def __init__(
        self,
        number: NodeNumber,
        actor: int,
        topology: Topology,
        clock: HybridClock,
        node_clock: NodeClock,
        *,
        trees: HashTrees | None = None,
        proofs: UnprovenPartitions | None = None,
        conflicts: ConflictLog | None = None,
        marks: PaxosMarks | None = None,
    ) -> None:
        """Start with the state that was loaded from disk. The defaults describe an empty store."""
        trees, proofs = (
            trees or trees_of(topology),
            proofs or UnprovenPartitions(number, topology),
        )
        conflicts = conflicts or ConflictLog(bytes_max=0)
        request_ids = RequestIdAllocator(actor)
        self._issuer = DotIssuer(actor)
        super().__init__(
            topology, node_clock, trees, proofs, conflicts, request_ids, Journal(clock), marks
        )
        self.number = number
        self._vote = encode_vote(number)
        self.clock = clock
        self.is_behind = False
        """Whether another node may hold hints for this one (kvnode.core.jobs.rejoin.contact)."""
        self.losses = 0
        """How often this process has found that its store may have lost records."""
        self.behind_ms = 0
        """How far this node's clock is known to be behind the cluster's time. A peer's write is not
        refused for a timestamp that only seems to be in the future.
        """
        self.space = Space(number, lambda: self.topology, self.live_bytes)
        self.round_trips_us: dict[NodeNumber, int] = {}
        """The latest measured round trip to each peer in another region."""
        self.refuses: Status | None = None
        """The status with which writes are refused because the disk is full, or None."""
        self.has_repair_space: Callable[[], bool] = lambda: False
        """Returns whether repairs may use the reserved space, which by default they may not. A
        store in memory allows it, because it must be able to refill from peers that are full.
        """
        self.newest_member: Callable[[StorageKey, Record], int] = lambda _key, _record: 0
        """Searches a typed key's members in the store (kvnode.core.replica.future_members)."""
        self.has_reserve = True
        """Whether the disk's reserved space is still free. On a full disk, only deletes may use
        it.
        """

    @property
    def actor(self) -> int:
        """The id of this process, and its first actor in every partition. A restart changes it."""
        return self._issuer.actor

    @property
    def is_proven(self) -> bool:
        """Whether this node has caught up with all acknowledged writes in all its partitions."""
        return self.proofs.is_whole

    def may_lack_writes(self, key: StorageKey) -> bool:
        """Return whether this node is a current replica of a key's partition, but is unproven.

        A pending replica does not count, because a write also needs a quorum of the current ones.
        """
        partition = self._partition(key)
        is_current = self.number in self.topology.owner_numbers[partition]
        return is_current and not self.proofs.is_proven(partition)

    def is_in_lost_range(self, key: StorageKey) -> bool:
        """Return whether this replica cannot vouch that a key which it lacks is absent."""
        lost = self.proofs.lost
        return bool(lost.reports) and lost.includes(*single(key), keyspace_of(key))

    def last_own(self, partition: Partition) -> Dot:
        """Return the id (dot) of the last write of this process's current actor in a partition.

        The dot's counter is 0 if there was no such write.
        """
        return self._issuer.last(partition)

    def follow(self, topology: Topology) -> None:
        """Apply a new topology, and recompute which keyspaces have fewer replicas than others."""
        super().follow(topology)
        self._retire_actors_if_role_changes(topology)
        self.topology = topology
        most = topology.replicas
        self.narrow = frozenset(each.stored for each in topology.keyspaces if each.copies < most)
        """The keyspaces whose replication factor is below the cluster's highest, by their names in
        storage keys.
        """
        self._partition_shift = 64 - topology.partition_bits

    def _retire_actors_if_role_changes(self, topology: Topology) -> None:
        """Retire the actor of each partition in which this node becomes or stops being a replica
        of some keyspace.

        A replica finds its earlier writes in its records, and a fallback node in its hints. Neither
        finds those that it coordinated in the other role, or in a partition that it has given up.
        """
        if not (written := self._issuer.written()):
            return
        before, own = self.topology, self.number
        copies = {
            (old.copies, new.copies)
            for old in before.keyspaces
            if (new := topology.stored(old.stored)) is not None
        }
        for partition in written:
            if any(
                (own in before.holders(partition, old)) != (own in topology.holders(partition, new))
                for old, new in copies
            ):
                self._issuer.retire(partition)

    def mark_unproven(self, partitions: Iterable[Partition], missing: Spans | None = None) -> None:
        """Mark partitions as possibly lacking acknowledged writes (unproven), and discard their
        node clocks, because records may have been lost.

        Each clock keeps the entry of the current actor, which is retired if one of its writes is
        lost. A peer can report a rollback long after the start, and no other node could fill the
        gap of a write that this node has superseded in the meantime.

        The change is saved with the next write batch. Anti-entropy then lets the partitions catch
        up. For `missing`, see `UnprovenPartitions.mark_unproven`.
        """
        doubted = list(partitions)
        self.losses += bool(doubted)
        owned = frozenset(self.proofs.owned())
        for partition in doubted:
            self.node_clock.drop(partition, keep=self.last_own(partition).actor)
            self.marks.drop_closed(partition)
        self.proofs.mark_unproven((each for each in doubted if each in owned), missing)

    def note_lost(self, key: StorageKey) -> None:
        """Discard the node clock of a damaged record's partition, and retire its actor, because the
        record may have held a write of this node that no other replica has yet.
        """
        super().note_lost(key)
        self._issuer.retire(self._partition(key))

    def is_misrouted(self, key: StorageKey) -> bool:
        """Return whether this node replicates the key's partition only for other keyspaces, which
        have a higher replication factor than the key's.
        """
        name, topology = keyspace_of(key), self.topology
        keyspace = topology.stored(name) if name in self.narrow else None
        if keyspace is None:
            return False
        partition = self._partition(key)
        holders = topology.holders(partition, topology.replicas)
        return self.number in holders and self.number not in topology.holders(
            partition, keyspace.copies
        )

    def note_disk_space(
        self, *, is_full: bool, is_exhausted: bool, reserve_used: float = 0.0
    ) -> None:
        """Record whether the disk is full, and how much of its reserve is used up."""
        self.space.note_disk(is_full=is_full, reserve_used=1.0 if is_exhausted else reserve_used)
        self.has_reserve = not is_exhausted
        self.refuses = Status.REFUSED_FULL if is_full or is_exhausted else None

    def refusal(
        self, *, is_delete: bool, write: ClientWrite | ReplicaWrite | None = None
    ) -> Status | None:
        """Return the status with which to refuse a write because the disk is full, or else None.

        A delete is still accepted while the space reserved for deletes lasts. A `write` of a
        command that has been admitted may use a part of that space.
        """
        if self.refuses is not Status.REFUSED_FULL or not self.has_reserve:
            return self.refuses
        passes = is_delete or (write is not None and self._lets_finish(write))
        return None if passes else self.refuses

    def _lets_finish(self, write: ClientWrite | ReplicaWrite) -> bool:
        is_admitted = (write if isinstance(write, ReplicaWrite) else write.moment).is_admitted
        keyspace = self.topology.stored(keyspace_of(write.key))
        return is_admitted and self.space.lets_finish(keyspace, self._partition(write.key))

    def repair_refusal(
        self, *, is_delete: bool, write: ReplicaWrite | None = None
    ) -> Status | None:
        """Return the same as `refusal`, for a record that another replica has already stored."""
        if self.refuses is None or self.has_repair_space():
            return None
        return self.refusal(is_delete=is_delete, write=write)

    # ---- as the coordinator --------------------------------------------------------------

    def coordinate(self, write: ClientWrite, now: Instant) -> AppliedWrite | None:
        """Apply a client's write to this node's record, and store the result.

        Returns:
            The applied write, or None if the other replicas must be read first.

        Raises:
            InvalidWrite, RecordLimitExceeded, UnreadableRecord: The write was not applied.
        """
        if (single := self._change_single(write, now)) is not None:
            return self._store_single(write.key, *single)
        found = self._change(write, now)
        return None if found is None else self._store_change(write, *found, now)

    def prepare(self, write: ClientWrite, now: Instant) -> PreparedWrite | None:
        """Do as `coordinate`, but store only the versions that the write's read has found.

        The caller must pass the result to `store_prepared` or `withdraw` before anything else uses
        the key, and before any write that is not prepared gets a dot.
        """
        key = write.key
        store: Callable[[], object]
        if (single := self._change_single(write, now)) is not None:
            applied, dot, _ = single
            store = partial(self._store_single, key, *single)
        elif (found := self._change(write, now)) is not None:
            change, store = found[0], partial(self._store_change, write, *found, now)
            if change.kind is _WRITE:
                change = self._with_own_vote(write, change, now)
            if not fits(change.record):
                raise RecordLimitExceeded(measure(change.record))
            applied, dot = AppliedWrite.of(change, encode(key, change.record)), change.version.dot
        else:
            return None
        is_new = dot == self._issuer.next(partition := self._partition(key))
        self._issuer.spend(partition, dot)
        return PreparedWrite(key, applied, store, dot if is_new else None)

    def store_prepared(self, prepared: PreparedWrite) -> bool:
        """Store a prepared write, which other nodes may have by now. Return whether that worked."""
        try:
            prepared.store()
        except (RecordLimitExceeded, UnreadableRecord):
            self._issuer.retire(self._partition(prepared.key))
            return False
        return True

    def withdraw(self, prepared: Sequence[PreparedWrite]) -> None:
        """Drop the latest prepared writes, which no other node may have."""
        for each in reversed(prepared):
            if each.dot is not None:
                self._issuer.give_back(self._partition(each.key), each.dot)

    def _change(self, write: ClientWrite, now: Instant) -> tuple[Change, Record] | None:
        """Return a write's change and the record that it changes, or None if it must read first."""
        key, operation, now_ms = write.key, write.operation, write.moment.at_ms or self.wall_ms
        # A full disk accepts a delete, but not the counter that the delete may turn out to have
        # missed. Repeating the delete would therefore never reset the counter.
        may_miss_counter = self.refuses is not None and operation.frees_space
        mine = self.peek(key)
        if (change := operation.earlier_attempt(write, mine)) is None:
            is_doubtful = type(operation) is Increment and self._may_be_superseded(key, mine)
            if write.remote is None:
                if is_doubtful or may_miss_counter or operation.should_read(write, mine, now_ms):
                    return None
            elif is_doubtful and not write.remote.is_complete:
                raise UncheckedRecord
            elif (is_doubtful or operation.requires_read) and write.remote.record != mine:
                self._repair_own(write, write.remote.record, now)
                mine = self.peek(key)
            if type(operation) in (Put, Delete, Touch):
                self._require_older_members(write, mine)
            if (change := operation.apply(write, mine, self.site(key, at_ms=now_ms))) is None:
                return None
        return change, mine

    def _store_change(
        self, write: ClientWrite, change: Change, mine: Record, now: Instant
    ) -> AppliedWrite:
        key = write.key
        if change.kind is _WRITE:
            return self._store_own(key, self._with_own_vote(write, change, now), mine)
        if change.record is not mine:
            self._repair_own(write, change.record, now)
            # The fast path of a repair does not expect a dot of this node.
            self._issuer.spend(self._partition(key), change.version.dot)
        else:
            self.journal_unchanged(key, mine)
        return AppliedWrite.of(change, Encoded(self.held(key) or b""))

    def _require_older_members(self, write: ClientWrite, record: Record) -> None:
        """Raise FutureRecord if a member would survive a write because the clocks stepped back."""
        latest = cleared_by(max(write.timestamp, self.clock.read(self.wall_ms)))
        if self.clock.abandoned <= latest:
            return
        if (newest := self.newest_member(write.key, record)) > latest:
            raise FutureRecord(newest, self.wall_ms)

    def _may_be_superseded(self, key: StorageKey, record: Record) -> bool:
        """Return whether a record has an ordinary version that the other replicas may have deleted
        and purged. An increment would make such a version the counter's base permanently.
        """
        is_proven = self.proofs.is_proven(self._partition(key))
        return not is_proven and not all(map(is_convergent, record.versions))

    def site(self, key: StorageKey, *, holds_all: bool = True, at_ms: int = 0) -> Site:
        """Return the inputs that a write operation needs from this node: the id (dot) for the key's
        next version, the current time and the clock skew limit.
        """
        future = self.clock.latest_ms(self.wall_ms) << LOGICAL_BITS
        return Site(
            self._issuer.next(self._partition(key)), at_ms or self.wall_ms, future, holds_all
        )

    def note_hint(self, key: StorageKey, version: Version) -> None:
        """Consume a hinted version's id (dot), and advance the hybrid clock to its timestamp.

        The version is not added to the node clock, because this node stores it only as a hint.
        """
        self._issuer.spend(self._partition(key), version.dot)
        self.clock.observe(version.timestamp, self.wall_ms)

    def _with_own_vote(self, write: ClientWrite, change: Change, now: Instant) -> Change:
        """Check the siblings of a write that this node coordinates, and vote for the write if its
        deadline has not passed. Reads use the votes to choose among siblings.
        """
        record, version = change.record, change.version
        check_share(record, version, write.keyspace)
        if now < write.deadline_us:
            record = with_vote(record, Vote(self.number, version.dot))
        return Change(record, version)

    def _store_own(self, key: StorageKey, change: Change, mine: Record) -> AppliedWrite:
        """Store a write that this node coordinates, in place of the record `mine`."""
        record, version = change.record, change.version
        kept = limit_siblings(self, key, record, version)
        encoded = self.store(key, kept, was_open=is_open(mine))
        if kept is not record:
            # Send the record with the siblings that exceeded the limit, so that the other replicas
            # copy those siblings to their conflict logs too.
            encoded = encode(key, record)
        self._note_version(key, version)
        return AppliedWrite.of(change, encoded)

    def store_proposal(self, key: StorageKey, before: Record, proposal: Record) -> Encoded:
        """Replace the local record, `before`, with this node's proposal of a conditional write."""
        encoded = self.store(key, proposal, was_open=is_open(before))
        for version in proposal.versions:
            self._note_version(key, version)
        return encoded

    def _repair_own(self, write: ClientWrite, state: Record, now: Instant) -> None:
        """Merge `state` into this node's record, exactly as if a peer had sent `state` as a
        repair.
        """
        if not fits(state):
            raise RecordLimitExceeded(measure(state))
        data = encode(write.key, state)
        repair = ReplicaWrite(
            0, write.key, data, write.deadline_us, WriteKind.REPAIR, 0, 0, write.moment.is_admitted
        )
        if self.on_write(repair, now).status is not _DONE:
            raise UnreadableRecord

    # ---- as another replica --------------------------------------------------------------

    def on_write(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        """Merge a record that another node sent into the local record.

        The caller must delay the reply while a crash could still lose the record (`is_dirty`).
        """
        if now > request.deadline_us:
            return ReplicaWriteReply(request.id, Status.REFUSED_LATE, _NOTHING)
        if self.accept_single(request):
            return ReplicaWriteReply(request.id, _DONE, _NOTHING)
        try:
            return self._merge(request)
        except UnreadableRecord:
            return ReplicaWriteReply(request.id, Status.ABSTAINED, _NOTHING)
        except (DamagedRecord, RecordLimitExceeded) as exc:
            self.alarms.append(f"refused a record from another node: {exc}")
            return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)

    def on_read(self, request: ReplicaRead, now: Instant) -> ReplicaReadReply:
        """Return this node's record of a key, or the status ABSTAINED if the record is
        unreadable.
        """
        if now > request.deadline_us:
            return ReplicaReadReply(request.id, Status.REFUSED_LATE, _NOTHING, False)
        try:
            data = self.metadata(request.key) if request.metadata_only else self.held(request.key)
        except UncheckedRecord:
            # An abstention would be reported as damage, but this record is readable again soon.
            return ReplicaReadReply(request.id, Status.REFUSED_LOAD, _NOTHING, False)
        except UnreadableRecord:
            return ReplicaReadReply(request.id, Status.ABSTAINED, _NOTHING, False)
        passed = bool(request.watermark) and self.node_clock.has_passed(
            self._partition(request.key), open_watermark(request.watermark)
        )
        is_proven = self.proofs.is_proven(self._partition(request.key))
        status = _DONE if is_proven else Status.UNPROVEN
        record = Encoded(data or b"")
        is_lost = not data and is_proven and self.is_in_lost_range(request.key)
        return ReplicaReadReply(request.id, status, record, passed, b"", self.is_behind, is_lost)

    def _merge(self, request: ReplicaWrite) -> ReplicaWriteReply:
        key = request.key
        theirs = decode(key, request.record)
        if (refusal := self.refusal_of(request, theirs)) is not None:
            return ReplicaWriteReply(request.id, refusal, _NOTHING)
        mine = held = self.peek(key)
        if request.kind is WriteKind.HANDOFF and self._has_seen_states(key, theirs):
            self._note_single_dots(key, theirs.context)
            return ReplicaWriteReply(request.id, _DONE, _NOTHING)
        if clashing := clashes(held, theirs):
            self.alarms.append(
                "this node and another replica disagree on the contents of a write: "
                f"version {clashing[0]} has two different payloads"
            )
            if request.kind is not WriteKind.OVERRULE:
                self.disputed[key] = None
                return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)
            mine = with_payloads(held, {each.dot: each for each in theirs.versions})
        mine = self._covering_superseded(request, mine, theirs)
        merged = drop_duplicates(self._merged(request, mine, theirs), mine, theirs)
        log_given_up(self, key, held, theirs, merged)
        kept = merged
        if request.kind is WriteKind.WRITE:
            kept = limit_siblings(self, key, merged, theirs.versions[request.version])
        if kept == held and held.versions:
            encoded = encode(key, kept)
            if is_client_request(request.id):
                self.journal_unchanged(key, kept)
        else:
            encoded = self.store(key, kept, was_open=is_open(held))
        # Add the versions to the node clock only after storing succeeded. A version that the clock
        # lists but the record lacks counts as superseded, which would be wrong for a refused one.
        # If the merge removed the whole record, add its old versions too, because the node clock
        # may have been discarded since they were stored.
        gone = held.versions if not merged.versions else ()
        for version in (*theirs.versions, *gone):
            self._note_version(key, version)
        self._note_single_dots(key, merged.context)
        self._note_single_dots(key, theirs.context)
        if (returned := cover_superseded(merged, theirs)) is not kept:
            encoded = encode(key, returned)
        # A node that hands a record off deletes its copy, so it does not need the merged record
        # back.
        is_same = request.kind is WriteKind.HANDOFF or metadata_of(encoded) == metadata_of(
            request.record
        )
        return ReplicaWriteReply(request.id, Status.DONE, _NOTHING if is_same else encoded)

    def _has_seen_states(self, key: StorageKey, hint: Record) -> bool:
        """Return whether a hint holds a CRDT's state, and this node has seen all of its versions.

        Damage to a fallback node's store can uncover a hint that was delivered long ago. Merging it
        again would change nothing, or else bring back a state that has been deleted and purged.
        """
        partition = self._partition(key)
        return any(map(is_convergent, hint.versions)) and all(
            self.node_clock.has_seen(partition, version.dot) for version in hint.versions
        )

    def _note_single_dots(self, key: StorageKey, context: Context) -> None:
        """Add to the node clock the writes that a context lists individually, outside its vector.

        Those writes may have been superseded before reaching this node, for example on the fallback
        node that coordinated them. They would then never arrive, and would leave permanent gaps in
        the node clock.
        """
        for dot in sorted(context.dots):
            self.node_clock.add(self._partition(key), dot)

    def refusal_of(self, request: ReplicaWrite, theirs: Record) -> Status | None:
        """Return the status with which to refuse another node's write, or None to accept the write.

        A write is refused if the disk is full, or if its timestamp is too far in the future.

        Raises:
            DamagedRecord: The request's version index is out of range for the record that was sent.
        """
        if request.kind is not WriteKind.WRITE:
            # A record without live versions frees space, as a delete does.
            is_delete = all(each.is_tombstone for each in theirs.versions)
            return self.repair_refusal(is_delete=is_delete, write=request)
        if request.version >= len(theirs.versions):
            raise DamagedRecord(
                "a replicated write is malformed: it refers to a version that is not in its record"
            )
        written = theirs.versions[request.version]
        if self.clock.is_too_far(written.timestamp, self.wall_ms + self.behind_ms):
            return Status.REFUSED_SKEW
        return self.refusal(is_delete=written.is_tombstone, write=request)

    def _merged(self, request: ReplicaWrite, mine: Record, theirs: Record) -> Record:
        match request.kind:
            case WriteKind.WRITE:
                written = theirs.versions[request.version]
                merged = accept(mine, theirs, written.dot)
                alive = survivor(merged, written) or written
                return with_vote(merged, Vote(self.number, alive.dot))
            case WriteKind.REPAIR | WriteKind.OVERRULE | WriteKind.PROPOSAL:
                return sync(mine, theirs)
            case WriteKind.HANDOFF:
                return merge_hint(mine, theirs)
        assert_never(request.kind)

    def _covering_superseded(self, request: ReplicaWrite, mine: Record, theirs: Record) -> Record:
        """Return the local record, with its context extended to cover those of the sender's
        versions that this node knows to be superseded.

        A version is superseded if the node clock lists it but the local record no longer holds it.
        A version is also superseded if it is older than a purged tombstone of the key, unless the
        request is a client's new write. So is the proposal of a conditional write that has failed.
        """
        partition = self._partition(request.key)
        unknown = [
            version
            for version in theirs.versions
            if not covers(mine.context, version.dot) and find(mine, version.dot) is None
        ]
        gone = [version for version in unknown if self.node_clock.has_seen(partition, version.dot)]
        if not mine.versions:
            gone += [one for one in unknown if one not in gone and self._has_failed(partition, one)]
        if len(gone) < len(unknown) and request.kind not in NEW_WRITES:
            past_ms = self.clock.past_ms(self.wall_ms)
            gone = superseded(mine.versions, unknown, gone, self.reaped(request.key), past_ms)
        elif gone and self._would_forget(request, mine, theirs):
            past_ms = self.clock.past_ms(self.wall_ms)
            gone = [version for version in gone if not version.is_absence(past_ms)]
        if gone and not mine.versions:
            gone = without_live_states(
                gone, theirs.versions, lambda one: self.node_clock.has_seen(partition, one.dot)
            )
        if not gone:
            return mine
        dots = frozenset(version.dot for version in gone)
        return mine._replace(context=join(mine.context, Context({}, dots)))

    def _has_failed(self, partition: Partition, version: Version) -> bool:
        """Return whether a version of a key that this node does not hold is a conditional write's
        proposal that can no longer be chosen, or that was superseded and purged.
        """
        if not version.extension or not is_proposal(version.extension):
            return False
        return ballot_of(version) < self.marks.of(partition).closed

    def _would_forget(self, request: ReplicaWrite, mine: Record, theirs: Record) -> bool:
        """Return whether a repair would leave no local version, although the sender's context
        covers writes that this node's clock has not seen.

        The sender keeps its tombstone because of those writes. This node must then store the
        tombstone again, and purges it later like any other.
        """
        if request.kind is not WriteKind.REPAIR:
            return False
        for version in mine.versions:
            if not covers(theirs.context, version.dot) or find(theirs, version.dot) is not None:
                return False
        partition, vector = self._partition(request.key), theirs.context.vector
        return bool(self.node_clock.lacks(partition, Context(vector)))

    def _note_version(self, key: StorageKey, version: Version) -> None:
        """Add a stored version to the node clock, and advance the hybrid clock to its timestamp."""
        partition = self._partition(key)
        self.node_clock.add(partition, version.dot)
        self._issuer.spend(partition, version.dot)
        self.clock.observe(version.timestamp, self.wall_ms)

    def _partition(self, key: StorageKey) -> Partition:
        # Calling Partition() would double the cost of this method.
        return int.from_bytes(key[:8]) >> self._partition_shift  # type: ignore[return-value]

    # ---- single-version records (kvnode.core.replica.fast_path) --------------------------

    def _may_take_fast_path(self, key: StorageKey) -> bool:
        """Return whether a write to a key may take the fast path.

        The record must be fetched and readable, the disk not full, and the keyspace not dropped.
        """
        if self.refuses is not None or key not in self._records or key in self._unreadable:
            return False
        if self.unchecked and self._is_unchecked(key):
            return False
        return not (self._dropped and self.is_dropped(key))

    def _change_single(
        self, write: ClientWrite, now: Instant
    ) -> tuple[AppliedWrite, Dot, Single | None] | None:
        """Return a client's write with its dot and the old record, if it can take the fast path."""
        key, operation, now_ms = write.key, write.operation, write.moment.at_ms or self.wall_ms
        if now >= write.deadline_us or not self._may_take_fast_path(key):
            return None
        mine, partition = None, self._partition(key)
        if (data := self._records[key]) and (mine := parse_single(key, data)) is None:
            return None
        if operation.casts_vote:
            kind, votes = _WRITE, self._vote if write.remote is None else None
        else:
            kind, votes = _REPAIR, self._votes_after_read(write, mine)
        if votes is None:
            return None
        dot = self._issuer.next(partition)
        if (result := fast_path.apply_at_coordinator(write, mine, dot, votes, now_ms)) is None:
            return None
        version, encoded = result
        return _new(AppliedWrite, (encoded, kind, 0, None, operation.number_in(version))), dot, mine

    def _store_single(
        self, key: StorageKey, applied: AppliedWrite, dot: Dot, mine: Single | None
    ) -> AppliedWrite:
        new, partition = parse_single(key, applied.encoded, True), self._partition(key)
        assert new is not None
        self.node_clock.add(partition, dot)
        self._issuer.spend(partition, dot)
        self._commit_single(key, mine, new, applied.encoded)
        return applied

    def _votes_after_read(self, write: ClientWrite, mine: Single | None) -> bytes | None:
        """Return the votes that a touch keeps, if its read has found no new version."""
        if mine is None or write.remote is None or self.reaped(write.key) is not None:
            return None
        read, partition = write.remote.record, self._partition(write.key)
        votes = fast_path.votes_after_read(mine, read)
        is_known = votes is not None and self.node_clock.has_seen(partition, read.versions[0].dot)
        return votes if is_known else None

    def accept_single(self, request: ReplicaWrite, kind: WriteKind = _WRITE) -> bool:
        """Store a peer's write on the fast path, if the write supersedes the whole local record.

        The result equals that of `_merge`. For any other write, nothing is changed and the result
        is False. `kind` is WRITE, or PROPOSAL if the caller checks and promises the ballot. A
        repair qualifies too if it renews the stored version, as a touch does.
        """
        key, mine = request.key, None
        # The trace of a purged tombstone can supersede the version of a repair.
        if request.kind != kind and (request.kind != _REPAIR or self.reaped(key) is not None):
            return False
        if request.version or not self._may_take_fast_path(key):
            return False
        if (data := self._records[key]) and (mine := parse_single(key, data)) is None:
            return False
        if (theirs := parse_single(key, request.record)) is None:
            return False
        if request.kind != kind:
            new = fast_path.apply_repair(key, mine, theirs)
        else:  # A proposal gets no vote.
            new = fast_path.apply_at_replica(key, mine, theirs, b"" if kind else self._vote)
        if new is None or self.clock.is_too_far(theirs.timestamp, self.wall_ms):
            return False
        if not self.node_clock.add_new(self._partition(key), _new(Dot, theirs[:2])):
            return False
        self._commit_single(key, mine, theirs, new)
        return True

    def _commit_single(
        self, key: StorageKey, old: Single | None, new: Single, encoded: Encoded
    ) -> None:
        """Store `encoded`, which equals `new` apart from its votes."""
        before, is_lasting = 0, is_permanent(new)
        if old is not None:
            before = metadata_fingerprint(key, old.metadata)
            is_lasting = is_lasting and is_permanent(old)
        after = metadata_fingerprint(key, new.metadata)
        self.commit(key, encoded, fingerprints=(before, after), is_permanent=is_lasting)
        self.clock.observe(new.timestamp, self.wall_ms)
