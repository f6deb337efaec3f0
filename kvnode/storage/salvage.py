"""Makes a readable store of a damaged one, and finds out which keys it has lost.

The new store shares all intact files with the damaged one. A scan finds the damage, of two kinds:

- A table is removed from the manifest. Its readable entries and deletes are then written again, so
  the store changes only in the *gaps*, the ranges of the unreadable blocks.
- A large value that cannot be read is deleted. Its gap is just its key.

In a gap, the entries of other tables remain, except for those keys that the damaged table's filter
shows to have had a newer entry. Indexes with gaps are cleared, and the node computes them again.

Invariants:
- The damaged store is only read.
- Outside the reported ranges, the new store has exactly the records of the damaged one.
"""

from __future__ import annotations

import logging
import re
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path

from kvnode.core.base.batch import Change, Family, WriteBatch, is_end
from kvnode.core.base.spans import EVERYTHING, Span, Spans, single, union
from kvnode.core.constants import MIN_FREE_BYTES
from kvnode.core.jobs.keyspace_cleanup import CLEANED
from kvnode.core.keys import StorageKey
from kvnode.core.replica.journal_format import JOURNAL
from kvnode.core.replica.lost_ranges import UNREADABLE, decode_spans, encode_spans
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.resolve import is_open
from kvnode.storage.chunks import ChunkedStore, records_with_chunks_in
from kvnode.storage.durable import write_file
from kvnode.storage.manifest import Manifest, Table
from kvnode.storage.old_stores import link_or_copy
from kvnode.storage.port import StorageDamaged, StorageError, StorageFull
from kvnode.storage.rocks import CHUNKS, FAMILY_OF, RocksStore, Tuning
from kvnode.storage.unreadable import end_of_gap, first_unreadable
from kvnode.storage.wal_format import LOGS

log = logging.getLogger(__name__)

_SLICE = 256
"""The most pairs that are read at a time."""
_LOG_EVERY_S = 10.0
_TABLE_NAME = re.compile(r"\d{6,}\.sst")
_ABSENT = b"\x00absent"
"""Turns a key into an absent one beside it."""
_RECORDS = (Family.RECORDS, CHUNKS)
_CLEARED_WITH = {
    Family.FLOORS: (Family.FLOORS,),
    Family.TREES: (Family.TREES,),
    Family.TOMBSTONES: (Family.TOMBSTONES, Family.TREES),  # The rebuild of the trees fills both.
}
"""The families that are cleared if a family has a gap."""


@dataclass(slots=True)
class Salvage:
    """What a damaged store has lost."""

    tables: list[str] = field(default_factory=list)
    """The names of the damaged tables."""
    gaps: dict[Family, Spans] = field(default_factory=dict)

    @property
    def has_lost_state(self) -> bool:
        """Whether the node may have lost promises, or other state that concerns all partitions."""
        return Family.META in self.gaps

    def add(self, family: Family, spans: Iterable[Span]) -> None:
        """Record gaps."""
        if joined := union(self.gaps.get(family, ()), spans):
            self.gaps[family] = joined

    def closing_batch(self, unreadable: bytes | None) -> WriteBatch:
        """Return the batch that clears the incomplete indexes, and adds to `UNREADABLE`."""
        batch = WriteBatch()
        for family in sorted({x for each in self.gaps for x in _CLEARED_WITH.get(each, ())}):
            batch.delete_range(family, b"", None)
        if self.has_lost_state:
            batch.delete_range(Family.META, JOURNAL, JOURNAL[:-1] + bytes([JOURNAL[-1] + 1]))
        batch.delete(Family.META, CLEANED)  # A gap may have held the keyspace cleanup's deletes.
        if lost := self.gaps.get(Family.RECORDS):
            earlier = decode_spans(unreadable) if unreadable else ()
            batch.put(Family.META, UNREADABLE, encode_spans(union(lost, earlier)))
        return batch

    def __str__(self) -> str:
        lost = self.gaps.get(Family.RECORDS, ())
        records = "all records" if lost == EVERYTHING else f"ranges of records: {len(lost)}"
        return f"damaged tables: {', '.join(self.tables) or 'none'}; lost {records}"


class Salvager:
    """Fills the directory `new` from the damaged store `old`. `why` may name a damaged table."""

    def __init__(self, old: Path, new: Path, why: str, tuning: Tuning) -> None:
        self._old, self._new, self._why, self._tuning = old, new, why, tuning
        self._damaged: dict[str, Table] = {}
        self._unreadable: dict[Family, list[bytes]] = {}
        """The keys whose values cannot be read."""
        self._logged_at = time.monotonic()
        space = shutil.disk_usage(old.parent)
        self._reserve = min(MIN_FREE_BYTES, space.total // 4, space.free // 2)

    def keep_readable(self, *, with_records: bool = True) -> Salvage:
        """Make a store of everything that can be read, or of that without the records' tables.

        Raises:
            StorageDamaged: The store cannot be opened.
            StorageFull: The disk has no space for the entries of the damaged tables.
        """
        manifest = Manifest.read(self._old)
        while True:
            try:
                return self._fill(manifest, with_records=with_records)
            except StorageDamaged as error:
                # A writable opening reads parts of a table that no scan needs.
                named = {*_TABLE_NAME.findall(str(error))} & manifest.tables.keys()
                if named <= self._damaged.keys():
                    raise
                self._damaged |= {name: manifest.tables[name] for name in named}

    def _fill(self, manifest: Manifest, *, with_records: bool) -> Salvage:
        tables, self._unreadable = manifest.tables.values(), {}
        skipped = [x for x in tables if not with_records and FAMILY_OF[x.column] in _RECORDS]
        named = _TABLE_NAME.findall(self._why)
        self._damaged |= {x.name: x for x in tables if x.name in named or not self._is_whole(x)}
        self._link_files()
        self._find_damage(manifest, skipped)
        result = Salvage(sorted(self._damaged))
        if skipped:
            result.add(Family.RECORDS, EVERYTHING)
        with (
            closing(self._open_damaged(self._old)) as source,
            closing(RocksStore(self._new, tuning=self._tuning)) as target,
        ):
            self._delete_unreadable(target, result)
            for table in self._damaged.values():
                if table not in skipped:
                    family = FAMILY_OF[table.column]
                    result.add(family, self._copy(source, target, family, (table.start, table.end)))
            target.sync()
        return self._finish(result)

    def start_empty(self) -> Salvage:
        """Make an empty store."""
        shutil.rmtree(self._new, ignore_errors=True)
        return self._finish(Salvage(gaps=dict.fromkeys((Family.RECORDS, Family.META), EVERYTHING)))

    # ---- finding the damage --------------------------------------------------------------

    def _is_whole(self, table: Table) -> bool:
        file = self._old / table.name
        return file.exists() and file.stat().st_size == table.size

    def _link_files(self) -> None:
        shutil.rmtree(self._new, ignore_errors=True)
        self._new.mkdir()
        for file in chain(self._old.glob("*.sst"), self._old.glob("*.blob")):
            link_or_copy(file, self._new / file.name)
        for file in (self._old / "CURRENT", *self._old.glob(LOGS)):  # RocksDB may truncate a log.
            write_file(self._new / file.name, file.read_bytes())

    def _find_damage(self, manifest: Manifest, skipped: list[Table]) -> None:
        """Scan the new store, and remove each damaged table from its manifest as it is found."""
        places: dict[Family, bytes] = {}
        while True:
            removed = {*skipped, *self._damaged.values()}
            find_table = partial(self._unusable_table, manifest, removed)
            write_file(self._new / manifest.name, manifest.without(sorted(removed)))
            with closing(self._open_damaged(self._new)) as store:
                names = (self._scan(store, family, places, find_table) for family in store.families)
                if (name := next(filter(None, names), None)) is None:
                    return
            if (table := manifest.tables.get(name)) is None or table in removed:
                raise StorageDamaged(f"{name} cannot be removed from the store")
            self._damaged[name] = table
            family = FAMILY_OF[table.column]
            places[family] = min(places[family], table.start)  # Older entries are visible now.

    def _scan(
        self,
        store: RocksStore,
        family: Family,
        places: dict[Family, bytes],
        find_table: Callable[[Family], str],
    ) -> str:
        """Continue to read a family. Return the name of a damaged table, or "" at the end."""
        while True:
            pairs, error = store.scan_readable(family, places.setdefault(family, b""), None, _SLICE)
            self._report_progress()
            if pairs:
                places[family] = pairs[-1][0] + b"\x00"
            if error is None:
                if is_end(pairs, _SLICE):
                    return ""
            elif named := _TABLE_NAME.search(str(error)):
                return named.group()
            else:
                key = first_unreadable(store, family, places[family])
                # A damaged value spoils only its own key. Anything else is a table's damage.
                if _is_readable(store, family, key) or not _is_readable(
                    store, family, key + _ABSENT
                ):
                    if name := find_table(family):
                        return name
                    raise StorageDamaged(f"the damage cannot be located: {error}")
                self._unreadable.setdefault(family, []).append(key)
                places[family] = key + b"\x00"

    def _unusable_table(self, manifest: Manifest, removed: set[Table], family: Family) -> str:
        """Return the name of a family's table that cannot be opened, or "".

        RocksDB names no file if a table's properties are damaged, so each is tried on its own.
        """
        tables = {*manifest.tables.values()}
        for table in sorted(each for each in tables - removed if FAMILY_OF[each.column] is family):
            write_file(self._new / manifest.name, manifest.without(sorted(tables - {table})))
            with closing(self._open_damaged(self._new)) as alone:
                if not _is_readable(alone, family, table.start + _ABSENT):
                    return table.name
            self._report_progress()
        return ""

    # ---- writing the new store -----------------------------------------------------------

    def _delete_unreadable(self, target: RocksStore, result: Salvage) -> None:
        """Delete the unreadable values, and compact, so that no later compaction reads them."""
        for family, keys in self._unreadable.items():
            target.write_blocking([(family, key, None) for key in keys])
            target.compact(family, min(keys), max(keys))
            result.add(family, map(single, keys))
        if not (self._unreadable or self._damaged):
            # The damage may be in a value that had been replaced, and that a compaction has read.
            for family in target.families:
                target.compact(family, None, None)

    def _copy(self, source: RocksStore, target: RocksStore, family: Family, span: Span) -> Spans:
        """Give a range of the new store the entries of the damaged one, and return its gaps."""
        (start, end), gaps = span, []
        while start < end:
            pairs, error = source.scan_readable(family, start, end, _SLICE)
            stop = pairs[-1][0] + b"\x00" if pairs else start
            if error is None and is_end(pairs, _SLICE):
                stop = end
            wanted = dict(pairs)
            for held in _pages(target, family, (start, stop)):
                same = [key for key, value in held if wanted.get(key) == value]
                self._write(target, [(family, key, None) for key, _ in held if key not in wanted])
                for key in same:
                    del wanted[key]
            self._write(target, [(family, key, value) for key, value in wanted.items()])
            start = stop
            if error is not None and stop < end:
                start = end_of_gap(source, family, stop, end)
                gaps.append((stop, start))
                for held in _pages(target, family, gaps[-1]):
                    self._write(target, [*_corrections(source, family, held)])
        return tuple(gaps)

    def _write(self, target: RocksStore, changes: list[Change]) -> None:
        self._report_progress()
        if changes:
            if shutil.disk_usage(self._new).free < self._reserve:
                raise StorageFull("the disk has no space for the entries of a damaged table")
            target.write_blocking(changes)

    def _finish(self, result: Salvage) -> Salvage:
        """Bring the indexes in line with the records, and store the ranges that are lost."""
        with closing(ChunkedStore(self._new, tuning=self._tuning)) as store:
            spans = union(
                result.gaps.get(Family.RECORDS, ()),
                map(records_with_chunks_in, result.gaps.get(CHUNKS, ())),
                EVERYTHING if Family.CONFLICTS in result.gaps else (),
            )
            for span in spans:
                result.add(Family.RECORDS, map(single, self._check_records(store, span)))
            (earlier,) = store.get(Family.META, [UNREADABLE])
            batch = result.closing_batch(earlier if isinstance(earlier, bytes) else None)
            store.write_blocking(batch.changes, batch.ranges)
            store.sync()
        return result

    def _check_records(self, store: ChunkedStore, span: Span) -> Iterator[bytes]:
        """Index the conflicts of a range again. Delete its invalid records, and yield them."""
        store.write_blocking([], [(Family.CONFLICTS, *span)])
        for pairs in _pages(store, Family.RECORDS, span):
            changes: list[Change] = []
            for key, data in pairs:
                try:
                    if is_open(decode(StorageKey(key), data)):
                        changes.append((Family.CONFLICTS, key, b""))
                except DamagedRecord:
                    changes.append((Family.RECORDS, key, None))
                    yield key
            self._write(store, changes)

    def _open_damaged(self, path: Path) -> RocksStore:
        # A writable store that ignores errors would never give up a flush on a full disk.
        return RocksStore(path, tuning=self._tuning, read_only=True, is_salvage=True)

    def _report_progress(self) -> None:
        if time.monotonic() - self._logged_at > _LOG_EVERY_S:
            self._logged_at = time.monotonic()
            log.info("rebuilding damaged_tables=%d note=checking the store", len(self._damaged))


def _pages(store: RocksStore, family: Family, span: Span) -> Iterator[list[tuple[bytes, bytes]]]:
    start, end = span
    while start < end and (pairs := store.scan(family, start, end, _SLICE)):
        yield pairs
        start = pairs[-1][0] + b"\x00"


def _corrections(
    source: RocksStore, family: Family, held: list[tuple[bytes, bytes]]
) -> Iterator[Change]:
    """Yield the changes for the entries of intact tables that lie in a gap."""
    for key, value in held:
        try:
            (current,) = source.get(family, [key])
        except StorageError:
            # If an absent key beside it can be read, the filter works, and has matched this key.
            if _is_readable(source, family, key + _ABSENT):
                yield family, key, None
        else:
            if current != value:
                yield family, key, current if isinstance(current, bytes) else None


def _is_readable(store: RocksStore, family: Family, key: bytes) -> bool:
    try:
        store.get(family, [key])
    except StorageError:
        return False
    return True
