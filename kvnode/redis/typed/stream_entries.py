"""The entries of a stream, and how they are read. The layout is stored, and must not change.

| entry | name | value |
|---|---|---|
| marker | `x` | 16 bytes each: last id, head, ms at which the head was verified |
| entry | `x`, id, u32 number of its home | each field and value, after its u32 length |

An id is a number of 128 bits: the milliseconds, and then the sequence number. The marker counts as
a member, so a stream without entries exists. It is written when the stream is created, and before
entries are removed. The *head* is the id below which everything was trimmed, so that readers need
not pass over those tombstones.

Invariants:
- The last id is the higher of the marker's and that of the last entry.
- Entries of different homes have different names, even if their ids are equal.
- A head is trusted for `HEAD_MS` after a trim has scanned from the very beginning. An older entry
  that arrives by a hint is hidden for no longer than that.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvnode.core.jobs.summaries.summary import Question
from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import Member, Span, TypedKey
from kvnode.redis.typed.summaries import count_members

HEAD_MS = 30_000
"""How long readers skip the trimmed part of a stream without looking at it."""
PART_BITS: Final = 64
PART_MAX: Final = (1 << PART_BITS) - 1
"""The highest time, and the highest sequence number, in an id."""
ID_MAX: Final = (1 << 2 * PART_BITS) - 1
MARKER: Final = KeyType.STREAM.letter

_ID_BYTES: Final = 16
_U32: Final = struct.Struct(">I")


class Marker(NamedTuple):
    """The value of the marker."""

    last_id: int = 0
    head: int = 0
    verified_ms: int = 0

    def encoded(self) -> bytes:
        """Return the stored form."""
        return b"".join(each.to_bytes(_ID_BYTES) for each in self)


class Stream:
    """One command's view of a stream. `open` must run before any other step.

    The arguments are those of `TypedKey`.
    """

    def __init__(self, session: Session, name: bytes, *, writes: bool = False) -> None:
        self.key = TypedKey(session, name, KeyType.STREAM, writes=writes)
        self.marker = Marker()
        self.has_marker = False
        self.head = 0
        """The lowest id that an entry can have."""

    def open(self) -> Steps[None]:
        """Read the header and the marker.

        Raises:
            CommandError: The key has another type, or a read failed.
        """
        (found,) = yield from self.key.open([MARKER])
        if found is not None:
            starts = range(0, len(Marker._fields) * _ID_BYTES, _ID_BYTES)
            numbers = [int.from_bytes(found.value[at : at + _ID_BYTES]) for at in starts]
            self.marker, self.has_marker = Marker(*numbers), True
        if self.key.now_ms < self.marker.verified_ms + HEAD_MS:
            self.head = self.marker.head

    def span(self, low: int = 0, high: int = ID_MAX, *, is_reverse: bool = False) -> Span:
        """Return the entries from one id to another, including both."""
        start = MARKER + max(low, self.head).to_bytes(_ID_BYTES)
        end = b"" if high == ID_MAX else MARKER + (high + 1).to_bytes(_ID_BYTES)
        return Span(MARKER, start, end, is_reverse)

    def length(self) -> Steps[int]:
        """Return the number of entries."""
        span = self.span()
        return count_members(self.key, span, Question(span.start if self.head else b""))

    def last_id(self) -> Steps[int]:
        """Return the highest id that the stream has had, or 0."""
        known = self.marker.last_id
        later = yield from self.key.take(self.span(known, is_reverse=True), 1)
        return id_of(later[0]) if later else known


def entry_name(entry_id: int, node: int) -> bytes:
    """Return the name under which a node stores an entry."""
    return MARKER + entry_id.to_bytes(_ID_BYTES) + _U32.pack(node)


def id_of(entry: Member) -> int:
    """Return an entry's id."""
    return int.from_bytes(entry.name[1 : 1 + _ID_BYTES])


def id_text(entry_id: int) -> bytes:
    """Return an id as clients see it."""
    return b"%d-%d" % (entry_id >> PART_BITS, entry_id & PART_MAX)


def encode_fields(fields: Sequence[bytes]) -> bytes:
    """Return the value of an entry with these fields and values."""
    return b"".join([_U32.pack(len(each)) + each for each in fields])


def decode_fields(value: bytes) -> list[bytes]:
    """Return the fields and values of an entry."""
    fields, at = [], 0
    while at < len(value):
        start = at + _U32.size
        at = start + _U32.unpack_from(value, at)[0]
        fields.append(value[start:at])
    return fields
