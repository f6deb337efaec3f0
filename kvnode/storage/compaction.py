"""Having a store give back the room of what was deleted or replaced: the calls for it.

Looked at every few seconds, also while nobody writes. When it is worth what it costs is decided in
kvnode.storage.compaction_policy. Laws: nothing here waits for the disk; nothing of what is stored
changes.
Tests: tests/unit/storage/test_compaction.py. Left out: RocksDB itself (kvnode.storage.rocks).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from kvnode.core.batch import Change, Family
from kvnode.storage import compaction_policy
from kvnode.storage.port import BEHIND_ALL, StorageStalled

MERGED_FROM = 4
"""New files that are merged together, as a rule."""
CALM_LOOKS = 12
"""Ranges are emptied one after another while copies move. So many looks after the last of them, a
minute or so, they give their room back, unless it is needed before: to have RocksDB merge, and to
end that, takes some 50 ms each, in which the whole node stands still."""
_UNDER_WAY = (
    "mem-table-flush-pending", "num-running-flushes", "compaction-pending",
    "num-running-compactions",
)  # fmt: skip


class CompactableStore(Protocol):
    """What is tidied: see kvnode.storage.rocks."""

    @property
    def families(self) -> Sequence[Family]:
        """All that it has."""

    def figure(self, family: Family, name: str) -> int:
        """Return one of its figures of a family."""

    def last_write(self) -> int:
        """Return the number of the latest change."""

    def count(self) -> int:
        """Return about how many records there are."""

    def size_bytes(self) -> int:
        """Return about how many bytes all take."""

    def set_options(self, family: Family, options: dict[str, str]) -> None:
        """Change how a family is kept."""

    def write_out(self, family: Family) -> None:
        """Have what is in memory written into files, soon."""

    def write(self, changes: list[Change]) -> None:
        """Apply changes."""


class Compactor:
    """What was begun to give a store's room back."""

    __slots__ = ("_calm", "_collected", "_merges_each", "_path", "_written", "has_emptied")

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written = 0
        """The latest change at the last look."""
        self._merges_each = False
        """Whether each new file of records is merged at once."""
        self._collected: set[Family] = set()
        """Whose merges collect superseded large records."""
        self.has_emptied = False
        """A range of records was emptied since the last look: nobody knows how much that frees."""
        self._calm: int | None = None
        """How many looks ago that was; None: its room was asked for."""

    def look(self, store: CompactableStore) -> None:
        """Begin and end what is due. Raises: StorageError."""
        free = compaction_policy.free_bytes(self._path)
        self._write_out_changes(store, free)
        for family in store.families:
            self._collect(store, family, free)

    def _write_out_changes(self, store: CompactableStore, free: int) -> None:
        """Have what is in memory meet what it deletes or replaces, once that frees much."""
        written = store.last_write()
        # Where writes go on, files come by themselves, and new records are no reason for more.
        what = "entries" if written == self._written else "deletes"
        changed = store.figure(Family.RECORDS, f"num-{what}-active-mem-table")
        size = store.size_bytes()
        is_due = self._is_emptied_due(is_needed=free < size) or compaction_policy.are_changes_due(
            changed, records=store.count(), size=size, free=free
        )
        # Records, and what the large ones are in.
        families = [Family.RECORDS, *store.families[len(Family) :]]
        is_under_way = any(store.figure(each, name) for each in families for name in _UNDER_WAY)
        merges_each = is_due or (self._merges_each and is_under_way)
        if merges_each != self._merges_each:
            most = 1 if merges_each else MERGED_FROM
            for each in families:
                store.set_options(each, {"level0_file_num_compaction_trigger": str(most)})
        self._written, self._merges_each = written, merges_each
        if is_due:
            for each in reversed(families):  # no record before what it is in
                store.write_out(each)

    def _is_emptied_due(self, *, is_needed: bool) -> bool:
        """Say whether ranges that were emptied are to give their room back now."""
        if self.has_emptied:
            self.has_emptied, self._calm = False, 0
        elif self._calm is not None:
            self._calm += 1
        if self._calm is None or not (is_needed or self._calm >= CALM_LOOKS):
            return False
        self._calm = None
        return True

    def _collect(self, store: CompactableStore, family: Family, free: int) -> None:
        """Have superseded large records collected, where they are much."""
        # Not always: each merge of the tables, however small these are, then writes the oldest of
        # all large records anew.
        size = store.figure(family, "live-blob-file-size")
        superseded = store.figure(family, "live-blob-file-garbage-size")
        is_on = family in self._collected
        if (
            compaction_policy.is_collecting_due(superseded, size=size, free=free, is_on=is_on)
            != is_on
        ):
            self._collected ^= {family}
            share = compaction_policy.collected_share(size=size, free=free)
            options = {
                "enable_blob_garbage_collection": str(not is_on).lower(),
                "blob_garbage_collection_age_cutoff": f"{share:.3f}",
            }
            store.set_options(family, options)
        if family in self._collected and compaction_policy.is_short(size=size, free=free):
            # A merge of all tables of a level: a file of deletions from end to end brings it.
            with suppress(StorageStalled):  # the next look tries again
                store.write([(family, b"", None), (family, BEHIND_ALL, None)])
                store.write_out(family)
