"""Reads and changes the headers of typed keys, and finds out which keys exist.

A header does not know whether its key has members, because two sides of a partition cannot keep one
count. A key therefore *exists* if its header has a type and at least one member counts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.messages.events import GetResult
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.typed_keys import MEMBER_MARK, KeyType, MemberKey, type_in
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header, cleared_by
from kvnode.core.writes.join import Join
from kvnode.redis.procedures.steps import Steps, as_node, execute, read_all, together
from kvnode.redis.state.session import Session
from kvnode.redis.values.access import for_writer
from kvnode.runtime.clients.requests import Read, ScanRequest, Write

PROBES_AT_ONCE = 16
"""The number of typed keys in which one command looks for a member at the same time."""
MEMBER_PROBES: Final[dict[KeyType, Callable[[Session, bytes, int], Steps[bool]]]] = {}
"""For a type whose stored members do not all count, the function that replaces `has_members`."""


class Existing(NamedTuple):
    """A key that exists."""

    key_type: KeyType | None
    """None for a string."""
    expires_ms: int
    """The stored expiry, or 0 for none."""


def header_read(session: Session, key: bytes, *, is_use: bool = True) -> Read:
    """Return the request that reads a key of any type."""
    return Read(session.keyspace, key, with_header=True, is_use=is_use)


def header_in(result: GetResult) -> Header:
    """Return the header in the result of `header_read`. Every key has a watermark."""
    if result.detail is not None and result.detail.header is not None:
        return result.detail.header
    return Header(cleared_by(result.timestamp))


def header_write(session: Session, key: bytes, header: Header) -> Write:
    """Return the request that merges a header into a key's record."""
    return Write(session.keyspace, key, Join.of(COUNTER, CounterState(header=header)))


def member_scan(
    session: Session, key: bytes, prefix: bytes = b"", watermark: int = 0
) -> ScanRequest:
    """Return the request for the first page of the members whose names begin with `prefix`.

    The replicas omit the members under `watermark`, but the page can still have some.
    """
    return ScanRequest(
        session.keyspace, ScanDetail.ITEMS, key, MemberKey(MEMBER_MARK + prefix), is_bare=True,
        watermark=watermark,
    )  # fmt: skip


def has_members(session: Session, key: bytes, key_type: KeyType, watermark: int) -> Steps[bool]:
    """Return whether a key has a member of this type that counts."""
    if (probe := MEMBER_PROBES.get(key_type)) is not None:
        return probe(session, key, watermark)
    return scan_for_member(session, key, key_type, watermark)


def scan_for_member(
    session: Session,
    key: bytes,
    key_type: KeyType,
    watermark: int,
    counts: Callable[[bytes], bool] = lambda _: True,
) -> Steps[bool]:
    """Return whether a key stores a member above the watermark whose value `counts` accepts."""
    request = member_scan(session, key, key_type.letter, watermark)._replace(limit=1)
    while True:
        page = yield from execute(request)
        if any(row.timestamp > watermark and counts(row.value) for row in page.rows):
            return True
        if not page.cursor:
            return False
        request = request._replace(cursor=page.cursor, limit=min(16 * request.limit, PAGE_KEYS))


def retire(session: Session, key: bytes, header: Header, now_ms: int) -> Steps[None]:
    """Record that a key has no members, which also removes its expiry."""
    retired = header.retire(session.host.clock.tick(session.host.wall_ms()), now_ms)
    yield from as_node(execute(header_write(session, key, retired)))


def retire_if_empty(session: Session, key: bytes, now_ms: int = 0) -> Steps[bool]:
    """Make a key absent if it has a type but no members at `now_ms`. Return whether it did."""
    now_ms = now_ms or session.now_ms()
    header = header_in((yield from as_node(execute(header_read(session, key)))))
    if (key_type := header.type_at(now_ms)) is None:
        return False
    if (yield from as_node(has_members(session, key, key_type, header.watermark(now_ms)))):
        return False
    yield from retire(session, key, header, now_ms)
    return True


def find_keys(
    session: Session, keys: Sequence[bytes], *, is_use: bool = False
) -> Steps[dict[bytes, Existing]]:
    """Return the type and the expiry of each of the keys that exists.

    A caller that may only write the keys can use this too. Like a touch, it learns no values.
    The reads count for the order of eviction only with `is_use`.

    Raises:
        CommandError: A read failed.
    """
    return for_writer(session, keys, _find_keys(session, keys, is_use=is_use))


def _find_keys(
    session: Session, keys: Sequence[bytes], *, is_use: bool
) -> Steps[dict[bytes, Existing]]:
    now_ms, found, probes = session.now_ms(), {}, {}
    reads = [header_read(session, key, is_use=is_use) for key in keys]
    results = yield from read_all(reads, keep=_summary)
    for key, result in zip(keys, results, strict=True):
        if result.value is not None:
            key_type = type_in(result.value)
            found[key] = Existing(key_type, result.expires_ms)
            if key_type is not None:
                watermark = header_in(result).watermark(now_ms)
                probes[key] = has_members(session, key, key_type, watermark)
    typed = list(probes)
    for start in range(0, len(typed), PROBES_AT_ONCE):
        some = typed[start : start + PROBES_AT_ONCE]
        answers = yield from together([probes[key] for key in some])
        for key, has_any in zip(some, answers, strict=True):
            if not has_any:
                del found[key]
    return found


def _summary(result: GetResult) -> GetResult:
    """Drop a string's value, so that many keys with large values take little memory."""
    return result._replace(value=b"") if result.value and not type_in(result.value) else result
