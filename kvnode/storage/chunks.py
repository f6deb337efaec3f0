"""Large values in chunks, most of which are written before the batch that stores their entry.

    staged, chunk by chunk --an entry that ends so is stored--> held --replaced, deleted--> gone
              '--it never comes, or a crash does---------------------------------------------^

A write holds the interpreter's lock, and of a megabyte that takes milliseconds in which a node
neither hears nor speaks. So the end of a record that is to come, or of a hint, is staged in chunks,
and small operations run between them. The batch that brings the entry then stores its beginning,
and where the rest is.

    mark       00 | u64 number               -> u16 chunks | their title; while they are staged
    title      01 | entry's key | u64 number -> u16 chunks; a hint's begins with 02
    chunk      title | u16 place             -> bytes
    reference  FF "chunks1" | u64 number | u16 chunks | beginning of the entry: in its own place

A batch takes along the chunks of what it replaces, as far as these are known: whoever writes over
an entry has read it, as a rule just before. All others are found by a sweep, which asks for each
title whether its entry names it: once in each life of a store, some titles at a time, and again
whenever something may have been missed. All of this is in one log, in order: a reference is there
only with its chunks, and what has a mark has no reference.

Laws (tests/unit/storage/test_chunks.py): what is read is what was written, whole, whatever was
staged; no chunk outlives its entry for good, whatever was forgotten and wherever a crash came; to
open a store costs what was under way; where a chunk is missing a record's own checksum refuses what
is left, and nobody takes it for absent. A store that never had a large value has nothing of this.
Left out: what is staged, and when the next chunk is due (kvnode.runtime.disk.staging).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple

from kvnode.core.batch import Change, Family, Range
from kvnode.core.constants import SCAN_BYTES
from kvnode.storage.port import CHUNK_REFERENCE, Found, StorageError
from kvnode.storage.rocks import CHUNKS, UNKNOWN, RocksStore

CHUNK_BYTES = 64 << 10
_MET_MAX = 4_096
"""Far more than a turn reads."""
_SWEPT = 128
"""Titles that are looked at together: some milliseconds."""
_MARK, _FIRST_TITLE = b"\x00", b"\x01"
_SPACES = {Family.RECORDS: b"\x01", Family.HINTS: b"\x02"}
"""What may be in chunks, and how the titles of these begin."""
_FAMILIES = {space[0]: family for family, space in _SPACES.items()}
_BEHIND = b"\xff" * 3
"""Behind a title this is past all its chunks."""
_END = b"\x00\x01"
"""Of a key within another, where 00 is written as 00 FF: so their order is that of the records."""
_FIRST = CHUNK_REFERENCE[0]
_WHERE = Struct("<QH")
_HEAD = len(CHUNK_REFERENCE) + _WHERE.size
_Place = tuple[Family, bytes]
"""Of an entry."""


class _Chunks(NamedTuple):
    """The end of an entry."""

    number: int
    total: int
    title: bytes

    @property
    def names(self) -> list[bytes]:
        """Their keys, in order."""
        return [self.title + place.to_bytes(2) for place in range(self.total)]

    @property
    def mark(self) -> Change:
        """What says that they are staged."""
        return (CHUNKS, _MARK + self.number.to_bytes(8), self.total.to_bytes(2) + self.title)

    @property
    def begin(self) -> list[Change]:
        """What is written with the first of them."""
        return [self.mark, (CHUNKS, self.title, self.total.to_bytes(2))]

    @property
    def removal(self) -> list[Change]:
        """What removes them, their title and their mark."""
        return [(CHUNKS, name, None) for name in (self.mark[1], self.title, *self.names)]


class _Staged(NamedTuple):
    end: bytes
    chunks: _Chunks


class ChunkedStore(RocksStore):
    """A store whose large values may be in chunks; whoever uses it sees them whole."""

    __slots__ = (
        "_emptied", "_has_missed", "_left", "_met", "_met_before", "_staged", "_swept", "_waiting",
    )  # fmt: skip

    def __init__(self, *where: Any, read_only: bool = False, **how: Any) -> None:
        """Open the store as `RocksStore` does, and remove chunks of what never came."""
        super().__init__(*where, read_only=read_only, **how)
        self._staged: dict[_Place, _Staged] = {}
        """By their entries. Who takes one out decides what becomes of it."""
        self._waiting: set[int] = set()
        """Numbers of those that `let_go` has seen."""
        self._left: list[_Chunks] = []
        """What the next batch removes."""
        self._met: dict[bytes, None] = {}
        self._met_before: dict[bytes, None] = {}
        """Keys of entries in chunks that were read or written lately."""
        self._swept: bytes | None = _FIRST_TITLE
        """Up to where titles were looked at; None: all were."""
        self._has_missed = False
        """Chunks may be left of what was replaced: there is to be another sweep."""
        self._emptied = 0
        """How often ranges of entries were emptied."""
        if self.has_chunks and not read_only:
            self._remove_staged()

    def stage(self, family: Family, key: bytes, end: bytes) -> Iterator[None]:
        """Write the end of what will be stored under a key, a chunk at each step.

        Raises: StorageError. It is stored whole then.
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
                super().write([*([] if place else chunks.begin), (CHUNKS, name, chunk)])
                has_begun = True
                yield
                if emptied != self._emptied:
                    return  # some may be gone with the range
            self._let_go((family, key))
            self._staged[family, key] = _Staged(end, chunks)
            is_staged = True
        finally:
            if has_begun and not is_staged:  # else the next to begin may have the same number
                self._left.append(chunks)

    def let_go(self) -> None:
        """Forget what was staged before the last call and has not come. For any one thread."""
        for place, staged in [*self._staged.items()]:
            if staged.chunks.number in self._waiting:
                self._let_go(place)
        self._waiting = {staged.chunks.number for staged in [*self._staged.values()]}
        if len(self._met) > _MET_MAX:
            self._has_missed |= bool(self._met_before)
            self._met_before, self._met = self._met, {}

    def sweep(self) -> None:
        """Look at some titles more, if it is time, and remove the chunks that no entry names. For
        any one thread. Raises: StorageError, and the next call goes on from there."""
        if not self.has_chunks:
            self._swept = None  # whatever comes from here on is known
        elif self._swept is None and self._has_missed:
            self._swept, self._has_missed = _FIRST_TITLE, False
        for _ in range(_SWEPT):
            found = [] if self._swept is None else super().scan(CHUNKS, self._swept, None, 1)
            if not found:
                self._swept = None
                return
            title = _title_in(found[0][0])
            if not self._is_named(title):
                super().write([], [(CHUNKS, title, title + _BEHIND)])
            self._swept = title + _BEHIND

    def write(self, changes: list[Change], ranges: Sequence[Range] = ()) -> None:
        """As `RocksStore`; chunks come and go with their entries."""
        if not self.has_chunks or not self._concerns(changes, ranges):
            super().write(changes, ranges)  # nearly always
            return
        # Of several changes of a key the last one wins.
        entries = {(family, key): value for family, key, value in changes if family in _SPACES}
        if any(family in _SPACES for family, _, _ in ranges):
            self._emptied += 1
            for place in [*self._staged]:
                self._let_go(place)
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
            super().write(now, [*ranges, *_of_chunks(ranges)])
        except StorageError:
            self._staged |= staged  # the same batch may come again
            self._left += left
            raise
        for _, key in entries:
            self._met.pop(key, None)
            self._met_before.pop(key, None)
        self._met.update((key, None) for _, key in staged)

    def get(self, family: Family, keys: list[bytes]) -> list[Found]:
        """As `RocksStore`."""
        found: list[Any] = super().get(family, keys)
        if family in _SPACES and self.has_chunks:
            for at in [at for at, value in enumerate(found) if value and value[0] == _FIRST]:
                found[at] = self._whole(family, keys[at], found[at])
        return found

    def cold(self, family: Family, keys: Sequence[bytes]) -> list[bytes]:
        """As `RocksStore`. What is in chunks is taken to be on the disk."""
        if family is not Family.RECORDS or not self.has_chunks:
            return super().cold(family, keys)
        look: Any = self._families[family].key_may_exist
        seen = [(key, look(key, True)) for key in keys]
        return [key for key, it in seen if it == UNKNOWN or (it[1] and it[1][0] == _FIRST)]

    def known_large(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of `keys` of which it is known that what is stored is in chunks."""
        if not self.has_chunks:
            return []
        return [key for key in keys if key in self._met or key in self._met_before]

    def scan_what_reads(
        self,
        family: Family,
        start: bytes,
        end: bytes | None,
        limit: int,
        *,
        is_reverse: bool = False,
    ) -> tuple[list[tuple[bytes, bytes]], StorageError | None]:
        """As `RocksStore`."""
        pairs, error = super().scan_what_reads(family, start, end, limit, is_reverse=is_reverse)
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

    def _whole(self, family: Family, key: bytes, value: bytes) -> bytes:
        """Return the entry that is stored so. Raises: StorageError."""
        if (chunks := _chunks_in(family, key, value)) is None:
            return value
        self._met[key] = None
        found: list[Any] = super().get(CHUNKS, chunks.names)
        return b"".join([value[_HEAD:], *filter(None, found)])

    def _concerns(self, changes: list[Change], ranges: Sequence[Range]) -> bool:
        """Say whether a batch may have to do with chunks."""
        if self._staged or self._left or ranges:
            return True
        keys = [key for _, key, _ in changes]
        is_new = self._met.keys().isdisjoint(keys) and self._met_before.keys().isdisjoint(keys)
        return not is_new

    def _take(self, entries: Mapping[_Place, bytes | None]) -> dict[_Place, _Staged]:
        """Take out what is staged of these very entries."""
        taken = {}
        for place, staged in [*self._staged.items()]:
            value = entries.get(place)
            is_its_own = value is not None and value.endswith(staged.end)
            if is_its_own and self._staged.pop(place, None) is not None:  # no other thread took it
                taken[place] = staged
        return taken

    def _take_left(self) -> list[_Chunks]:
        """Take out what is to be removed: once, though two threads write."""
        left: list[_Chunks] = []
        with suppress(IndexError):
            while True:
                left.append(self._left.pop())
        return left

    def _let_go(self, place: _Place) -> None:
        if (staged := self._staged.pop(place, None)) is not None:
            self._left.append(staged.chunks)

    def _replaced(self, entries: Mapping[_Place, bytes | None]) -> Iterator[_Chunks]:
        """Yield the chunks of what is stored there, as far as they are known."""
        for family, key in entries:
            if key not in self._met and key not in self._met_before:
                continue
            try:
                (value,) = super().get(family, [key])
            except StorageError:  # whoever has read it was told
                self._has_missed = True
                continue
            if isinstance(value, bytes) and (chunks := _chunks_in(family, key, value)) is not None:
                yield chunks

    def _is_named(self, title: bytes) -> bool:
        """Say whether an entry is in these chunks, or may yet be. Raises: StorageError."""
        family, key, number = _split(title)
        # In this order: a batch that stores the entry takes the mark away.
        if super().get(CHUNKS, [_MARK + number]) != [None]:
            return True
        (value,) = super().get(family, [key])
        chunks = _chunks_in(family, key, value) if isinstance(value, bytes) else None
        return chunks is not None and chunks.title == title

    def _remove_staged(self) -> None:
        """Remove all that has a mark."""
        while marks := super().scan(CHUNKS, _MARK, _FIRST_TITLE, 100):
            for name, value in marks:
                number, total = int.from_bytes(name[1:]), int.from_bytes(value[:2])
                self.write_patiently(_Chunks(number, total, value[2:]).removal)


def _chunks_of(family: Family, key: bytes, number: int, total: int) -> _Chunks:
    title = _SPACES[family] + _escaped(key) + _END + number.to_bytes(8)
    return _Chunks(number, total, title)


def _chunks_in(family: Family, key: bytes, value: bytes) -> _Chunks | None:
    """Return where the end is of what is stored under a key; None: it is stored whole."""
    if not value.startswith(CHUNK_REFERENCE):
        return None
    return _chunks_of(family, key, *_WHERE.unpack_from(value, len(CHUNK_REFERENCE)))


def _title_in(name: bytes) -> bytes:
    """Return the title that a chunk's key begins with, or is."""
    return name[: name.index(_END) + len(_END) + 8]


def _split(title: bytes) -> tuple[Family, bytes, bytes]:
    """Return whose title it is, and its number."""
    end = title.index(_END)
    key = title[1:end].replace(b"\x00\xff", b"\x00")
    return _FAMILIES[title[0]], key, title[end + len(_END) :]


def _reference(staged: _Staged, entry: bytes) -> bytes:
    """Return what is stored in the place of an entry."""
    number, total, _ = staged.chunks
    return CHUNK_REFERENCE + _WHERE.pack(number, total) + entry[: -len(staged.end)]


def _of_chunks(ranges: Sequence[Range]) -> Iterator[Range]:
    """Yield where the chunks of emptied ranges are."""
    for family, start, end in ranges:
        if (space := _SPACES.get(family)) is not None:
            last = bytes([space[0] + 1]) if end is None else space + _escaped(end)
            yield CHUNKS, space + _escaped(start), last


def _escaped(key: bytes) -> bytes:
    return key.replace(b"\x00", b"\x00\xff")
