"""The stand-in's part: what a node does with a key of which it owns nothing, for owners that
cannot be reached.

It takes writes as an owner would (a plain put supersedes what is older), under hints of their own;
it answers reads with what it keeps; where no owner at all can be reached it applies a client's
write itself, under a dot of its own. It casts no vote and notes no floor: both are owners' facts.

Laws: nothing is acknowledged or shown before it is durable; damage is an abstention; that nothing
is kept is never said to be an absence of the key.
Tests: tests/unit/core/handoff/test_fallback.py; as whole clusters: tests/sim/test_hints.py.
Source: Dynamo (SOSP 2007), section 4.6; docs/internals/hinted-handoff.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.constants import OWN_WRITES_MAX
from kvnode.core.handoff.hints import Hints, HintsFull, UnreadableHint, hint_key
from kvnode.core.keys import StorageKey, keyspace_of, partition_of_key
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
from kvnode.core.replica.local_write import LocalWrite
from kvnode.core.replica.replica import RecordLimitExceeded, Replica, UnreadableRecord
from kvnode.core.replica.unsynced import UnsyncedKeys
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import Record, Version, accept, clashes, find_write, sync
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, Encoded, core_of, encode
from kvnode.core.versions.record_size import fits, measure

_NOTHING = Encoded(b"")


class Fallback:
    """The hints of one node, as coordinators see them."""

    __slots__ = ("_forgot_own", "_hints", "_last_own", "_replica", "_unsynced")

    def __init__(self, replica: Replica, hints: Hints) -> None:
        self._replica = replica
        self._hints = hints
        self._unsynced = UnsyncedKeys()
        self._last_own: dict[StorageKey, tuple[Timestamp, int]] = {}
        """The newest stamp and the last counter of each key that this life wrote itself: what it
        handed over is no longer here, and must not be buried by a later write of the same actor."""
        self._forgot_own = False

    def owners_of(self, key: StorageKey) -> Sequence[NodeNumber]:
        """Return the numbers of all who hold a key, of both rows while its copies move; of a
        keyspace that is no more, all who have its partition; none if it is unknown here."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key))
        if keyspace is None and not self._replica.is_dropped(key):
            return ()
        partition = partition_of_key(key, topology.partition_bits)
        width = len(topology.owner_numbers[partition])
        return topology.holders(partition, keyspace.copies if keyspace else width)

    def is_moving(self, key: StorageKey) -> bool:
        """Say whether a key has two rows of owners, or its keyspace two sets of numbers."""
        topology = self._replica.topology
        keyspace = topology.stored(keyspace_of(key)) if topology.altering else None
        if keyspace is not None and keyspace.other is not None:
            return True
        return topology.transfer(partition_of_key(key, topology.partition_bits)) is not None

    def names_of(self, key: StorageKey) -> list[bytes]:
        """Return the entries in which something of a key may be kept."""
        return [hint_key(owner, key) for owner in self.owners_of(key)]

    def on_synced(self, turn: int) -> None:
        """The log is durable up to and with this turn."""
        self._unsynced.on_synced(turn)

    def is_dirty(self, key: StorageKey) -> bool:
        """Say whether what is kept of the key could still be lost in a crash."""
        return key in self._unsynced

    def can_coordinate(self, owner: NodeNumber, key: StorageKey) -> bool:
        """Say whether this turn sees what is kept of a key for an owner."""
        return self._hints.has_fetched(owner, key)

    def coordinate(self, request: ClientPut, owner: NodeNumber) -> LocalWrite:
        """Apply a client's write here for an owner, under a new dot, or find that of an earlier
        attempt.

        Raises:
            Unreadable, RecordLimitExceeded, HintsFull: nothing was changed.
        """
        key = request.key
        mine = self._held(key, (owner,))
        version = find_write(mine, request.write_id)
        is_new = version is None
        if version is None:
            holds_all = self._covers_own(mine, request)
            mine, version = self._replica.put_over(mine, request, holds_all=holds_all)
        encoded = self._keep(owner, key, mine, w=request.w)
        if is_new:
            self._replica.note_hint(key, version)
            self._note_own(key, version)
        return LocalWrite(version, mine, encoded, mine.versions.index(version))

    def on_write(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        """Keep a state for an owner; the reply waits for the log."""
        if now > request.deadline_us:
            return ReplicaWriteReply(request.id, Status.REFUSED_LATE, _NOTHING)
        try:
            return self._take(request)
        except UnreadableRecord:
            return ReplicaWriteReply(request.id, Status.ABSTAINED, _NOTHING)
        except HintsFull:
            return ReplicaWriteReply(request.id, Status.REFUSED_FULL, _NOTHING)
        except (DamagedRecord, RecordLimitExceeded) as exc:
            self._replica.alarms.append(f"refused a hint of another node: {exc}")
            return ReplicaWriteReply(request.id, Status.REFUSED_INVALID, _NOTHING)

    def on_read(self, request: ReplicaRead, now: Instant) -> ReplicaReadReply:
        """Say what is kept of a key, whichever of its owners it is for; empty: nothing."""
        if now > request.deadline_us:
            return ReplicaReadReply(request.id, Status.REFUSED_LATE, _NOTHING, False)
        if self._replica.is_dropped(request.key):
            return ReplicaReadReply(request.id, Status.DONE, _NOTHING, False)
        try:
            held = self._held(request.key, self.owners_of(request.key))
        except UnreadableRecord:
            return ReplicaReadReply(request.id, Status.ABSTAINED, _NOTHING, False)
        data = encode(request.key, held) if held.versions and fits(held) else _NOTHING
        return ReplicaReadReply(request.id, Status.DONE, data, False)

    def _take(self, request: ReplicaWrite) -> ReplicaWriteReply:
        key, owner = request.key, request.stand_in_for
        if self._replica.is_dropped(key):
            return ReplicaWriteReply(request.id, Status.DONE, _NOTHING)  # nobody will ask for it
        if owner not in self.owners_of(key):
            # Not any more, or not yet: who asks has another topology than this node.
            return ReplicaWriteReply(request.id, Status.REFUSED_EPOCH, _NOTHING)
        theirs = self._replica.decoded(key, request.record)
        refusal = self._replica.refusal_of(request, theirs)
        if refusal is not None:
            return ReplicaWriteReply(request.id, refusal, _NOTHING)
        mine = self._held(key, (owner,))
        if clashing := clashes(mine, theirs):
            raise DamagedRecord(f"one dot, two payloads: {clashing[0]}")
        if request.kind is WriteKind.WRITE:
            merged = accept(mine, theirs, theirs.versions[request.version].dot)
        else:
            merged = sync(mine, theirs)
        keyspace = self._replica.topology.stored(keyspace_of(key))
        assert keyspace is not None, "it has owners"
        merged = drop_duplicates(merged, mine, theirs)
        encoded = self._keep(owner, key, merged, w=keyspace.w)
        for version in theirs.versions:
            self._replica.note_hint(key, version)
        is_same = core_of(encoded) == core_of(request.record)
        return ReplicaWriteReply(request.id, Status.DONE, _NOTHING if is_same else encoded)

    def _covers_own(self, mine: Record, request: ClientPut) -> bool:
        """Say whether a write supersedes whatever this life ever issued for its key: by its time,
        or since its writer has seen all of that. Else its dot stands alone in the context, and many
        such would fill it."""
        last = self._last_own.get(request.key)
        if last is None:
            return not self._forgot_own
        newest, counter = last
        if not request.is_explicit and newest < request.timestamp:
            return True
        actor = self._replica.actor
        seen = max(each.vector.get(actor, 0) for each in (mine.context, request.seen))
        return seen >= counter

    def _note_own(self, key: StorageKey, version: Version) -> None:
        newest, _ = self._last_own.pop(key, (version.timestamp, 0))
        self._last_own[key] = max(version.timestamp, newest), version.dot.counter
        if len(self._last_own) > OWN_WRITES_MAX:
            del self._last_own[next(iter(self._last_own))]
            self._forgot_own = True

    def _keep(self, owner: NodeNumber, key: StorageKey, record: Record, *, w: int) -> Encoded:
        if not fits(record):
            raise RecordLimitExceeded(measure(record))
        encoded = self._hints.keep(owner, key, record, w=w)
        self._unsynced.add(key, self._replica.turn)
        return encoded

    def _held(self, key: StorageKey, owners: Sequence[NodeNumber]) -> Record:
        try:
            return self._hints.held(key, owners)
        except UnreadableHint as exc:
            raise UnreadableRecord from exc
