"""SCAN, KEYS, DBSIZE and RANDOMKEY, which list the keys that the user may read.

Keys are scanned in the order of their tokens. A *position* is the top 53 bits of a token, because
JavaScript clients keep a cursor in a double. The cursor is the position at which SCAN continues.

Invariants:
- A reply of SCAN has all keys of a position or none, so any node can continue without repeating or
  skipping a key.
- A cursor is the position of a key that the user may read, or a multiple of `_GRID`. It is never
  the token of another user's key, against which a caller could test guessed names.
"""

from __future__ import annotations

import os
import random
from bisect import bisect_left
from typing import Final

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.messages.events import Failure
from kvnode.core.ring.rights import Role
from kvnode.redis.commands.keys import TYPE_NAMES
from kvnode.redis.execution.rights import Denied
from kvnode.redis.execution.table import Availability, command
from kvnode.redis.procedures.steps import AsNode, Steps, error_of
from kvnode.redis.protocol.patterns import literal_prefix
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values.cursors import (
    PATTERN_BYTES_MAX,
    POSITION_BITS,
    Matcher,
    cursor_of,
    scan_options,
)
from kvnode.runtime.clients.requests import Request, ScanRequest, ScanResult
from kvnode.runtime.clock import now_us

KEYS_MAX = 100_000
"""The most keys in a reply of KEYS."""
KEYS_BYTES_MAX = 16 << 20
"""The most bytes of those keys together."""
_SCAN_US = 2_000_000
"""After this many microseconds SCAN returns the keys that it has, even if they are few or none."""
_FEW_KEYS, _FEW_KEYS_US = 128, 10_000_000
"""A sample with fewer keys gives a poor estimate, so it may take this many microseconds instead."""
_SHIFT: Final = 64 - POSITION_BITS
_GRID: Final = 1 << (POSITION_BITS - 12)
_SAMPLE: Final = 16
"""RANDOMKEY chooses among this many neighbours, which evens out the gaps between their tokens."""
_ALL_PARTITIONS: Final = Availability.ALL_PARTITIONS
_SCOPE: Final = "It skips collections, and keys that the user may not read."
_PATTERNS: Final = f"A pattern has at most {PATTERN_BYTES_MAX:,} bytes."


class _Listing:
    """Reads the keys with a prefix that a session's user may read, page by page.

    If the keyspace is flushed meanwhile, the listing ends as it would have at that moment: empty.
    """

    def __init__(
        self, session: Session, prefix: bytes = b"", start: int = 0, type_name: str | None = None
    ) -> None:
        self._session, self._type = session, type_name
        self._generation = self._current_generation()
        self._prefixes = _readable_prefixes(session, prefix)
        self._request = ScanRequest(
            session.keyspace,
            prefix=os.path.commonprefix(self._prefixes) or b"",  # noqa: RUF071 (keys, not paths)
            first_token=start << _SHIFT,
            held_latches=frozenset(session.latches.names),
        )
        self.position = start
        """All keys before this position have been read. It may be that of another user's key."""
        self.is_complete = not self._prefixes
        self.was_flushed = False

    def read(self, limit: int = 0) -> Steps[list[tuple[int, bytes]]]:
        """Return the next keys, each after its position. They may be few or none."""
        if (page := (yield from self._next_page(limit))) is None:
            return []
        return [
            (int.from_bytes(row.key[:8]) >> _SHIFT, key)
            for key, row in zip(page.keys, page.rows, strict=True)
            if key.startswith(self._prefixes) and self._type in (None, TYPE_NAMES[row.key_type])
        ]

    def _next_page(self, limit: int) -> Steps[ScanResult | None]:
        requests: list[Request] = [self._request._replace(limit=limit)]
        # One scan covers several prefixes only if it also passes keys that the user may not read.
        (page,) = yield (AsNode(requests) if len(self._prefixes) > 1 else requests)
        if self._current_generation() not in (self._generation, None):
            self.is_complete = self.was_flushed = True
            return None
        if isinstance(page, Failure):
            raise error_of(page)
        assert isinstance(page, ScanResult)
        self._request = self._request._replace(cursor=page.cursor)
        self.position, self.is_complete = page.next_token >> _SHIFT, not page.cursor
        return page

    def _current_generation(self) -> int | None:
        keyspace = self._session.host.node.topology.keyspace(self._session.keyspace)
        return None if keyspace is None else keyspace.generation


def _require_some_keys(session: Session, _: list[bytes]) -> None:
    if not (user := session.user()).may_somewhere(Role.READ, session.keyspace):
        raise Denied(user, f"read keyspace {session.keyspace}")


@command(
    "SCAN",
    -2,
    check=_require_some_keys,
    availability=_ALL_PARTITIONS,
    differences=f"{_SCOPE} Any node can continue a cursor, and no key is returned twice. A COUNT "
    f"above {PAGE_KEYS:,} has no further effect. {_PATTERNS}",
)
def scan(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return some keys, and the cursor from which to continue."""
    start = cursor_of(arguments[1])
    pattern, count, kind = scan_options(arguments[2:], has_type=True)
    matcher = Matcher(pattern)
    listing = _Listing(session, literal_prefix(pattern), start, kind)
    if kind is not None and kind not in TYPE_NAMES.values():
        return [b"0", []]
    cursor, found = yield from _scan_page(listing, start, min(count, PAGE_KEYS))
    return [b"%d" % cursor, (yield from matcher.select([key for _, key in found], bytes))]


@command(
    "KEYS",
    2,
    check=_require_some_keys,
    availability=_ALL_PARTITIONS,
    differences=f"{_SCOPE} It fails if more than {KEYS_MAX:,} keys or {KEYS_BYTES_MAX >> 20} MiB "
    "match. The result is no snapshot, and other commands run meanwhile. " + _PATTERNS,
)
def keys(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return all keys that match a pattern."""
    matcher = Matcher(arguments[1])
    listing = _Listing(session, literal_prefix(arguments[1]))
    found: list[bytes] = []
    size = 0
    while not listing.is_complete:
        page = yield from matcher.select([key for _, key in (yield from listing.read())], bytes)
        found += page
        size += sum(map(len, page))
        if len(found) > KEYS_MAX or size > KEYS_BYTES_MAX:
            limit = f"{KEYS_MAX:,} keys and {KEYS_BYTES_MAX >> 20} MiB"
            raise CommandError(f"KEYS returns at most {limit}, and more match: use SCAN")
    return [] if listing.was_flushed else found


@command(
    "DBSIZE",
    1,
    check=_require_some_keys,
    availability=_ALL_PARTITIONS,
    differences=f"It counts with a scan, so its time grows with the number of keys. {_SCOPE}",
)
def dbsize(session: Session, _: list[bytes]) -> Steps[Reply]:
    """Return the number of keys."""
    listing, total = _Listing(session), 0
    while not listing.is_complete:
        total += len((yield from listing.read()))
    return 0 if listing.was_flushed else total


@command("RANDOMKEY", 1, check=_require_some_keys, availability=_ALL_PARTITIONS, differences=_SCOPE)
def randomkey(session: Session, _: list[bytes]) -> Steps[Reply]:
    """Return a random key, or null if there is none."""
    sample: list[tuple[int, bytes]] = []
    start = random.getrandbits(POSITION_BITS)
    for first, end in ((start, 1 << POSITION_BITS), (0, start)):
        listing = _Listing(session, start=first)
        limit = _SAMPLE
        while len(sample) < _SAMPLE and not listing.is_complete and listing.position < end:
            sample += [each for each in (yield from listing.read(limit)) if each[0] < end]
            limit = min(2 * limit, PAGE_KEYS)
        if listing.was_flushed:
            return None
    return random.choice(sample[:_SAMPLE])[1] if sample else None


def sample_keys(session: Session, count: int) -> Steps[tuple[list[bytes], float]]:
    """Return about `count` keys, or fewer if time runs out, and the share of the ring they fill."""
    listing, began = _Listing(session), now_us()
    found: list[bytes] = []
    while not listing.is_complete:
        is_late = now_us() - began >= (_FEW_KEYS_US if len(found) < _FEW_KEYS else _SCAN_US)
        if listing.position and (len(found) >= count or is_late):
            return found, listing.position / (1 << POSITION_BITS)
        found += [key for _, key in (yield from listing.read(count))]
    return found, 1.0


def _scan_page(
    listing: _Listing, start: int, count: int
) -> Steps[tuple[int, list[tuple[int, bytes]]]]:
    """Return the next cursor, and about `count` keys from `start` up to that cursor."""
    found: list[tuple[int, bytes]] = []
    ends_at, limit = now_us() + _SCAN_US, count + 1
    while not listing.is_complete:
        found += yield from listing.read(limit)
        limit = min(2 * limit, PAGE_KEYS)
        # The first key that is left out gives the cursor.
        cursor = next((position for position, _ in found[count:] if position > start), 0)
        if not cursor and now_us() >= ends_at:  # The position of a complete listing is 0.
            last = found[-1][0] if found and listing.position else 0
            cursor = max(last, listing.position - listing.position % _GRID)
        if cursor > start and not listing.was_flushed:
            return cursor, found[: bisect_left(found, (cursor, b""))]
    return 0, [] if listing.was_flushed else found


def _readable_prefixes(session: Session, prefix: bytes) -> tuple[bytes, ...]:
    """Return the prefixes of those keys that begin with `prefix` and that the user may read."""
    user, keyspace = session.user(), session.keyspace
    if user.may(Role.READ, keyspace, prefix):
        return (prefix,)
    granted = [each.prefix for each in user.rights if each.covers(Role.READ, keyspace, each.prefix)]
    return tuple(each for each in granted if each.startswith(prefix))
