"""Mutants of durability and of the handling of disk damage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.spans import EVERYTHING
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    ClientGet,
    Instant,
    NodeNumber,
    Outbox,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.node import Node
from kvnode.core.replica.lost_ranges import LostRanges
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.versions import record as records
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Record
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.lifecycle import store_completeness
from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.storage.port import Engine
from tests.sim.bugs.planted import Place, everywhere, mutant
from tests.sim.world import disk
from tests.sim.world.cluster import Cluster


@mutant("acknowledged before it is durable", breaks="1-ok-is-durable", seed=1)
def _acknowledged_early() -> Sequence[Place]:
    """Replicas acknowledge writes before syncing them, so a power cut can lose them."""
    return [(RecordStore, name, lambda self, _: False) for name in ("is_dirty", "has_dirty")]


@mutant("hint acknowledged before it is durable", breaks="1-ok-is-durable", seed=2)
def _hint_acknowledged_early() -> Sequence[Place]:
    """Fallback nodes acknowledge hints before syncing them, so a power cut can lose them."""
    on_requests = Node._on_requests

    class Early:
        def __init__(self, out: Outbox, early: frozenset[int]) -> None:
            self.out, self.early = out, early

        def send(self, target: NodeNumber, message: Any, *, durable: bool = False) -> None:
            is_early = isinstance(message, ReplicaWriteReply) and message.id in self.early
            self.out.send(target, message, durable=durable and not is_early)

    def broken(self: Node, event: Any, out: Outbox, now: Instant) -> None:
        early = frozenset(write.id for write in event.writes if write.fallback_for)
        on_requests(self, event, Early(out, early), now)  # type: ignore[arg-type]

    return [(Node, "_on_requests", broken)]


@mutant("read error treated as a missing key", breaks="1-error-is-not-absence", seed=8)
def _error_is_absence() -> Sequence[Place]:
    """A disk read error is treated as if the key did not exist."""
    return [(RecordStore, "_read_raw", lambda self, key: self._records.get(key))]


@mutant("corrupt record treated as a missing key", breaks="1-nothing-vanishes", seed=2)
def _damage_is_absence() -> Sequence[Place]:
    """A record with a wrong checksum is treated as if the key did not exist."""

    def read(self: RecordStore, key: StorageKey) -> bytes | None:
        data = self._read_raw(key)
        try:
            if data:
                records.verify(key, data)
        except DamagedRecord:
            return None
        return data

    def load(self: RecordStore, key: StorageKey) -> Record:
        data = read(self, key)
        return decode(key, data) if data else EMPTY

    return [(RecordStore, "held", read), (RecordStore, "peek", load)]


@mutant("checksums ignored", breaks="3-records-are-in-order", seed=41)
def _no_checksums() -> Sequence[Place]:
    """Record checksums are not verified, so corrupt data from the disk is used."""
    return [(records, "_hash", lambda *_: 0)]


@mutant("partitions never marked unproven", breaks="5-damage-is-doubted", seed=2)
def _never_unproven() -> Sequence[Place]:
    """A node whose store was restored, wiped or damaged does not mark its partitions as possibly
    missing writes (unproven).
    """
    return [(Replica, "mark_unproven", lambda self, partitions, missing=None: None)]


@mutant("an intact store vouches for nothing", breaks="5-loss-is-true")
def _intact_store_is_blank() -> Sequence[Place]:
    """A store that is unproven only because of a power failure is treated as an empty one."""
    mark = Replica.mark_unproven

    def broken(self: Replica, partitions: Any, missing: Any = None) -> None:
        mark(self, partitions, missing or None)

    return [(Replica, "mark_unproven", broken)]


@mutant("damage widened to its partition", breaks="5-loss-is-true")
def _damage_widened() -> Sequence[Place]:
    """A store that has lost one record stops vouching for the rest of the partition."""
    on_unproven = LostRanges.on_unproven

    def broken(self: LostRanges, partition: Any, missing: Any, **more: Any) -> None:
        on_unproven(self, partition, missing and EVERYTHING, **more)

    return [(LostRanges, "on_unproven", broken)]


@mutant("an unproven replica counts towards r", breaks="5-unproven-says-so", seed=2)
def _unproven_counts() -> Sequence[Place]:
    """A replica that may have lost records counts towards the read quorum like any other."""
    on_read = Replica.on_read

    def broken(self: Replica, request: ReplicaRead, now: Instant) -> ReplicaReadReply:
        reply = on_read(self, request, now)
        is_unproven = reply.status is Status.UNPROVEN
        return reply._replace(status=Status.DONE) if is_unproven else reply

    return [(Replica, "on_read", broken)]


@mutant("node clock kept after records were lost", breaks="1-nothing-vanishes", seed=8)
def _node_clock_kept() -> Sequence[Place]:
    """A node that has lost records keeps its node clock, so it treats the lost versions as already
    overwritten and never gets them back.
    """
    delete = WriteBatch.delete

    def broken(self: WriteBatch, family: Family, key: bytes) -> None:
        if family is not Family.FLOORS:
            delete(self, family, key)

    dropped = (NodeClock, "drop", lambda self, partition, keep=None: None)
    return [dropped, (WriteBatch, "delete", broken)]


@mutant("an unknown incarnation ignored", breaks="5-lost-life-is-doubted", seed=5)
def _unknown_incarnation_ignored() -> Sequence[Place]:
    """A node with a wiped or restored disk ignores that its peers know a later incarnation of it,
    and so does not notice its data loss.
    """
    return [(NodeIdentity, "_on_rollback", lambda self, hello, batch: None)]


@mutant("a truncated log not reported", breaks="5-damage-is-doubted", seed=2)
def _log_damage_unreported() -> Sequence[Place]:
    """A store that has discarded a damaged part of its write-ahead log opens as if it were
    complete.
    """
    judge = store_completeness.judge

    class Quiet:
        damage = ()

        def __init__(self, engine: Engine) -> None:
            self.engine = engine

        def __getattr__(self, name: str) -> Any:
            return getattr(self.engine, name)

    def broken(engine: Engine, *args: Any, **more: Any) -> Any:
        engine.forget_damage()
        return judge(Quiet(engine), *args, **more)

    return everywhere(judge, broken)


@mutant("a gap between two logs not reported", breaks="5-damage-is-doubted")
def _log_gap_unreported() -> Sequence[Place]:
    """Recovery does not notice that writes are missing between the truncated end of one write-ahead
    log file and the start of the next.
    """
    return [(disk, "find_hole", lambda runs: None)]


@mutant("an actor id reused", breaks="3-one-payload-a-dot", seed=2)
def _actor_reused() -> Sequence[Place]:
    """A node uses the same actor id after every restart, even on a wiped disk, so two writes can
    get the same version id (dot).
    """
    return [(Cluster, "new_actor", lambda self, number: 1_000 + number)]


@mutant("a discarded node clock waives sessions", breaks="5-session-goes-on")
def _discarded_clock_waives() -> Sequence[Place]:
    """A replica that has discarded a node clock after a garbled record no longer requires the reads
    of that partition to cover their sessions.
    """
    note_lost, start_read = RecordStore.note_lost, Coordinator._start_read
    discarded: set[tuple[int, int]] = set()

    def noting(self: Replica, key: StorageKey) -> None:
        discarded.add((self.actor, self.trees.partition_of(key)))
        note_lost(self, key)

    def broken(
        self: Coordinator, origin: int, request: ClientGet, *more: Any, **options: Any
    ) -> None:
        if (self._replica.actor, self._replica.trees.partition_of(request.key)) in discarded:
            request = request._replace(seen=NOTHING_SEEN)
        start_read(self, origin, request, *more, **options)

    return [(RecordStore, "note_lost", noting), (Coordinator, "_start_read", broken)]
