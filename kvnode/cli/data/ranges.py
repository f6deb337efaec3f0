"""`kvnode range`: prints or deletes a range of a collection's entries, in key order.

Each line has a key, a tab and a value, with unprintable bytes escaped. Only one page is held in
memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.data.requests import opened
from kvnode.cli.errors import UsageError
from kvproto.text.formatting import printable

if TYPE_CHECKING:
    import kvclient


def show(arguments: Arguments) -> int:
    """Print a range, or delete it."""
    has_only_start = arguments.start is not None and arguments.end is None
    if arguments.to_end and not has_only_start:
        raise UsageError("--to-end needs START, and no END")
    if arguments.delete and has_only_start and not arguments.to_end:
        raise UsageError(
            "START is not a prefix: pass it as --prefix to select the keys that begin with it, "
            "or add END or --to-end"
        )
    with opened(arguments) as place:
        collection = cast("kvclient.Collection", place)  # The collection argument is required.
        bounds = (arguments.start, arguments.end)
        if arguments.delete:
            interrupts.set_outcome("some keys of the range may have been deleted")
            deleted = _delete(collection, arguments)
            print(f"deleted {terminal.count(deleted, 'key')}")
            return 0
        listing = collection.range(
            *bounds,
            prefix=arguments.prefix,
            reverse=arguments.reverse,
            limit=arguments.limit,
            r=arguments.r,
            timeout=arguments.timeout,
        )
        for key, value in listing:
            print(f"{printable(key)}\t{printable(value)}")
    return 0


def _delete(collection: kvclient.Collection, arguments: Arguments) -> int:
    """Delete the keys that the same command prints without --delete, and return their number."""
    if arguments.limit is None:
        return collection.delete_range(
            arguments.start, arguments.end, prefix=arguments.prefix, timeout=arguments.timeout
        )
    keys = collection.keys(
        arguments.start,
        arguments.end,
        prefix=arguments.prefix,
        reverse=arguments.reverse,
        limit=arguments.limit,
        r=arguments.r,
        timeout=arguments.timeout,
    )
    return len(collection.delete_many(keys))
