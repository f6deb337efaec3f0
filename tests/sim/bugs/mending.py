"""Mutants of anti-entropy, tombstone reaping and hinted handoff."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from kvnode.core.antientropy.exchange_runner import ExchangeRunner
from kvnode.core.handoff.delivery import Handoff
from kvnode.core.handoff.hints import Hints
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    ClientWrite,
    Instant,
    NodeNumber,
    Outbox,
)
from kvnode.core.quorum.write_coordinator import WriteCoordinator
from kvnode.core.quorum.write_op import WriteOp
from kvnode.core.reaping.reaper import ReapBlocker, ReapProof
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import absent_from, decode
from tests.sim.planted import Place, mutant

# ---- deletes and trees ---------------------------------------------------------------------------


@mutant("reaped without the others' proof", breaks="2-reaped-with-proof", seed=6)
def _reaped_alone() -> Sequence[Place]:
    """A tombstone goes as soon as its holder has seen what it covers."""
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
    """What is deleted is removed at once, with all that was known of it."""
    commit = RecordStore.commit

    def broken(self: RecordStore, key: StorageKey, new: Any, **known: Any) -> None:
        if new is not None and _is_deleted(key, new):
            new, known["fingerprints"] = None, None
        commit(self, key, new, **known)

    return [(RecordStore, "commit", broken)]


@mutant("trees skip tombstones", breaks="8-owners-equal", seed=2)
def _trees_skip_tombstones() -> Sequence[Place]:
    """Owners that differ in a deletion alone have equal trees."""
    note = HashTrees.note

    def alive(key: StorageKey, data: bytes | None) -> bytes | None:
        return None if data and _is_deleted(key, data) else data

    def broken(self: HashTrees, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        note(self, key, alive(key, old), alive(key, new))

    return [(HashTrees, "note", broken)]


@mutant("an exchange that was broken off counts", breaks="1-nothing-vanishes", seed=59)
def _exchange_counts() -> Sequence[Place]:
    """Floors are taken over although not all that differs was mended."""
    end = ExchangeRunner._end

    def broken(self: ExchangeRunner, run: Any, *, is_complete: bool) -> None:
        end(self, run, is_complete=True)

    return [(ExchangeRunner, "_end", broken)]


# ---- hints and slots -----------------------------------------------------------------------------


@mutant("hint deleted before its acknowledgement", breaks="1-hint-kept", seed=2)
def _hint_deleted_early() -> Sequence[Place]:
    """A hint goes when it is sent, not when its owner has it."""
    begin = Handoff._begin

    def broken(self: Handoff, request: Any) -> int:
        number = begin(self, request)
        self._hints.on_delivered(request.name, number)
        return number

    return [(Handoff, "_begin", broken)]


@mutant("hint given up for its age alone", breaks="1-hint-kept", seed=6)
def _hint_aged() -> Sequence[Place]:
    """A hint that is too old goes, whoever holds what it keeps."""

    def broken(
        self: Handoff, name: bytes, hint: Any, walk: Any, deadline: Instant, out: Outbox
    ) -> None:
        self._hints.note_sent(name, 1)
        self._hints.give_up(name, 1)

    return [(Handoff, "_check_expired", broken)]


@mutant("hints beyond their bound", breaks="9-within-bounds", seed=2)
def _hints_unbounded() -> Sequence[Place]:
    """Stand-ins keep hints as long as they come."""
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
def _hint_counts_strictly() -> Sequence[Place]:
    """With `sloppy` off stand-ins fill the slots of owners all the same."""
    return _with_sloppy(sloppy=True)


@mutant("nobody stands in", breaks="liveness-core-serves", seed=4)
def _nobody_stands_in() -> Sequence[Place]:
    """Sloppy keyspaces are served as if they were strict."""
    return _with_sloppy(sloppy=False)


@mutant("an owner and its stand-in count as two", breaks="1-a-slot-counts-once", seed=14)
def _two_of_one_slot() -> Sequence[Place]:
    """`ok` is said once w nodes hold a write, though they fill one slot."""

    def broken(self: WriteOp) -> bool:
        counted = [n for n in self.acked if not (self._merges and n == self._merging_at)]
        return len(counted) >= self.writes[0].w

    return [(WriteOp, "_is_met", broken)]
