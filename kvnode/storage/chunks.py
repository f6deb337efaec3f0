"""Stores large values in chunks, most of which are written before the batch that stores the entry.

    staged chunk by chunk --the entry is stored--> referenced --replaced or deleted--> removed
              '--the entry never arrives, or the node crashes------------------------------^

A RocksDB write holds the GIL. For a megabyte that takes milliseconds, during which the node does no
network I/O. The tail of a large record or hint is therefore *staged* in chunks beforehand, and
small operations run between them. The entry's own batch then stores only its beginning and a
reference.

    mark       00 | u64 number               -> u16 chunk count | title; exists while staged
    title      01 | entry's key | u64 number -> u16 chunk count; a hint's title starts with 02
    chunk      title | u16 index             -> bytes
    reference  FF "chunks1" | u64 number | u16 chunk count | beginning of the entry;
               stored as the entry's value

A batch deletes the chunks of the entries that it replaces, if it knows of them. It usually does,
because a writer reads an entry just before overwriting it. A sweep finds all others by checking
whether each title's entry still refers to it. It runs in small steps, once after the store is
opened and again whenever chunks may have been missed. All these writes go through one log in order,
so a reference never exists without its chunks, and marked chunks have no reference.

Invariants:
- A read returns exactly what was written, whatever was staged.
- Every chunk without an entry is eventually removed, wherever a crash happened.
- The cost of opening a store depends only on the values that were being staged.
- If a chunk is missing, the record's checksum fails. The record is never treated as absent.
- A get leaves it to that checksum to verify a record's chunks, which are never overwritten. Scans,
  compactions and reads of hints verify RocksDB's checksums too.
- A store that never held a large value has no chunks column family.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple

from kvnode.core.base.batch import Change, Family, Range
from kvnode.core.base.spans import END, Span
from kvnode.core.constants import SCAN_BYTES
from kvnode.storage.port import CHUNK_REFERENCE, Found, StorageError
from kvnode.storage.rocks import CHUNKS, RocksStore

CHUNK_BYTES = 64 << 10
_RECENT_MAX = 4_096
"""How many keys of recently used chunked values are remembered.

This is far more than the node reads in one turn (one batch of events).
"""
_SWEPT = 128
"""The number of chunked values that one step of the orphan sweep checks, in a few milliseconds."""
_MARK, _FIRST_TITLE = b"\x00", b"\x01"
_SPACES = {Family.RECORDS: b"\x01", Family.HINTS: b"\x02"}
"""The column families whose values can be chunked, each with the first byte of its chunk keys."""
_FAMILIES = {space[0]: family for family, space in _SPACES.items()}
_BEHIND = b"\xff" * 3
"""Appended to the key prefix (title) of a value's chunks, this sorts after all of those chunks."""
_END = b"\x00\x01"
"""Terminates the entry's key inside a chunk key.

A 00 byte in the entry's key is escaped as 00 FF, which preserves key order.
"""
_FIRST = CHUNK_REFERENCE[0]
_WHERE = Struct("<QH")
_HEAD = len(CHUNK_REFERENCE) + _WHERE.size
_Place = tuple[Family, bytes]
"""The column family and key of an entry."""


class _Chunks(NamedTuple):
    """Identifies the chunks that hold the tail of one large record or hint."""

    number: int
    total: int
    title: bytes

    @property
    def names(self) -> list[bytes]:
        """The keys of the chunks, in order."""
        return [self.title + place.to_bytes(2) for place in range(self.total)]

    @property
    def mark(self) -> Change:
        """The write that marks the chunks as staged: stored, but not yet referenced by an entry."""
        return (CHUNKS, _MARK + self.number.to_bytes(8), self.total.to_bytes(2) + self.title)

    @property
    def begin(self) -> list[Change]:
        """The writes that accompany the first chunk: the staging marker and the header key
        (title).
        """
        return [self.mark, (CHUNKS, self.title, self.total.to_bytes(2))]

    @property
    def removal(self) -> list[Change]:
        """The deletes that remove the chunks, their header key (title) and their staging marker."""
        return [(CHUNKS, name, None) for name in (self.mark[1], self.title, *self.names)]


class _Staged(NamedTuple):
    end: bytes
    chunks: _Chunks


class ChunkedStore(RocksStore):
    """A store that keeps large values in chunks, and returns them reassembled."""

    __slots__ = (
        "_emptied", "_has_missed", "_left", "_recent", "_recent_before", "_staged", "_swept",
        "_waiting",
    )  # fmt: skip

    def __init__(self, *where: Any, read_only: bool = False, **how: Any) -> None:
        """Open the store like `RocksStore`, and delete chunks whose record or hint was never
        stored.
        """
        super().__init__(*where, read_only=read_only, **how)
        self._staged: dict[_Place, _Staged] = {}
        """Values whose chunks are written but whose entry is not, by column family and key.

        The thread that pops an item is responsible for its chunks.
        """
        self._waiting: set[int] = set()
        """The ids of the values that were already staged when `drop_unclaimed` last ran."""
        self._left: list[_Chunks] = []
        """Abandoned chunks, which the next write batch deletes."""
        self._recent: dict[bytes, None] = {}
        self._recent_before: dict[bytes, None] = {}
        """The keys of chunked entries that were recently read or written, in two generations."""
        self._swept: bytes | None = _FIRST_TITLE
        """The chunk key at which the sweep for orphaned chunks continues; None if it has
        finished.
        """
        self._has_missed = False
        """Whether overwrites may have left orphaned chunks behind, so that another sweep is due."""
        self._emptied = 0
        """The number of range deletions so far."""
        if self.has_chunks and not read_only:
            self._remove_staged()

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Write the tail of a large record or hint in advance, one chunk per step of the iterator.

        Raises:
            StorageError: A chunk could not be written. The entry is then stored unchunked.
        """
        if not end:
            return
        if not self.has_chunks:
            self.add_chunks()
        chunks = _chunks_of(family, key, self.last_write(), -(-len(end) // CHUNK_BYTES))
        emptied, has_begun, is_staged = self._emptied, False, False
        try:
            for place, name in enumerate(chunks.names):
                chunk = end[place * CHUNK_BYTES : (place + 1) * CHUNK_BYTES]
                # The chunks count with their entry, or an overwrite would look like a removal.
                self.compactor.garbage.count(freed=0, added=-len(chunk))
                super().write([*([] if place else chunks.begin), (CHUNKS, name, chunk)])
                has_begun = True
                yield
                if emptied != self._emptied:
                    return  # a range deletion since the last step may have removed some chunks
            self._abandon((family, key))
            self._staged[family, key] = _Staged(end, chunks)
            is_staged = True
        finally:
            # If no chunk was written, delete nothing: the next value may get the same id.
            if has_begun and not is_staged:
                self._left.append(chunks)

    def drop_unclaimed(self) -> None:
        """Abandon staged chunks that have waited for their entry since the previous call.

        Any thread may call this method, but only one thread may do so.
        """
        for place, staged in [*self._staged.items()]:
            if staged.chunks.number in self._waiting:
                self._abandon(place)
        self._waiting = {staged.chunks.number for staged in [*self._staged.values()]}
        if len(self._recent) > _RECENT_MAX:
            self._has_missed |= bool(self._recent_before)
            self._recent_before, self._recent = self._recent, {}

    def sweep(self) -> None:
        """Run one step of the sweep that deletes orphaned chunks, if a sweep is due.

        Any thread may call this method, but only one thread may do so.

        Raises:
            StorageError: A read or write failed. The next call continues from the same key.
        """
        if not self.has_chunks:
            self._swept = None  # all future chunks will be tracked from the start
        elif self._swept is None and self._has_missed:
            self._swept, self._has_missed = _FIRST_TITLE, False
        for _ in range(_SWEPT):
            found = [] if self._swept is None else super().scan(CHUNKS, self._swept, None, 1)
            if not found:
                self._swept = None
                return
            title = _title_in(found[0][0])
            if not self._is_referenced(title):
                super().write([], [(CHUNKS, title, title + _BEHIND)])
            self._swept = title + _BEHIND

    def write(self, changes: list[Change], ranges: Sequence[Range] = (), freed: int = 0) -> None:
        """Like `RocksStore.write`, but also maintain the chunks of large values.

        An entry whose tail was written in advance is stored as a reference to those chunks. The
        chunks of overwritten entries are deleted.
        """
        if not self.has_chunks or not self._concerns(changes, ranges):
            super().write(changes, ranges, freed)  # the usual case
            return
        # If a key is changed several times, the last change wins.
        entries = {(family, key): value for family, key, value in changes if family in _SPACES}
        if any(family in _SPACES for family, _, _ in ranges):
            self._emptied += 1
            for place in [*self._staged]:
                self._abandon(place)
        staged = self._take(entries)
        left = self._take_left()
        now = [change for change in changes if change[0] not in _SPACES]
        for chunks in (*left, *self._replaced(entries)):
            now += chunks.removal
        for place, value in entries.items():
            if place in staged:
                now.append((CHUNKS, staged[place].chunks.mark[1], None))
                value = _reference(staged[place], value or b"")
            now.append((*place, value))
        try:
            freed += CHUNK_BYTES * sum(chunks.total for chunks in left)
            super().write(now, [*ranges, *_of_chunks(ranges)], freed)
        except StorageError:
            self._staged |= staged  # the same batch may be retried
            self._left += left
            raise
        self.compactor.garbage.count(freed=0, added=sum(len(one.end) for one in staged.values()))
        for _, key in entries:
            self._recent.pop(key, None)
            self._recent_before.pop(key, None)
        self._recent.update((key, None) for _, key in staged)

    def get(self, family: Family, keys: list[bytes]) -> list[Found]:
        """Like `RocksStore.get`, but reassemble chunked values."""
        found: list[Any] = super().get(family, keys)
        if family in _SPACES and self.has_chunks:
            for at in [at for at, value in enumerate(found) if value and value[0] == _FIRST]:
                found[at] = self._whole(
                    family, keys[at], found[at], verifies=family is Family.HINTS
                )
        return found

    def peek(self, family: Family, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Like `RocksStore.peek`, but a chunked value never counts as being in memory."""
        found = super().peek(family, keys)
        if family in _SPACES and self.has_chunks:
            for key, value in found.items():
                if value and value[0] == _FIRST:
                    found[key] = None
        return found

    def chunked_heads(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the beginnings of the chunked records whose references are in memory."""
        found = super().peek(Family.RECORDS, keys) if self.has_chunks else {}
        return {key: value[_HEAD:] for key, value in found.items() if value and value[0] == _FIRST}

    def known_large(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` whose values are known to be chunked."""
        return [key for key in keys if key in self._recent or key in self._recent_before]

    def scan_readable(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
        fills_cache: bool = True,
    ) -> tuple[list[tuple[bytes, bytes]], StorageError | None]:
        """Like `RocksStore.scan_readable`, but reassemble chunked values."""
        pairs, error = super().scan_readable(
            family, start, end, limit, is_reverse=is_reverse, fills_cache=fills_cache
        )
        if family not in _SPACES or not self.has_chunks:
            return pairs, error
        whole: list[tuple[bytes, bytes]] = []
        size = 0
        for key, value in pairs:
            if size >= SCAN_BYTES:
                return whole, None
            try:
                whole.append((key, self._whole(family, key, value)))
            except StorageError as exc:
                return whole, exc
            size += len(key) + len(whole[-1][1])
        return whole, error

    def _whole(self, family: Family, key: bytes, value: bytes, *, verifies: bool = True) -> bytes:
        """Return the full entry for a stored value. Raise StorageError if a chunk is unreadable."""
        if (chunks := _chunks_in(family, key, value)) is None:
            return value
        self._recent[key] = None
        if verifies:
            found: list[Any] = super().get(CHUNKS, chunks.names)
        else:
            # Reading the title verifies and caches the table blocks that lead to the chunks.
            super().get(CHUNKS, [chunks.title])
            found = self.get_unverified(CHUNKS, chunks.names)
        return b"".join([value[_HEAD:], *filter(None, found)])

    def _concerns(self, changes: list[Change], ranges: Sequence[Range]) -> bool:
        """Return whether a batch may affect any chunks."""
        if self._staged or self._left or ranges:
            return True
        keys = [key for _, key, _ in changes]
        is_new = self._recent.keys().isdisjoint(keys) and self._recent_before.keys().isdisjoint(
            keys
        )
        return not is_new

    def _take(self, entries: Mapping[_Place, bytes | None]) -> dict[_Place, _Staged]:
        """Remove and return the staged (already written) tails that belong to these entries."""
        taken = {}
        for place, staged in [*self._staged.items()]:
            value = entries.get(place)
            is_its_own = value is not None and value.endswith(staged.end)
            if is_its_own and self._staged.pop(place, None) is not None:  # no other thread took it
                taken[place] = staged
        return taken

    def _take_left(self) -> list[_Chunks]:
        """Remove and return the abandoned chunks. If two threads call this, only one gets each."""
        left: list[_Chunks] = []
        with suppress(IndexError):
            while True:
                left.append(self._left.pop())
        return left

    def _abandon(self, place: _Place) -> None:
        if (staged := self._staged.pop(place, None)) is not None:
            self._left.append(staged.chunks)

    def _replaced(self, entries: Mapping[_Place, bytes | None]) -> Iterator[_Chunks]:
        """Yield the chunks of the old values that these entries overwrite, as far as they are
        known.
        """
        for family, key in entries:
            if key not in self._recent and key not in self._recent_before:
                continue
            try:
                (value,) = super().get(family, [key])
            except StorageError:  # the caller that read the entry already got this error
                self._has_missed = True
                continue
            if isinstance(value, bytes) and (chunks := _chunks_in(family, key, value)) is not None:
                yield chunks

    def _is_referenced(self, title: bytes) -> bool:
        """Return whether the chunks with key prefix `title` are in use: referenced, or still
        staged.

        Raises:
            StorageError: The staging marker or the entry is unreadable.
        """
        family, key, number = _split(title)
        # Check the staging marker first, because the batch that stores the entry removes the
        # marker.
        if super().get(CHUNKS, [_MARK + number]) != [None]:
            return True
        (value,) = super().get(family, [key])
        chunks = _chunks_in(family, key, value) if isinstance(value, bytes) else None
        return chunks is not None and chunks.title == title

    def _remove_staged(self) -> None:
        """Delete all chunks that are still marked as staged, because their entry was never
        stored.
        """
        while marks := super().scan(CHUNKS, _MARK, _FIRST_TITLE, 100):
            for name, value in marks:
                number, total = int.from_bytes(name[1:]), int.from_bytes(value[:2])
                self.write_blocking(_Chunks(number, total, value[2:]).removal)


def records_with_chunks_in(span: Span) -> Span:
    """Return a range of storage keys that includes every record with a chunk key in `span`."""
    space = _SPACES[Family.RECORDS]
    start, end = max(span[0], space), min(span[1], space + END)
    if start >= end:
        return b"", b""
    # Up to its first 00, an escaped key equals the key.
    first, last = (each[1:].partition(b"\x00")[0] for each in (start, end))
    return first, min(END, last + END)


def _chunks_of(family: Family, key: bytes, number: int, total: int) -> _Chunks:
    title = _SPACES[family] + _escaped(key) + _END + number.to_bytes(8)
    return _Chunks(number, total, title)


def _chunks_in(family: Family, key: bytes, value: bytes) -> _Chunks | None:
    """Return the chunks that a stored value refers to, or None if it is not chunked."""
    if not value.startswith(CHUNK_REFERENCE):
        return None
    return _chunks_of(family, key, *_WHERE.unpack_from(value, len(CHUNK_REFERENCE)))


def _title_in(name: bytes) -> bytes:
    """Return the key prefix (title) that all chunks of one value share, given any of their keys."""
    return name[: name.index(_END) + len(_END) + 8]


def _split(title: bytes) -> tuple[Family, bytes, bytes]:
    """Split a chunk key prefix (title) into the entry's column family, its key and the value's
    id.
    """
    end = title.index(_END)
    key = title[1:end].replace(b"\x00\xff", b"\x00")
    return _FAMILIES[title[0]], key, title[end + len(_END) :]


def _reference(staged: _Staged, entry: bytes) -> bytes:
    """Return the value to store for a chunked entry: a reference to its chunks, then its first
    bytes.
    """
    number, total, _ = staged.chunks
    return CHUNK_REFERENCE + _WHERE.pack(number, total) + entry[: -len(staged.end)]


def _of_chunks(ranges: Sequence[Range]) -> Iterator[Range]:
    """Yield the chunk key ranges that correspond to deleted entry ranges."""
    for family, start, end in ranges:
        if (space := _SPACES.get(family)) is not None:
            last = bytes([space[0] + 1]) if end is None else space + _escaped(end)
            yield CHUNKS, space + _escaped(start), last


def _escaped(key: bytes) -> bytes:
    return key.replace(b"\x00", b"\x00\xff")
