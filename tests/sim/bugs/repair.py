"""Mutants of anti-entropy, tombstone reaping and hinted handoff."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from kvnode.core.jobs.antientropy import tree_rebuild
from kvnode.core.jobs.antientropy.exchange_runner import ExchangeRunner
from kvnode.core.jobs.antientropy.gaps import GapChecker
from kvnode.core.jobs.handoff import Handoff
from kvnode.core.jobs.reaping.reaper import ReapBlocker, ReapProof
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    ClientWrite,
    NodeNumber,
)
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.requests.quorum.write_coordinator import WriteCoordinator
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.tasks.steps import Steps
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import DamagedRecord, absent_from, decode
from tests.sim.bugs.planted import Place, mutant

# ---- deletes and trees ---------------------------------------------------------------------------


@mutant("reaped without proof from other replicas", breaks="2-reaped-with-proof", seed=6)
def _reaped_without_proof() -> Sequence[Place]:
    """A replica removes a tombstone without checking that the other replicas have seen the
    delete.
    """
    obstacle = ReapProof._obstacle

    def broken(
        self: ReapProof, node: NodeNumber, partition: Any, held: Record
    ) -> ReapBlocker | None:
        is_own = node == self._replica.number
        return obstacle(self, node, partition, held) if is_own else None

    return [(ReapProof, "_obstacle", broken)]


def _is_deleted(key: StorageKey, data: bytes) -> bool:
    is_absence = absent_from(data) is not None  # rarely true, so few records need decoding
    return is_absence and all(version.is_tombstone for version in decode(key, data).versions)


@mutant("a deletion leaves no tombstone", breaks="1-nothing-vanishes", seed=1)
def _no_tombstone() -> Sequence[Place]:
    """A delete removes the whole record at once, including its causal context, instead of storing a
    tombstone.
    """
    commit = RecordStore.commit

    def broken(self: RecordStore, key: StorageKey, new: Any, **known: Any) -> None:
        if new is not None and _is_deleted(key, new):
            new, known["fingerprints"] = None, None
        commit(self, key, new, **known)

    return [(RecordStore, "commit", broken)]


@mutant("trees skip tombstones", breaks="8-trees-are-true", seed=4)
def _trees_skip_tombstones() -> Sequence[Place]:
    """Hash trees leave out tombstones, so anti-entropy misses replicas that differ only by a
    tombstone.
    """
    note, commit, fingerprint = HashTrees.note, RecordStore.commit, tree_rebuild.fingerprint_of_any

    def alive(key: StorageKey, data: bytes | None) -> bytes | None:
        with suppress(DamagedRecord):
            if data and _is_deleted(key, data):
                return None
        return data

    def broken(self: HashTrees, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        before, after = alive(key, old), alive(key, new)
        note(self, key, before, after)
        # Tombstones still count as records.
        self.census.change((bool(new) - bool(after)) - (bool(old) - bool(before)))

    # The fast path and a rebuild bypass `note`. If they hashed tombstones, the trees of equal
    # replicas would differ, which is another bug.
    def commit_through_note(self: RecordStore, key: StorageKey, new: Any, **known: Any) -> None:
        commit(self, key, new, **known | {"fingerprints": None})

    def fingerprint_if_alive(key: StorageKey, data: bytes) -> int:
        return fingerprint(key, data) if alive(key, data) else 0

    def note_each(self: HashTrees, records: Any) -> None:
        for key, data in records.items():
            self.note(key, None, data)

    return [
        (HashTrees, "note", broken),
        (HashTrees, "note_new", note_each),
        (RecordStore, "commit", commit_through_note),
        (tree_rebuild, "fingerprint_of_any", fingerprint_if_alive),
    ]


@mutant("an aborted exchange counts as complete", breaks="1-nothing-vanishes")
def _aborted_exchange_counts() -> Sequence[Place]:
    """An aborted anti-entropy exchange counts as complete, so the node merges its peer's node clock
    although some keys were not repaired.
    """
    end = ExchangeRunner._end

    def broken(self: ExchangeRunner, run: Any, *, is_complete: bool) -> None:
        end(self, run, is_complete=True)

    return [(ExchangeRunner, "_end", broken)]


# ---- hints and slots -----------------------------------------------------------------------------


@mutant("hint deleted before its acknowledgement", breaks="1-hint-kept", seed=2)
def _hint_deleted_early() -> Sequence[Place]:
    """A hint is deleted when it is sent, instead of when the target replica acknowledges it."""
    start = Handoff._start

    def broken(self: Handoff, name: bytes, *more: Any) -> None:
        start(self, name, *more)
        self._hints.on_delivered(name, [*self._requests][-1])

    return [(Handoff, "_start", broken)]


@mutant("an old hint dropped without a check", breaks="1-hint-kept", seed=6)
def _old_hint_dropped() -> Sequence[Place]:
    """A hint that reaches its maximum age is dropped without checking that a replica has
    its write.
    """

    def broken(self: Handoff, *_: Any) -> Steps[bool]:
        yield from ()
        return True

    return [(Handoff, "_is_stored_elsewhere", broken)]


@mutant("hints exceed their size limit", breaks="9-within-bounds", seed=2)
def _hints_unbounded() -> Sequence[Place]:
    """Fallback nodes ignore the limit on the total size of their hints."""
    keep = Hints.keep

    def broken(self: Hints, *args: Any, **more: Any) -> Any:
        bound, self._bytes_max = self._bytes_max, 1 << 62
        try:
            return keep(self, *args, **more)
        finally:
            self._bytes_max = bound

    return [(Hints, "keep", broken)]


def _with_sloppy(*, sloppy: bool) -> Sequence[Place]:
    start = WriteCoordinator.start

    def broken(self: WriteCoordinator, origin: int, writes: Sequence[ClientWrite]) -> None:
        changed = [dataclasses.replace(write.keyspace, sloppy=sloppy) for write in writes]
        start(self, origin, [a._replace(keyspace=b) for a, b in zip(writes, changed, strict=True)])

    return [(WriteCoordinator, "start", broken)]


@mutant("a hint counts in a strict keyspace", breaks="1-ok-is-durable", seed=6)
def _hint_counts_in_strict_keyspace() -> Sequence[Place]:
    """Acknowledgements from fallback nodes count towards w even in a keyspace without sloppy
    quorums.
    """
    return _with_sloppy(sloppy=True)


@mutant("fallback nodes never used", breaks="liveness-core-serves", seed=4)
def _fallbacks_unused() -> Sequence[Place]:
    """Writes never use fallback nodes, even in a keyspace with sloppy quorums."""
    return _with_sloppy(sloppy=False)


@mutant("a replica and its fallback count as two", breaks="1-a-slot-counts-once", seed=14)
def _replica_and_fallback_both_count() -> Sequence[Place]:
    """A write succeeds after any w acknowledgements, even if two of them come from one replica and
    from that replica's fallback node.
    """

    def broken(self: WriteOp) -> bool:
        counted = [node for node in self.acks.acked if node != self.acks.merging]
        return len(counted) >= self.writes[0].w

    return [(WriteOp, "is_met", broken)]


@mutant("a gap is bridged while a replica is down", breaks="5-session-goes-on")
def _gap_bridged_unchecked() -> Sequence[Place]:
    """A node bridges each gap in its clock, although a replica that is down may have the write."""

    def start_if_due(self: GapChecker, reachable: int) -> None:
        clock = self._holdings.node_clock
        for (partition, actor), end in clock.gap_ends().items():
            clock.bridge(partition, {actor: end})

    return [(GapChecker, "start_if_due", start_if_due)]
