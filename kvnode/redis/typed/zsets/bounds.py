"""Lets readers skip the tombstones that pops and sliding windows leave at an end of the index.

The *bounds* are an entry that says "every index entry lies in [start, end)". A command that has
removed members from an end sometimes narrows them in three steps: it proposes new bounds, scans the
part that they exclude, and confirms them. A command that adds an index entry deletes the bounds if
they exclude it. Unless its latch keeps removing commands away, it reads them again afterwards.

Invariants:
- Readers use only confirmed bounds. Either the scan has found a new entry, or that entry's writer
  has found the proposal, provided that read and write quorums overlap.
- The deletion of a proposal also beats its confirmation, which has the very next timestamp.
- Bounds end after `BOUNDS_MS`. A member that arrives by a hint is hidden for no longer than that.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from kvnode.core.ring.scopes import reads_see_all_writes
from kvnode.core.writes.put import Put
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.typed.keys import Member, TypedKey
from kvnode.redis.typed.zsets.layout import INDEX_END, Interval
from kvnode.runtime.clients.requests import Write

BOUNDS: Final = INDEX_END
"""The name of the entry."""
BOUNDS_MS = 30_000
"""How long the bounds of a sorted set's index are used."""
REMOVALS_PER_NARROWING = 128
"""The bounds of a sorted set's index are narrowed once in this many removals, on average."""

_FIXED: Final = struct.Struct(">?QH")


class Bounds(NamedTuple):
    """The value of the entry."""

    is_confirmed: bool
    ends_ms: int
    interval: Interval

    def encoded(self) -> bytes:
        """Return the stored form: u8 is confirmed, u64 ends ms, u16 length of start, start, end."""
        start, end = self.interval[:2]
        return _FIXED.pack(self.is_confirmed, self.ends_ms, len(start)) + start + end


def usable_bounds(key: TypedKey, found: Member | None) -> Interval | None:
    """Return the part of the index to which a reader may limit itself, if there is one."""
    if found is None:
        return None
    bounds = _decode(found.value)
    return bounds.interval if bounds.is_confirmed and key.now_ms < bounds.ends_ms else None


def covers(bounds: Member, entries: list[bytes]) -> bool:
    """Return whether the bounds, confirmed or not, include all of these index entries."""
    start, end = _decode(bounds.value).interval[:2]
    return all(start <= entry < end for entry in entries)


def is_narrowing_due(key: TypedKey, removed: int) -> bool:
    """Return whether a command that has removed this many members narrows the bounds."""
    host = key.session.host
    if host.random.random() * REMOVALS_PER_NARROWING >= removed:
        return False
    keyspace = host.node.topology.keyspace(key.session.keyspace)
    return keyspace is not None and reads_see_all_writes(host.node.topology, keyspace)


def narrow(key: TypedKey, last: bytes, *, is_from_top: bool) -> Steps[None]:
    """Exclude the deleted entries from one end of the index up to `last`, as far as none is alive.

    Raises:
        CommandError: A request failed. The key then has no usable bounds, or correct ones.
    """
    key.stamp_after(key.stamp)
    stamp, ends_ms = key.stamp, key.session.host.wall_ms() + BOUNDS_MS
    key.stamp_after(stamp + 1)
    kept = Interval(end=last) if is_from_top else Interval(start=last + b"\0")
    yield from execute(_writing(key, Bounds(False, ends_ms, kept), stamp))
    excluded = Interval(start=last, is_reverse=True) if is_from_top else Interval(end=kept.start)
    for alive in (yield from key.take(excluded.span, 1)):
        kept = Interval(end=alive.name + b"\0") if is_from_top else Interval(start=alive.name)
    yield from execute(_writing(key, Bounds(True, ends_ms, kept), stamp + 1))


def _writing(key: TypedKey, bounds: Bounds, stamp: int) -> Write:
    # The entry expires, so that an emptied key leaves no record.
    return key.writing(BOUNDS, b"", stamp)._replace(operation=Put(bounds.encoded(), bounds.ends_ms))


def _decode(value: bytes) -> Bounds:
    is_confirmed, ends_ms, length = _FIXED.unpack_from(value)
    names = value[_FIXED.size :]
    return Bounds(is_confirmed, ends_ms, Interval(names[:length], names[length:]))
