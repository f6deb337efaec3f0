"""Reads and writes the record format of RocksDB's logs and manifest.

Records are split into fragments, which are packed into blocks. Fragment types above `LAST` belong
to recycled logs, which kvnode never uses, but one flipped bit can produce such a type. RocksDB then
reads the same position forever with the GIL held. If it is a log's first fragment, RocksDB silently
drops the whole log as outdated. It also silently drops everything after a corrupt length that
points past the end of the file, which looks like a torn write. `check_headers` looks for both cases
before every opening, and RocksDB verifies all other checksums.

RocksDB cannot continue directly after a damaged record, so kvnode reads a damaged file itself. The
checksum is a CRC-32C, whose error identifies a single flipped bit in a fragment. Two flipped bits
are never taken for one, and arbitrary damage is in less than one of 16,000 cases.

The format is that of `log_format.h` and `log_reader.cc` in RocksDB 9.8.4.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from struct import Struct

from kvnode.storage.port import StorageDamaged

BLOCK_BYTES = 32_768
"""The size in bytes of a block in a RocksDB log. No record fragment crosses a block boundary."""
HEADER_BYTES = 7
"""The size of a fragment header: 4 bytes of checksum, 2 of length and 1 of type."""
NOTHING, WHOLE, FIRST, MIDDLE, LAST = range(5)
"""The fragment types. `NOTHING` is preallocated space, or data that never reached the disk."""
LOGS = "[0-9]*.log"
_HEADER = Struct("<IHB")
_ALL, _POLYNOMIAL, _MASKED_BY = 0xFFFF_FFFF, 0x82F6_3B78, 0xA282_EAD8
"""Constants of the checksum, a CRC-32C of type and content that is rotated and offset."""


@dataclass(slots=True)
class LogContents:
    """What could be read of a log or a manifest."""

    records: list[bytes] = field(default_factory=list)
    corrected: int = 0
    """The number of fragments in which one flipped bit was corrected."""
    is_whole: bool = True
    """False if a record is missing, other than one that a crash has cut off at the end."""


def current_manifest(store: Path) -> Path | None:
    """Return the manifest that the file CURRENT names, or None if there is none."""
    with suppress(OSError):
        named = (store / "CURRENT").read_bytes()
        found = (x for x in store.glob("MANIFEST-*") if os.fsencode(x.name) + b"\n" == named)
        return next(found, None)
    return None


def check_headers(store: Path) -> None:
    """Look for the invalid headers that would make RocksDB hang or silently drop data.

    This reads the logs and the manifest, and takes about 0.3 us per fragment.

    Raises:
        StorageDamaged: A file has such a header.
    """
    for file in filter(None, (current_manifest(store), *store.glob(LOGS))):
        for at in _strange_headers(file):
            raise StorageDamaged(f"{file.name} is damaged at byte {at}")


def read_records(file: Path) -> LogContents:
    """Return the intact and the correctable records of a file. This takes about 100 ns per byte."""
    contents = LogContents()
    begun: list[bytes] | None = None
    for kind, body in _fragments(file, contents):
        # A record that begins inside another, or continues none, has lost a fragment.
        contents.is_whole &= kind != NOTHING and (begun is None) == (kind in (WHOLE, FIRST))
        if kind == NOTHING:
            begun = None
        elif kind in (WHOLE, FIRST):
            begun = [body]
        elif begun is not None:
            begun.append(body)
        if kind in (WHOLE, LAST) and begun is not None:
            contents.records.append(b"".join(begun))
            begun = None
    return contents


def encode_records(records: Iterable[bytes]) -> bytes:
    """Return the content of a file with these records, exactly as RocksDB would write it."""
    data = bytearray()
    for record in records:
        at, is_first, is_last = 0, True, False
        while not is_last:
            if (room := -len(data) % BLOCK_BYTES) < HEADER_BYTES:
                data += bytes(room)
                room = BLOCK_BYTES
            body = record[at : at + room - HEADER_BYTES]
            at += len(body)
            is_last = at == len(record)
            kind = (WHOLE if is_last else FIRST) if is_first else (LAST if is_last else MIDDLE)
            data += _HEADER.pack(_masked(_crc(bytes([kind]) + body)), len(body), kind) + body
            is_first = False
    return bytes(data)


def _fragments(file: Path, contents: LogContents) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each fragment, and the type `NOTHING` for each damaged place."""
    has_hole = False
    for block in _blocks(file):
        at = 0
        if not block:
            yield NOTHING, b""
        while len(block) - at >= HEADER_BYTES:
            if not any(rest := block[at:]):
                has_hole = True  # It is only preallocated space unless a fragment follows.
                break
            if has_hole:
                has_hole = False
                yield NOTHING, b""
            fragment = _intact(rest) or _corrected(rest)
            end = HEADER_BYTES + _HEADER.unpack_from(fragment or rest)[1]
            if fragment:
                contents.corrected += not rest.startswith(fragment)
                yield fragment[HEADER_BYTES - 1], fragment[HEADER_BYTES:]
            elif end <= len(rest) or at + end > BLOCK_BYTES or _is_whole(rest):
                yield NOTHING, b""
                # Never search for the next header, because a user's value could imitate one.
                if len(rest) - end < HEADER_BYTES or not _intact(rest[end:]):
                    break
            at += end


def _blocks(file: Path) -> Iterator[bytes]:
    """Yield the blocks of a file, and empty bytes for one that the disk cannot read."""
    with file.open("rb", buffering=0) as log:
        for start in range(0, file.stat().st_size, BLOCK_BYTES):
            try:
                yield os.pread(log.fileno(), BLOCK_BYTES, start)
            except OSError:
                yield b""


def _intact(data: bytes) -> bytes:
    """Return the fragment with which `data` begins if it is valid, and otherwise empty bytes."""
    stored, length, kind = _HEADER.unpack_from(data)
    end = HEADER_BYTES + length
    is_valid = WHOLE <= kind <= LAST and end <= len(data)
    return data[:end] if is_valid and _masked(_crc(data[HEADER_BYTES - 1 : end])) == stored else b""


def _corrected(data: bytes) -> bytes:
    """Return the fragment with which `data` begins if one changed bit makes it valid."""
    stored, length, _ = _HEADER.unpack_from(data)
    end = HEADER_BYTES + length
    places = [*range(32, 48)]  # The checksum does not cover the length.
    if end <= len(data):
        computed = _crc(data[HEADER_BYTES - 1 : end])
        if (wrong := _masked(computed) ^ stored).bit_count() == 1:
            places.append(wrong.bit_length() - 1)
        error, effect = computed ^ _unmasked(stored), 1
        for place in range(8 * end - 1, 47, -1):
            effect = effect >> 1 ^ (_POLYNOMIAL if effect & 1 else 0)
            if effect == error:
                places.append(place)
    for place in reversed(places):
        changed = bytearray(data)
        changed[place // 8] ^= 1 << place % 8
        if fragment := _intact(bytes(changed)):
            return fragment
    return b""


def _strange_headers(file: Path) -> Iterator[int]:
    """Yield the offsets of invalid length and type fields, at most one for each block."""
    start = 0
    with suppress(OSError), file.open("rb") as log:  # RocksDB reports unreadable files
        while block := log.read(BLOCK_BYTES):
            at = 0
            while len(block) - at >= HEADER_BYTES:
                _, length, kind = _HEADER.unpack_from(block, at)
                end = at + HEADER_BYTES + length
                is_cut = end > len(block)
                if kind > LAST or end > BLOCK_BYTES or (is_cut and _is_whole(block[at:])):
                    yield start + at + 4
                    break
                if kind == NOTHING:
                    break
                at = end
            start += len(block)


def _is_whole(fragment: bytes) -> bool:
    """Return whether a log fragment that looks truncated is really complete, with a corrupt length.

    The test is whether some prefix matches the checksum. It is wrong for about one in 100,000
    truncated fragments. It costs about 100 ns per byte, for at most one block.
    """
    wanted = ~_unmasked(int.from_bytes(fragment[:4], "little")) & _ALL
    table, crc = _crc_table(), _ALL
    for byte in fragment[HEADER_BYTES - 1 :]:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
        if crc == wanted:
            return True
    return False


def _crc(data: bytes) -> int:
    table, crc = _crc_table(), _ALL
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ _ALL


def _masked(crc: int) -> int:
    return ((crc >> 15 | crc << 17) + _MASKED_BY) & _ALL


def _unmasked(stored: int) -> int:
    rotated = (stored - _MASKED_BY) & _ALL
    return (rotated >> 17 | rotated << 15) & _ALL


@cache
def _crc_table() -> Sequence[int]:
    """Return the CRC-32C lookup table."""
    table = [*range(256)]
    for _ in range(8):
        table = [crc >> 1 ^ (_POLYNOMIAL if crc & 1 else 0) for crc in table]
    return table
