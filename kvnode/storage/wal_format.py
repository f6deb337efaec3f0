"""The format that RocksDB's write-ahead logs and its manifest share, and what it must not meet.

Records lie in fragments, fragments in blocks. Types above `LAST` are of logs that are used again;
ours never are. One flipped bit makes such a type, and there RocksDB reads the same place for ever,
with the interpreter lock held; in a log's first fragment it takes the whole log for an older one,
and drops it without a word, as it does what follows a length that leads past the end: that looks
like a write that a crash cut. So both are looked for before any opening: a log gets a header there
that no checksum bears, which RocksDB does tell of; a manifest that is damaged is as good as none.

Laws (tests/unit/storage/test_wal_format.py): whatever header a log or the manifest has that none
can have, an opening comes back, and tells of it.
Source: RocksDB's `log_format.h` and `log_reader.cc`, 9.8.4.
Left out: all other checksums, which RocksDB verifies.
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
"""No fragment of a record crosses from one block to the next."""
HEADER_BYTES = 7
"""Of a fragment: checksum 4, length 2, type 1."""
NOTHING, WHOLE, FIRST, MIDDLE, LAST = range(5)
"""Types of fragments; of nothing is what was set aside, or never reached the disk."""
_HEADER = Struct("<HB")
"""Of that, length and type."""
_ALL, _POLYNOMIAL, _MASKED_BY = 0xFFFF_FFFF, 0x82F6_3B78, 0xA282_EAD8
"""Of the checksum: CRC-32C of type and content, rotated and added to."""
_DAMAGED = _HEADER.pack(0, 0x7F)
"""What no checksum bears: RocksDB has no meaning for this type."""


def disarm(store: Path, *, may_write: bool) -> None:
    """Have RocksDB come back from the logs and the manifest of a store that is to be opened.

    Cost: they are read; a third of a microsecond a fragment.

    Raises:
        StorageDamaged: the manifest has a header that none can have, or a log has and must not be
            written to.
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
    """Return the one that counts, if it is there."""
    with suppress(OSError):
        named = (store / "CURRENT").read_bytes().strip()
        return [file for file in store.glob("MANIFEST-*") if os.fsencode(file.name) == named]
    return []


def _strange_headers(file: Path) -> Iterator[int]:
    """Yield where a length and type lie that no fragment of ours can have; one a block: RocksDB
    leaves out the rest of a block in which a checksum is wrong."""
    start = 0
    with suppress(OSError), file.open("rb") as log:  # what does not read RocksDB tells of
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
    """Say whether all is there of a fragment that seems to be cut: then its length is wrong. Of cut
    ones it says so of one in 100,000. Cost: some 100 ns a byte, for the end of one block."""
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
    """Return what each byte does to a CRC-32C."""
    table = [*range(256)]
    for _ in range(8):
        table = [crc >> 1 ^ (_POLYNOMIAL if crc & 1 else 0) for crc in table]
    return table
