"""The binary layout of a record. kvnode.core.versions.record describes the format."""

from __future__ import annotations

import struct
from typing import Any

FORMAT = 1
SEED = 0x6B766E6F  # The checksum seed: "kvno" in ASCII.
MASK = (1 << 64) - 1
"""A checksum is the first 64 bits of MurmurHash3's 128."""
TOMBSTONE, EXPLICIT, COMPRESSION_SHIFT = 1, 2, 4

HEAD = struct.Struct("<BBHH")
META = struct.Struct("<QQQ16sQIBBHQ")
CHECKSUMMED = struct.Struct("<QQQ16sQIBBH")
"""The layout of the metadata fields that a version's checksum covers: all of META except its last
field, the checksum itself.
"""
LAST = struct.Struct("<QQQ16sQIBBHQQH")
"""The layout of the metadata (META) of a record's last version, followed by the header of the
record's votes (VOTE_HEAD). The two are adjacent, so one call can unpack both.
"""
VOTE_HEAD = struct.Struct("<QH")
VOTE = struct.Struct("<IB")
PAIR = struct.Struct("<QQ")
"""An entry of a causal context: an actor and a counter."""


def metadata_end(data: bytes) -> int:
    """Return the offset at which a record's metadata ends."""
    # Indexing bytes is twice as fast as a struct, and this runs several times per write.
    pairs = data[2] + data[4] + (data[3] + data[5] << 8)
    return 6 + 16 * pairs + 64 * data[1]


def owner_of(vote: Any) -> int:
    """Return the node number of the voting replica from an encoded vote."""
    return int.from_bytes(vote[:4], "little")
