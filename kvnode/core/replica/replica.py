"""The owner's part: what this node holds, through one turn.

It decides what becomes of what is held (kvnode.core.replica.changes) when clients and other nodes
write. What is written but not yet synced is *dirty*: a reply that shows it waits for the log, so
nothing is shown that a crash could take back.

Laws: a record that cannot be read is never taken for an absent one; a merge never overwrites; a
vote is cast only for a version that came straight from its coordinator, in time; floors and records
change in one batch; no dot is issued twice (an actor is one life, its counters rise). Tests:
tests/unit/core/replica/test_replica.py; as whole clusters: tests/sim/. Left out: hints
(kvnode.core.handoff.fallback), what is compared with others (kvnode.core.background).
"""

from __future__ import annotations

from functools import partial
from typing import assert_never

from kvnode.core.features import PeerLevels
from kvnode.core.keys import Partition, StorageKey, keyspace_of
from kvnode.core.messages import (
    ClientPut,
    Instant,
    NodeNumber,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.changes import RecordLimitExceeded as RecordLimitExceeded
from kvnode.core.replica.conflict_log import ConflictLog
from kvnode.core.replica.dots import DotIssuer
from kvnode.core.replica.fast_path.apply import FastPath
from kvnode.core.replica.fetched import UnreadableRecord as UnreadableRecord
from kvnode.core.replica.hash_trees import HashTrees, trees_of
from kvnode.core.replica.local_write import LocalWrite, named_by, touch
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.proofs import UnprovenPartitions
from kvnode.core.replica.sibling_limit import log_given_up, make_room
from kvnode.core.replica.tombstones import superseded
from kvnode.core.request_ids import RequestIdAllocator
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.context import open_watermark
from kvnode.core.versions.counter_update import count_on, counts, require_heard
from kvnode.core.versions.duplicates import (
    drop_duplicates,
    encode_replaced,
    has_replaced,
    identity_of,
    latest_of,
)
from kvnode.core.versions.dvvset import (
    NOTHING_SEEN,
    Context,
    Dot,
    Record,
    Version,
    Vote,
    clashes,
    cover_superseded,
    covers,
    find,
    find_write,
    join,
    with_vote,
)
from kvnode.core.versions.hlc import HybridClock, Timestamp
from kvnode.core.versions.merge import accept, merge_hint, put, replaced_at_put, survivor, sync
from kvnode.core.versions.payloads import with_payloads
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, encode, metadata_of
from kvnode.core.versions.resolve import is_open

_NOTHING = Encoded(b"")


class Replica(FastPath):
    """The local records, floors and counters of one node in one life."""

    __slots__ = (
        "early",
        "has_reserve",
        "narrow",
        "peer_levels",
        "topology",
    )

    def __init__(
        self,
        number: NodeNumber,
        actor: int,
        topology: Topology,
        clock: HybridClock,
        floors: NodeClock,
        *,
        trees: HashTrees | None = None,
        proving: UnprovenPartitions | None = None,
        conflicts: ConflictLog | None = None,
        peer_levels: PeerLevels | None = None,
    ) -> None:
        """Begin a life with what earlier ones saved; none: a store that never held anything."""
        trees, proving = (
            trees or trees_of(topology),
            proving or UnprovenPartitions(number, topology),
        )
        conflicts = conflicts or ConflictLog(bytes_max=0)
        super().__init__(topology, floors, trees, proving, conflicts, RequestIdAllocator(actor))
        self.number = number
        self.clock = clock
        self.peer_levels = peer_levels or PeerLevels(number)
        self._issuer = DotIssuer(actor)
        self.refuses = None
        self.has_reserve = True
        """Whether there is room for deletes where there is none for puts."""
        self.early = 0
        """Writes that were taken though others hold their keys, by the topology that was in force:
        who sent them went by a later one (kvnode.core.turns.misrouted_writes)."""

    @property
    def actor(self) -> int:
        """This life as an issuer of writes."""
        return self._issuer.actor

    @property
    def is_proven(self) -> bool:
        """Whether no partition is in doubt."""
        return self.proving.is_whole

    def last_own(self, partition: Partition) -> Dot:
        """Return the last dot that this life has spent in a partition; counter 0: none."""
        return self._issuer.last(partition)

    def follow(self, topology: Topology) -> None:
        """Decide under this topology from here on."""
        super().follow(topology)
        self.topology = topology
        most = topology.replicas
        self.narrow = frozenset(each.stored for each in topology.keyspaces if each.copies < most)
        """What records of keyspaces are stored under that have fewer copies than others."""
        self._partition_bits = topology.partition_bits

    def is_stray(self, key: StorageKey) -> bool:
        """Say whether others hold all copies of a key in whose partition this node has a part.
        Costs next to nothing where all keyspaces have as many copies."""
        name, topology = keyspace_of(key), self.topology
        keyspace = topology.stored(name) if name in self.narrow else None
        if keyspace is None:
            return False
        partition = self._partition(key)
        holders = topology.holders(partition, topology.replicas)
        return self.number in holders and self.number not in topology.holders(
            partition, keyspace.copies
        )

    def note_room(self, *, is_full: bool, is_exhausted: bool) -> None:
        """Refuse from here on what finds no room on the disk; `is_exhausted`: nothing does."""
        self.has_reserve = not is_exhausted
        self.refuses = Status.REFUSED_FULL if is_full or is_exhausted else None

    def refusal(self, *, is_delete: bool) -> Status | None:
        """Return why a write is refused at present. Deletes pass a full disk: they help."""
        passes = is_delete and self.has_reserve and self.refuses is Status.REFUSED_FULL
        return None if passes else self.refuses

    def coordinate(self, request: ClientPut, now: Instant) -> LocalWrite:
        """Apply a client's write here, under a new dot, or find that of an earlier attempt. Raises:
        Unreadable, RecordLimitExceeded, Unheard, NotCountable: nothing was changed."""
        if not (request.is_increment or request.is_touch):
            kept = self.renew(request, now)
            if kept is not None:
                record = decode(request.key, kept.record, is_verified=True)
                return LocalWrite(record.versions[0], record, kept.record, 0)
        return self._coordinate_among(request, now)

    def _coordinate_among(self, request: ClientPut, now: Instant) -> LocalWrite:
        """The general case: siblings, an earlier attempt of the same write, a newer version."""
        if request.is_touch:
            return touch(self, request, now)
        mine = self._load(request.key)
        earlier = find_write(mine, request.write_id)
        if earlier is None and has_replaced(mine, named_by(request)):
            # A late attempt: the write was here, and was superseded. It is done.
            encoded = self._store(request.key, mine, was_open=is_open(mine))
            latest = latest_of(mine, named_by(request))
            return LocalWrite(mine.versions[0], mine, encoded, 0, is_replaced=True, latest=latest)
        if earlier is None:
            require_heard(mine, request, self._wall_ms)
            record, version = self.put_over(mine, request)
        else:
            version, record = earlier, mine
        return self._finish_write(request, now, record, version, was_open=is_open(mine))

    def _finish_write(
        self, request: ClientPut, now: Instant, record: Record, version: Version, *, was_open: bool
    ) -> LocalWrite:
        if now < request.deadline_us:
            record = with_vote(record, Vote(self.number, version.dot))
        kept = make_room(self, request.key, record, version)
        encoded = self._store(request.key, kept, was_open=was_open)
        if kept is not record:
            encoded = encode(request.key, record)  # the others are to log what has to go, too
        self.clock.observe(version.timestamp, self._wall_ms)
        self._count(request.key, version.dot)
        return LocalWrite(version, record, encoded, record.versions.index(version))

    def on_write(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        """Merge a state that another node sent; the reply waits for the log."""
        if now > request.deadline_us:
            return ReplicaWriteReply(request.id, Status.REFUSED_LATE, _NOTHING)
        try:
            if self.take(request):
                return ReplicaWriteReply(request.id, Status.DONE, _NOTHING)
            return self._merge(request)
        except UnreadableRecord:
            return ReplicaWriteReply(request.id, Status.ABSTAINED, _NOTHING)
        except (DamagedRecord, RecordLimitExceeded) as exc:
            self.alarms.append(f"refused a record from another node: {exc}")
            return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)

    def on_read(self, request: ReplicaRead, now: Instant) -> ReplicaReadReply:
        """Say what is held; damage is an abstention."""
        if now > request.deadline_us:
            return ReplicaReadReply(request.id, Status.REFUSED_LATE, _NOTHING, False)
        try:
            data = self._read(request.key)
        except UnreadableRecord:
            return ReplicaReadReply(request.id, Status.ABSTAINED, _NOTHING, False)
        passed = bool(request.watermark) and self.floors.has_passed(
            self._partition(request.key), open_watermark(request.watermark)
        )
        is_proven = self.proving.is_proven(self._partition(request.key))
        status = Status.DONE if is_proven else Status.UNPROVEN
        if data and request.core_will_do:
            data = metadata_of(data)
        return ReplicaReadReply(request.id, status, Encoded(data or b""), passed)

    def _merge(self, request: ReplicaWrite) -> ReplicaWriteReply:
        key = request.key
        theirs = self.decoded(key, request.record)
        if (refusal := self.refusal_of(request, theirs)) is not None:
            return ReplicaWriteReply(request.id, refusal, _NOTHING)
        mine = held = self._load(key)
        if clashing := clashes(held, theirs):
            self.alarms.append(f"{clashing[0]} has two different payloads")
            if request.kind is not WriteKind.OVERRULE:
                self.disputed[key] = None
                return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)
            mine = with_payloads(held, {each.dot: each for each in theirs.versions})
        mine = self._filled(request, mine, theirs)
        merged = drop_duplicates(self._merged(request, mine, theirs), mine, theirs)
        log_given_up(self, key, held, theirs, merged)
        kept = merged
        if request.kind is WriteKind.WRITE:
            kept = make_room(self, key, merged, theirs.versions[request.version])
        if kept == held and held.versions:
            encoded = encode(key, kept)
        else:
            encoded = self._store(key, kept, was_open=is_open(held))
        # Only now: a dot that was refused has not been here, and must not pass for superseded. One
        # that goes with its record must, though its floor may have been dropped in a doubt.
        gone = held.versions if not merged.versions else ()
        for version in (*theirs.versions, *gone):
            self._count(key, version.dot)
            self.clock.observe(version.timestamp, self._wall_ms)
        self._pass_single_dots(key, merged.context)
        self._pass_single_dots(key, theirs.context)
        if (told := cover_superseded(merged, theirs)) is not kept:
            encoded = encode(key, told)
        # Who hands over forgets what it had: it has no use for ours.
        is_same = request.kind is WriteKind.HANDOFF or metadata_of(encoded) == metadata_of(
            request.record
        )
        return ReplicaWriteReply(request.id, Status.DONE, _NOTHING if is_same else encoded)

    def _pass_single_dots(self, key: StorageKey, context: Context) -> None:
        """Single dots of a context name writes of this key that were superseded before they came:
        by a stand-in that had issued them, or where all floors that knew them were dropped. Nothing
        else would ever raise a floor past them."""
        for dot in sorted(context.dots):
            self.floors.add(self._partition(key), dot)

    def refusal_of(self, request: ReplicaWrite, theirs: Record) -> Status | None:
        """Return why a node's write is refused at present, if it is. Raises: DamagedRecord."""
        if request.kind is not WriteKind.WRITE:
            # Nothing but tombstones, or nothing at all: it frees what it finds, as a delete does.
            return self.refusal(is_delete=all(each.is_tombstone for each in theirs.versions))
        if request.version >= len(theirs.versions):
            raise DamagedRecord("the write names a version that its record does not have")
        written = theirs.versions[request.version]
        if self.clock.is_too_far(written.timestamp, self._wall_ms):
            return Status.REFUSED_SKEW
        return self.refusal(is_delete=written.is_tombstone)

    def _merged(self, request: ReplicaWrite, mine: Record, theirs: Record) -> Record:
        match request.kind:
            case WriteKind.WRITE:
                written = theirs.versions[request.version]
                merged = accept(mine, theirs, written.dot)
                alive = survivor(merged, written) or written
                return with_vote(merged, Vote(self.number, alive.dot))
            case WriteKind.REPAIR | WriteKind.OVERRULE:
                return sync(mine, theirs)
            case WriteKind.HANDOFF:
                return merge_hint(mine, theirs)
        assert_never(request.kind)

    def _filled(self, request: ReplicaWrite, mine: Record, theirs: Record) -> Record:
        """Add what the floor says: a dot that was here and is here no more was superseded. So is
        what a reaped record outranks; but a client's write is newer than any of these."""
        partition = self._partition(request.key)
        unmet = [
            version
            for version in theirs.versions
            if not covers(mine.context, version.dot) and find(mine, version.dot) is None
        ]
        gone = [version for version in unmet if self.floors.has_seen(partition, version.dot)]
        if len(gone) < len(unmet) and request.kind is not WriteKind.WRITE:
            past_ms = self.clock.past_ms(self._wall_ms)
            gone = superseded(mine.versions, unmet, gone, self.reaped(request.key), past_ms)
        elif gone and self._would_forget(request, mine, theirs):
            past_ms = self.clock.past_ms(self._wall_ms)
            gone = [version for version in gone if not version.is_absence(past_ms)]
        if not gone:
            return mine
        dots = frozenset(version.dot for version in gone)
        return mine._replace(context=join(mine.context, Context({}, dots)))

    def _would_forget(self, request: ReplicaWrite, mine: Record, theirs: Record) -> bool:
        """Say whether a repair would leave nothing here of a record that covers more than floors
        do. Another owner has it for that: absence is taken back, and reaped as all other."""
        if request.kind is not WriteKind.REPAIR:
            return False
        for version in mine.versions:
            if not covers(theirs.context, version.dot) or find(theirs, version.dot) is not None:
                return False
        partition, vector = self._partition(request.key), theirs.context.vector
        return bool(self.floors.lacks(partition, Context(vector)))

    def put_over(
        self, mine: Record, request: ClientPut, *, holds_all: bool = True
    ) -> tuple[Record, Version]:
        """Return a state after a client's write, and that write, under the next dot, which is not
        spent yet. `holds_all`: as `put` has it."""
        if counts(mine, request):
            seal = partial(self._issuer.seal_count, request, self._partition(request.key))
            return count_on(mine, request, seal, self._wall_ms, holds_all=holds_all)
        stamp, explicit = Timestamp(request.timestamp), request.is_explicit
        seen = request.seen if explicit else join(request.seen, self._mistimed(mine))
        replaced = replaced_at_put(mine, stamp, seen=seen, is_explicit=explicit)
        older = [old.extension for old in replaced]
        version = self._seal(
            request, encode_replaced(named_by(request), map(identity_of, replaced), older)
        )
        return put(mine, version, seen=seen, holds_all=holds_all), version

    def _mistimed(self, mine: Record) -> Context:
        """Return what is held under stamps that no write may have now: clocks were wrong when it
        came. It is older than any plain put, which would lose to it until that time has come."""
        far = [v.dot for v in mine.versions if self.clock.is_too_far(v.timestamp, self._wall_ms)]
        return Context({}, frozenset(far)) if far else NOTHING_SEEN

    def _seal(self, request: ClientPut, memory: bytes) -> Version:
        partition = self._partition(request.key)
        return self._issuer.seal_next(request, partition, memory=memory)

    def note_hint(self, key: StorageKey, version: Version) -> None:
        """A write is kept for another node. No floor rises: nothing of the key is owned here."""
        self._issuer.spend(self._partition(key), version.dot)
        self.clock.observe(version.timestamp, self._wall_ms)

    def _count(self, key: StorageKey, dot: Dot) -> None:
        partition = self._partition(key)
        self.floors.add(partition, dot)
        self._issuer.spend(partition, dot)
