"""Rebuilds a damaged store by copying its readable, valid entries into a new one.

    store            the damaged store, and afterwards the rebuilt one
    store.new        the copy in progress, which is discarded if it is interrupted
    store.old        the damaged store, kept until the rebuilt one is proven
    store.rebuilds   one line with the reason for each rebuild, until the store is proven

The rebuild keeps every readable entry, and every record whose checksum is valid. It drops the node
clock, which would make lost records look superseded, and the Merkle trees, which would hide their
loss. The index of open conflicts is recreated from the records. The tombstone index is recreated
later with the trees (kvnode.core.jobs.antientropy.tree_rebuild). If the store cannot be opened at
all, it is set aside and the new one is empty.

Invariants:
- Everything in the new store was really written at some time. The store reports itself as damaged
  (`RocksEngine.damage`) until the node has marked it unproven.
- A crash at any point leaves either the old store or the finished new one in place.
- Only the latest old store is kept.
- At most `REBUILDS_MAX` rebuilds run without the store being proven in between, because a disk that
  keeps failing should not be used.

A rebuild takes about 20 us per record, and as much disk space as the data that it keeps. It runs
before the node serves. RocksDB reads all of a range or none of it, so a wholly unreadable table
loses its range, which the peers then repair.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from kvnode.core.base.batch import Family, WriteBatch, is_end
from kvnode.core.jobs.keyspace_cleanup import CLEANED
from kvnode.core.keys import StorageKey
from kvnode.core.replica.journal_format import JOURNAL
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.resolve import is_open
from kvnode.storage.chunks import ChunkedStore
from kvnode.storage.damage import known_damage, note_damage
from kvnode.storage.durable import remove_file, sync_folder, write_file
from kvnode.storage.port import StorageDamaged, StorageError
from kvnode.storage.rocks import Tuning

log = logging.getLogger(__name__)

REBUILDS_MAX = 5
_MARK = "rebuilt: "
_SLICE = 64
"""The number of key-value pairs read at a time. It is small because each value may be huge."""
_BATCH_BYTES = 4 << 20
_LOG_EVERY_S = 10.0
_GAPS_MAX = 10_000
"""After this many unreadable key ranges, the rebuild skips the rest of the column family."""
_REACH_BYTES = 16
"""How many leading key bytes are varied when searching for the end of an unreadable key range."""
_REACH = 1 << 8 * _REACH_BYTES
_COPIED = (Family.META, Family.RECORDS, Family.HINTS, Family.CONFLICT_LOG)


@dataclass(slots=True)
class Salvage:
    """The statistics of a rebuild."""

    kept: int = 0
    """The number of entries copied."""
    damaged: int = 0
    """The number of readable records with an invalid checksum."""
    gaps: int = 0
    """The number of unreadable key ranges."""
    is_empty: bool = False
    """Whether the store could not be opened at all."""

    def __str__(self) -> str:
        if self.is_empty:
            return "nothing in it could be read"
        return (
            f"{self.kept} entries kept, {self.damaged} damaged records dropped, {self.gaps} "
            "unreadable ranges"
        )


class SalvageSource(Protocol):
    """A store that may be partly unreadable."""

    def scan_readable(
        self, family: Family, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[tuple[bytes, bytes]], StorageError | None]:
        """Return the pairs before the first unreadable one, and the error if there was one."""
        ...


def old_store(store: Path) -> Path:
    """Return the path at which the damaged store is kept."""
    return store.with_name(f"{store.name}.old")


def _rebuilds(store: Path) -> Path:
    return store.with_name(f"{store.name}.rebuilds")


def _new_store(store: Path) -> Path:
    return store.with_name(f"{store.name}.new")


def finish_rebuild(store: Path) -> None:
    """Complete or discard a rebuild that a crash interrupted. Call this before opening the
    store.
    """
    new = _new_store(store)
    if not new.exists():
        return
    if store.exists() or not known_damage(new):
        shutil.rmtree(new)  # unfinished or not swapped in, so the old store is still in place
    else:
        new.rename(store)
    sync_folder(store.parent)


def forget_old(store: Path) -> None:
    """Delete the old, damaged store, once the rebuilt one has caught up with the other replicas."""
    shutil.rmtree(old_store(store), ignore_errors=True)
    forget_rebuilds(store)


def forget_rebuilds(store: Path) -> None:
    """Reset the count of consecutive rebuilds, once the store has caught up with the other
    replicas.
    """
    remove_file(_rebuilds(store))


def is_rebuilt(store: Path, why: str) -> bool:
    """Return whether the store was rebuilt for this reason, and no node has started on it since."""
    entry = " ".join(f"{_MARK}{why};".split())
    return any(line.startswith(entry) for line in known_damage(store))


def rebuild(store: Path, why: str, *, tuning: Tuning) -> Salvage:
    """Replace a store by a copy of its readable data, which is closed and durable on return.

    Args:
        store: The directory of a store that is not open.
        why: A description of the damage, which the new store reports in `damage`.
        tuning: The settings for both stores.

    Raises:
        StorageDamaged: The store was rebuilt too often without being proven in between.
        StorageFull: There is no space for both stores. The old one is unchanged.
    """
    rebuilds = _rebuilds(store)
    before = rebuilds.read_text(encoding="utf-8") if rebuilds.exists() else ""
    if before.count("\n") >= REBUILDS_MAX:
        raise StorageDamaged(
            f"{store} has been rebuilt {REBUILDS_MAX} times and is damaged again ({why}): use "
            f"another disk. Copy this node's data directory there, without {rebuilds.name}, "
            "start the node there once with --restored, and keep the original, which may hold "
            "data that no other node has"
        )
    if not before:
        # The store has caught up since the last rebuild, so free the space of the old damaged copy.
        shutil.rmtree(old_store(store), ignore_errors=True)
    new = _new_store(store)
    shutil.rmtree(new, ignore_errors=True)
    try:
        salvage = _fill(store, new, tuning)
        entry = " ".join(f"{_MARK}{why}; {salvage}".split())
        write_file(rebuilds, f"{before}{entry}\n")
        # Write the damage file last, because its presence marks the new store as finished.
        note_damage(new, (*known_damage(store), entry))
    except BaseException:
        shutil.rmtree(new, ignore_errors=True)
        raise
    _swap(store, new)
    return salvage


def _swap(store: Path, new: Path) -> None:
    sync_folder(new)
    shutil.rmtree(old_store(store), ignore_errors=True)
    if store.exists():
        store.rename(old_store(store))
    new.rename(store)
    sync_folder(store.parent)


def _fill(store: Path, new: Path, tuning: Tuning) -> Salvage:
    salvage = Salvage()
    source = _open_damaged(store, tuning)
    target = ChunkedStore(new, tuning=tuning)
    try:
        if source is None:
            salvage.is_empty = True
        else:
            copy_readable(source, lambda batch: target.write_blocking(batch.changes), salvage)
        target.sync()
    finally:
        target.close()
        if source is not None:
            source.close()
    return salvage


def _open_damaged(store: Path, tuning: Tuning) -> ChunkedStore | None:
    """Open a damaged store read-only, or return None if that is impossible."""
    if not (store / "CURRENT").exists():
        return None
    try:
        return ChunkedStore(
            store, tuning=tuning, read_only=True, keep_readable_prefix=True, is_salvage=True
        )
    except StorageDamaged as exc:
        log.error("store_unreadable why=%s", " ".join(str(exc).split()))
        return None


def copy_readable(
    source: SalvageSource, write: Callable[[WriteBatch], None], salvage: Salvage
) -> None:
    """Copy the usable entries of a damaged store, and count them in `salvage`."""
    batch = WriteBatch()
    size, logged_at = 0, time.monotonic()
    for family in _COPIED:
        for key, value in readable(source, family, salvage):
            if family is Family.RECORDS and not _index(batch, key, value):
                salvage.damaged += 1
                continue
            if family is Family.META and (key == CLEANED or key.startswith(JOURNAL)):
                # Drop the keyspace cleanup's progress, because a lost SST file may have held its
                # deletes. Drop the journal, because it may have holes.
                continue
            batch.put(family, key, value)
            salvage.kept += 1
            size += len(key) + len(value)
            if size > _BATCH_BYTES:
                write(batch)
                batch, size = WriteBatch(), 0
            if time.monotonic() - logged_at > _LOG_EVERY_S:
                logged_at = time.monotonic()
                log.info(
                    "rebuilding kept=%d note=copying the readable entries of a damaged store",
                    salvage.kept,
                )
    write(batch)


def _index(batch: WriteBatch, name: bytes, value: bytes) -> bool:
    """Return whether a record is valid. If it has an unresolved conflict, add it to the conflict
    index.
    """
    key = StorageKey(name)
    try:
        record = decode(key, value)
    except DamagedRecord:
        return False
    if is_open(record):
        batch.put(Family.CONFLICTS, key, b"")
    return True


def readable(
    source: SalvageSource, family: Family, salvage: Salvage
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate in order over the readable pairs of a column family, skipping unreadable ranges."""
    start, gaps = b"", 0
    while True:
        pairs, error = source.scan_readable(family, start, None, _SLICE)
        yield from pairs
        if pairs:
            start = pairs[-1][0] + b"\x00"
        if error is None:
            if is_end(pairs, _SLICE):
                return
            continue
        salvage.gaps, gaps = salvage.gaps + 1, gaps + 1
        after = _end_of_gap(lambda at: _reads_at(source, family, at), start)
        if after is None or gaps == _GAPS_MAX:
            return
        start = after


def _reads_at(source: SalvageSource, family: Family, start: bytes) -> bool:
    pairs, error = source.scan_readable(family, start, None, 1)
    return bool(pairs) or error is None


def _end_of_gap(reads_at: Callable[[bytes], bool], start: bytes) -> bytes | None:
    """Return the first readable key after the unreadable range at `start`, or None if there is
    none.

    This uses exponential search and then bisection, with at most about 250 probes.
    """
    bad = int.from_bytes(start[:_REACH_BYTES].ljust(_REACH_BYTES, b"\x00"))
    first, stride = bad, 1
    while (good := first + stride) < _REACH and not reads_at(_place(good)):
        bad, stride = good, 2 * stride
    if good >= _REACH:
        return None
    while good - bad > 1:
        middle = (good + bad) // 2
        if reads_at(_place(middle)):
            good = middle
        else:
            bad = middle
    return _place(good)


def _place(number: int) -> bytes:
    return number.to_bytes(_REACH_BYTES)
