"""Prints notes on standard error when a result is correct but easy to misread.

Collections and plain keys have separate namespaces, so `get`, `keys`, `count` and `delete` do not
see collections. After running, these commands search for a collection with a matching name, and
mention it. The search is limited in time and its errors are ignored, so it never changes a
command's output or exit status.
"""

from __future__ import annotations

import queue
import shlex
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

import kvclient
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.data.members import type_of
from kvproto.text.formatting import printable

SEARCH_S = 0.3
"""The default time limit, in seconds, for searching for a collection that the user may have
meant.
"""
SEARCH_IF_EMPTY_S = 1.0
"""The time limit, in seconds, for that collection search after a scan or get that found nothing,
when a note is most useful.
"""
_SEARCH_SHARE = 0.2
"""The collection search may also take this fraction of the preceding scan's duration, if that is
longer. Proving that no collection exists would take a full scan.
"""
_SEARCH_MAX_S = 2.0
"""The longest collection search, in seconds. The command has already printed its result."""


def after_scan(
    keyspace: kvclient.Keyspace, arguments: Arguments, *, found: int, took_s: float
) -> None:
    """After a key scan that found `found` keys in `took_s` seconds, mention any collection with the
    same prefix.
    """
    limit_s = max(SEARCH_S if found else SEARCH_IF_EMPTY_S, _SEARCH_SHARE * took_s)
    limit_s = min(limit_s, _SEARCH_MAX_S)
    lists = f"`{_command('collections', arguments)}` lists them"
    try:
        name = _first(lambda: keyspace.collections(arguments.prefix, r=arguments.r), limit_s)
    except TimeoutError:
        if not found:
            _note(f"collections, if there are any, are not included: {lists}")
        return
    if name is not None:
        inside = f"--in {_quoted(name)} selects that one"
        _note(f"collections such as {_quoted(name)} are not included: {lists}, and {inside}")


def after_delete(keyspace: kvclient.Keyspace, arguments: Arguments) -> None:
    """Point out a collection that has the name of the deleted key."""
    if _is_collection(keyspace, arguments.key, SEARCH_S):
        name = _quoted(arguments.key)
        deletes = _command(f"range {name} --delete", arguments)
        _note(f"the collection {name} was not deleted: `{deletes}` deletes its entries")


def after_missing_key(keyspace: kvclient.Keyspace, arguments: Arguments) -> None:
    """Point out a collection that has the name of a key which was not found."""
    if _is_collection(keyspace, arguments.key, SEARCH_IF_EMPTY_S):
        name = _quoted(arguments.key)
        prints = _command(f"range {name}", arguments)
        _note(f"there is a collection named {name}: `{prints}` prints its entries")


def _is_collection(keyspace: kvclient.Keyspace, name: bytes, limit_s: float) -> bool:
    """Return whether a non-empty collection with this name is found within `limit_s` seconds."""
    try:
        return _first(lambda: keyspace.collection(name).keys(limit=1), limit_s) is not None
    except TimeoutError:
        return False


def after_missing_entries(keyspace: kvclient.Keyspace, arguments: Arguments) -> None:
    """Point out that --in has named a typed key, in which it finds nothing."""
    with suppress(kvclient.KVError):
        if key_type := type_of(keyspace, arguments.collection, timeout=SEARCH_IF_EMPTY_S):
            name = _quoted(arguments.collection)
            prints = _command(f"get {name}", arguments)
            _note(f"--in does not read the {key_type.label} {name}: `{prints}` prints its members")


def after_empty_range(keyspace: kvclient.Keyspace, arguments: Arguments) -> None:
    """Point out a plain key that has the name of a collection in which nothing was found."""
    with suppress(kvclient.KVError):
        if keyspace.ttl(arguments.collection, timeout=SEARCH_IF_EMPTY_S) is not None:
            name = _quoted(arguments.collection)
            _note(f"there is a key named {name}: `{_command(f'get {name}', arguments)}` prints it")


def _first(listing: Callable[[], Iterator[bytes]], limit_s: float) -> bytes | None:
    """Return the first name of a listing, or None if it is empty or cannot be read.

    A listing has a timeout only per page, so it runs in a thread that ends with the client.

    Raises:
        TimeoutError: There was no result within `limit_s`.
    """
    results: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()

    def search() -> None:
        try:
            results.put(next(listing(), None))
        except (kvclient.KVError, RuntimeError):  # Not permitted, unavailable or closed.
            results.put(None)

    threading.Thread(target=search, name="collection-search", daemon=True).start()
    try:
        return results.get(timeout=limit_s)
    except queue.Empty:
        raise TimeoutError from None


def _command(words: str, arguments: Arguments) -> str:
    """Return a command line for the same cluster and keyspace."""
    url = vars(arguments).get("url")
    if arguments.keyspace != "default" or (url and url.keyspace):
        words += f" --keyspace {shlex.quote(arguments.keyspace)}"
    if arguments.seeds and not vars(arguments).get("is_from_variable"):
        return f"kvnode {words} --seeds {shlex.quote(','.join(arguments.seeds))}"
    return command_line(words, arguments.data)


def _quoted(name: bytes) -> str:
    return shlex.quote(printable(name))


def _note(text: str) -> None:
    print(f"kvnode: {text}", file=sys.stderr)
