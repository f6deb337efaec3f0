"""The write id of a fill, which is the put with which `get_or_set` stores a computed value.

A fill must lose to every write that was made since its miss, whatever the clocks say. It is a put
with the context of the miss, so it replaces none of them. Its write id makes the nodes drop it
where it meets one (kvnode.core.versions.fills):

    4 mark | 4 random bytes | u64 floor (big-endian)

The *floor* is a timestamp below that of any write since the miss. Versions up to it are old writes
that arrive late, and do not invalidate the fill.
"""

from __future__ import annotations

from collections.abc import Callable

FILL_MARK = b"\0fil"


def fill_id(floor: int, random_bytes: Callable[[int], bytes]) -> bytes:
    """Return a new write id for a fill."""
    return FILL_MARK + random_bytes(4) + floor.to_bytes(8)


def floor_of(write_id: bytes) -> int | None:
    """Return the floor in the write id of a fill, or None for any other write."""
    return int.from_bytes(write_id[8:]) if write_id.startswith(FILL_MARK) else None
