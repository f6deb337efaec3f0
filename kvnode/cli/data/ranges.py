"""`range`: the keys of a collection, with their values, in order; or the end of them.

Decides how they go out: a line each, key and value with a tab between them, escaped where they are
no text. Law: a page is in memory, however many there are. Held by
tests/unit/cli/data/test_ranges.py. Leaves out keys alone: `kvnode keys --in`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.data.requests import opened

if TYPE_CHECKING:
    import kvclient


def show(arguments: Arguments) -> int:
    """Print a range, or delete it."""
    with opened(arguments) as place:
        room = cast("kvclient.Collection", place)  # its name is required
        bounds = (arguments.start, arguments.end)
        if arguments.delete:
            interrupts.set_outcome("some keys of the range may have been deleted")
            deleted = _delete(room, arguments)
            print(f"deleted {terminal.count(deleted, 'key')}")
            return 0
        listing = room.range(
            *bounds,
            reverse=arguments.reverse,
            limit=arguments.limit,
            r=arguments.r,
            timeout=arguments.timeout,
        )
        for key, value in listing:
            print(f"{terminal.printable(key)}\t{terminal.printable(value)}")
    return 0


def _delete(room: kvclient.Collection, arguments: Arguments) -> int:
    """Delete the keys that the same command prints without --delete, and return their number."""
    if arguments.limit is None:
        return room.delete_range(arguments.start, arguments.end, timeout=arguments.timeout)
    keys = room.keys(
        arguments.start,
        arguments.end,
        reverse=arguments.reverse,
        limit=arguments.limit,
        r=arguments.r,
        timeout=arguments.timeout,
    )
    return len(room.delete_many(keys))
