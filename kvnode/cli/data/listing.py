"""`kvnode keys`, `collections` and `count`: scan a keyspace or a collection.

Keys are printed one per line with control codes escaped, or with --null raw and NUL-terminated.
Only one page is held in memory. After Ctrl-C, a scan reports its progress and the cursor from which
to continue.
"""

from __future__ import annotations

import sys
import time

import kvclient
from kvclient._calls.scan_iterators import Listing
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.data import notes
from kvnode.cli.data.requests import opened_keyspace, place_in
from kvnode.cli.errors import INTERRUPTED, CommandError, UsageError
from kvnode.cli.progress import progress
from kvproto.text.formatting import printable

_FLUSH_S = 0.2
"""Seconds between flushes of the output, so that the reader of a pipe sees keys promptly during a
slow scan.
"""
_AT_ONCE = 256


def keys(arguments: Arguments) -> int:
    """Print the keys that begin with a prefix."""
    if arguments.types and arguments.collection is not None:
        raise UsageError("--types cannot be combined with --in: an entry always holds a value")
    with opened_keyspace(arguments) as keyspace:
        place, began = place_in(keyspace, arguments), time.monotonic()
        scan = keyspace.key_types if arguments.types else place.keys
        listing = scan(
            prefix=arguments.prefix,
            cursor=arguments.cursor,
            r=arguments.r,
            timeout=arguments.timeout,
        )
        printed = _print_all(listing, "key", arguments)
        if arguments.cursor is None and printed != arguments.limit:
            _add_notes(keyspace, arguments, printed, time.monotonic() - began)
    return 0


def collections(arguments: Arguments) -> int:
    """Print the names of the non-empty collections that begin with a prefix."""
    with opened_keyspace(arguments) as keyspace:
        listing = keyspace.collections(
            arguments.prefix, cursor=arguments.cursor, r=arguments.r, timeout=arguments.timeout
        )
        _print_all(listing, "collection", arguments)
    return 0


def _print_all(
    listing: Listing[bytes] | Listing[tuple[bytes, str]], noun: str, arguments: Arguments
) -> int:
    """Print the names of a listing, up to --limit, and return how many were printed."""
    printed, out = 0, _Output(is_raw=arguments.null)
    try:
        for row in listing:
            printed += 1
            name, key_type = row if isinstance(row, tuple) else (row, "")
            out.add(name, key_type)
            if printed == arguments.limit:
                break
    except KeyboardInterrupt:
        out.flush()
        why = f"interrupted after {terminal.count(printed, noun)}"
        raise CommandError(_with_cursor_advice(why, listing.cursor), status=INTERRUPTED) from None
    out.flush()
    if printed == arguments.limit and listing.cursor:
        print(
            "kvnode:",
            _with_cursor_advice(
                "stopped at --limit, and there may be more results", listing.cursor
            ),
            file=sys.stderr,
        )
    return printed


def _add_notes(
    keyspace: kvclient.Keyspace, arguments: Arguments, found: int, took_s: float
) -> None:
    interrupts.set_outcome("the output is complete")
    if arguments.collection is None:
        notes.after_scan(keyspace, arguments, found=found, took_s=took_s)
    elif not found:
        notes.after_missing_entries(keyspace, arguments)


def count(arguments: Arguments) -> int:
    """Print how many keys begin with a prefix."""
    with opened_keyspace(arguments) as keyspace:
        place, began = place_in(keyspace, arguments), time.monotonic()
        total = _count(place, arguments)
        print(total, flush=True)
        _add_notes(keyspace, arguments, total, time.monotonic() - began)
    return 0


def _count(place: kvclient.Keyspace | kvclient.Collection, arguments: Arguments) -> int:
    counted = 0
    with progress("counted", noun="keys") as shown:

        def watch(so_far: int) -> None:
            nonlocal counted
            shown.file_done(so_far - counted)
            counted = so_far

        try:
            return place.count(
                prefix=arguments.prefix, r=arguments.r, timeout=arguments.timeout, watch=watch
            )
        except KeyboardInterrupt:
            text = f"interrupted after {terminal.count(counted, 'key')}"
            raise CommandError(text, status=INTERRUPTED) from None


class _Output:
    """Buffers keys for standard output, to avoid one system call per key."""

    def __init__(self, *, is_raw: bool) -> None:
        self._is_raw = is_raw
        self._names: list[tuple[str, bytes]] = []
        """The keys, each after the text to print before it."""
        self._flushed = time.monotonic()

    def add(self, name: bytes, key_type: str = "") -> None:
        """Add a key, and flush if the buffer is full or old."""
        self._names.append((key_type and f"{key_type}\t", name))
        if len(self._names) == _AT_ONCE or time.monotonic() - self._flushed > _FLUSH_S:
            self.flush()

    def flush(self) -> None:
        """Write the buffered keys."""
        names, self._names = self._names, []
        if self._is_raw:
            sys.stdout.buffer.write(b"".join([lead.encode() + key + b"\0" for lead, key in names]))
        else:
            sys.stdout.write("".join([f"{lead}{printable(key)}\n" for lead, key in names]))
        sys.stdout.flush()
        self._flushed = time.monotonic()


def _with_cursor_advice(why: str, cursor: str) -> str:
    return f"{why}; to continue, repeat the command with --cursor {cursor}"
