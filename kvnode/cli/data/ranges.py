"""`kvnode range`: prints or deletes a range of a collection's entries, in key order.

Each line has a key, a tab and a value, with control characters escaped. Only one page is held in
memory. If the collection is empty and a typed key has its name, that key's members are printed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.data import members, notes
from kvnode.cli.data.requests import opened_keyspace
from kvnode.cli.errors import UsageError

if TYPE_CHECKING:
    import kvclient
    from kvnode.core.typed_keys import KeyType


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
    with opened_keyspace(arguments) as keyspace:
        collection = keyspace.collection(arguments.collection)
        if arguments.delete:
            interrupts.set_outcome("some keys of the range may have been deleted")
        found = (_delete if arguments.delete else _print)(collection, arguments)
        # A collection and a typed key can have the same name. The collection then comes first.
        key_type = None if found else members.type_of(keyspace, arguments.collection)
        if key_type is not None and not any(collection.keys(limit=1, r=arguments.r)):
            _print_members(keyspace, key_type, arguments)
        elif arguments.delete:
            print(f"deleted {terminal.count(found, 'key')}")
        elif not found:
            notes.after_empty_range(keyspace, arguments)
    return 0


def _print(collection: kvclient.Collection, arguments: Arguments) -> int:
    listing = collection.range(
        arguments.start,
        arguments.end,
        prefix=arguments.prefix,
        reverse=arguments.reverse,
        limit=arguments.limit,
        r=arguments.r,
        timeout=arguments.timeout,
    )
    return members.print_rows(listing)


def _print_members(keyspace: kvclient.Keyspace, key_type: KeyType, arguments: Arguments) -> None:
    key = arguments.collection
    for_collections = {"--delete": arguments.delete, "START": arguments.start, "--r": arguments.r}
    members.refuse(key, key_type, for_collections)
    members.show(
        keyspace,
        key,
        key_type,
        prefix=arguments.prefix,
        reverse=arguments.reverse,
        limit=arguments.limit,
    )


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
