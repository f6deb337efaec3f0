"""The cursor of the change feed, which is all that is known about a consumer.

    u8 format | u64 generation | u64 feed since | u64 epoch | u64 complete epoch |
    u64 time | u32 next number | u16 counts of the next four fields
    places: (u32 member, u64 journal id, u64 position) | gaps: (u32 member, u8 cause) |
    recent: u64 | decided: (u64 key hash, u64 state hash) | the snapshot's position

A cursor that is bound to a region begins with: u8 2 | u8 length | the region's name.

Integers are little-endian. Consumers store cursors, so later releases must read this format.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping
from enum import IntEnum
from typing import NamedTuple

from kvnode.core.messages.events import NodeNumber

_FORMAT, _REGIONAL = b"\x01", b"\x02"
_HEAD = struct.Struct("<cQQQQQIHHHH")
_TABLES = tuple(map(struct.Struct, ("<IQQ", "<IB", "<Q", "<QQ")))


class Place(NamedTuple):
    """How far a consumer has read one member's journal."""

    journal_id: int
    position: int


class Gap(IntEnum):
    """The reason why a consumer cannot get some entries of a member's journal."""

    UNSTARTED = 0
    TRIMMED = 1
    LOST = 2
    DEPARTED = 3


class Cursor(NamedTuple):
    """A consumer's position in the change feed of one keyspace."""

    generation: int
    feed_since: int
    epoch: int
    """The epoch of the topology from which the members were taken."""
    complete_epoch: int
    """The epoch in which the consumer began, or last reached the ends of all journals."""
    time_ms: int
    """The latest time at which expiry was evaluated. No later page uses an earlier one."""
    next_number: int
    """The members from this number on have joined later, and are read from their beginning."""
    places: Mapping[NodeNumber, Place]
    """A member that has never responded has no place, and is among the gaps."""
    gaps: Mapping[NodeNumber, Gap]
    recent: tuple[int, ...] = ()
    """The fingerprints of the states that were delivered last, oldest first."""
    decided: tuple[tuple[int, int], ...] = ()
    """The hashes of key and state of the conditional writes that were delivered last."""
    snapshot: bytes = b""
    """The scan position at which the snapshot continues, or empty bytes if there is none."""
    region: str = ""
    """The only region whose journals and replicas are read, or "" for all regions."""


def encode_cursor(cursor: Cursor) -> bytes:
    """Return the bytes of a cursor."""
    tables: tuple[Collection[tuple[object, ...]], ...] = (
        [(member, *place) for member, place in cursor.places.items()],
        cursor.gaps.items(),
        [(each,) for each in cursor.recent],
        cursor.decided,
    )
    head = _HEAD.pack(_FORMAT, *cursor[:6], *map(len, tables))
    rows = [form.pack(*row) for form, table in zip(_TABLES, tables, strict=True) for row in table]
    if region := cursor.region.encode():
        head = _REGIONAL + bytes([len(region)]) + region + head
    return b"".join((head, *rows, cursor.snapshot))


def decode_cursor(data: bytes) -> Cursor:
    """Return the cursor that `encode_cursor` has written.

    Raises:
        ValueError: The bytes are not a cursor of this release.
    """
    region = ""
    if data.startswith(_REGIONAL):
        end = 2 + int.from_bytes(data[1:2])
        region, data = data[2:end].decode(), data[end:]
    if not data.startswith(_FORMAT) or len(data) < _HEAD.size:
        raise ValueError("its format is unknown")
    _, generation, since, epoch, complete, time_ms, number, *counts = _HEAD.unpack_from(data)
    tables, end = [], _HEAD.size
    for form, count in zip(_TABLES, counts, strict=True):
        start, end = end, end + count * form.size
        if end > len(data):
            raise ValueError("it is cut short")
        tables.append(form.iter_unpack(data[start:end]))
    places, gaps, recent, decided = tables
    return Cursor(
        generation, since, epoch, complete, time_ms, number,
        places={member: Place(*place) for member, *place in places},
        gaps={member: Gap(cause) for member, cause in gaps},
        recent=tuple([each for (each,) in recent]),
        decided=tuple(decided),
        snapshot=data[end:],
        region=region,
    )  # fmt: skip
