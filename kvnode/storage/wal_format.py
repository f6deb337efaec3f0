"""The record format of RocksDB's logs and manifest, and a check for headers that it mishandles.

Records are split into fragments, which are packed into blocks. Fragment types above `LAST` belong
to recycled logs, which kvnode never uses, but one flipped bit can produce such a type. RocksDB then
reads the same position forever with the GIL held. If it is a log's first fragment, RocksDB silently
drops the whole log as outdated. It also silently drops everything after a corrupt length that
points past the end of the file, which looks like a torn write.

`disarm` looks for both cases before every opening. In a log, it replaces the header by one that
fails its checksum, which RocksDB does report. A damaged manifest is an error. So whatever invalid
header a file has, opening the store terminates and reports it. RocksDB verifies all other
checksums.

The format is that of `log_format.h` and `log_reader.cc` in RocksDB 9.8.4.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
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
_HEADER = Struct("<HB")
"""The length and type fields of a fragment header."""
_ALL, _POLYNOMIAL, _MASKED_BY = 0xFFFF_FFFF, 0x82F6_3B78, 0xA282_EAD8
"""Constants of the checksum, a CRC-32C of type and content that is rotated and offset."""
_DAMAGED = _HEADER.pack(0, 0x7F)
"""The length and type that overwrite an invalid header, so that RocksDB reports a checksum
error.
"""


def disarm(store: Path, *, may_write: bool) -> None:
    """Overwrite the invalid log record headers that would make RocksDB hang or silently drop data.

    This reads the logs and the manifest, and takes about 0.3 us per fragment.

    Raises:
        StorageDamaged: The manifest has an invalid header, or a log has one and `may_write` is
            false.
    """
    for manifest in _manifest(store):
        for at in _strange_headers(manifest):
            raise StorageDamaged(f"{manifest.name} is damaged at byte {at}")
    for log in store.glob("[0-9]*.log"):
        for at in _strange_headers(log):
            if not may_write:
                raise StorageDamaged(f"{log.name} is damaged at byte {at}")
            with log.open("r+b") as file:
                os.pwrite(file.fileno(), _DAMAGED, at)


def _manifest(store: Path) -> list[Path]:
    """Return the current manifest in a list, which is empty if it is missing."""
    with suppress(OSError):
        named = (store / "CURRENT").read_bytes().strip()
        return [file for file in store.glob("MANIFEST-*") if os.fsencode(file.name) == named]
    return []


def _strange_headers(file: Path) -> Iterator[int]:
    """Yield the offsets of invalid length and type fields.

    At most one is yielded per block, because RocksDB skips the rest of a block after a bad
    checksum.
    """
    start = 0
    with suppress(OSError), file.open("rb") as log:  # RocksDB reports unreadable files
        while block := log.read(BLOCK_BYTES):
            at = 0
            while len(block) - at >= HEADER_BYTES:
                length, kind = _HEADER.unpack_from(block, at + 4)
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
    stored = int.from_bytes(fragment[:4], "little") - _MASKED_BY
    wanted = ~(stored >> 17 & 0x7FFF | stored << 15) & _ALL
    table, crc = _crc_table(), _ALL
    for byte in fragment[HEADER_BYTES - 1 :]:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
        if crc == wanted:
            return True
    return False


@cache
def _crc_table() -> Sequence[int]:
    """Return the CRC-32C lookup table."""
    table = [*range(256)]
    for _ in range(8):
        table = [crc >> 1 ^ (_POLYNOMIAL if crc & 1 else 0) for crc in table]
    return table
