"""Makes the index of a sorted set agree with its members, after failed and concurrent writes.

A *stale* index entry points to a member that has another score, or is absent.

Invariants:
- Anybody may delete a stale entry that is older than its member, with the member's timestamp.
- Only a sweep deletes any other stale entry, and only one from before its cutoff. Until then the
  member that belongs to the entry may be in flight or in a hint.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.messages.events import GetResult
from kvnode.core.ring.topology import Consistency
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.put import Delete, Put
from kvnode.redis.procedures.steps import Steps, execute, read_all, sleep, write_all
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import Member, TypedKey, member_key
from kvnode.redis.typed.zsets.bounds import BOUNDS
from kvnode.redis.typed.zsets.layout import INDEX, MEMBERS, entry_of, member_name_in
from kvnode.redis.values.headers import header_write, member_scan
from kvnode.runtime.clients.requests import Read, Write
from kvproto.formats.expiry import NEVER

log = logging.getLogger(__name__)

INDEX_CHECK_INTERVAL_MS = 3_600_000
"""The index of a sorted set of more than a page is compared with its members at most this often."""
_REMEMBERED_CHECKS_MAX: Final = 4_096
_BUCKET_BYTES: Final = 2
"""Entries are compared in buckets, which these last bytes of their ids name."""


def reader_may_delete(entry_stamp: int, member_stamp: int) -> bool:
    """Return whether a stale index entry is known to have been replaced."""
    return entry_stamp < member_stamp


def sweep_may_delete(entry_stamp: int, cutoff_ms: int) -> bool:
    """Return whether the member of a stale index entry can no longer arrive."""
    return entry_stamp < timestamp(cutoff_ms)


def repair_later(key: TypedKey, stale: Sequence[tuple[Member, int]]) -> None:
    """Delete stale index entries in the background, or request the sweep that may delete them.

    Args:
        key: The opened key.
        stale: Each entry, with the timestamp of its member's newest version.
    """
    host, header = key.session.host, key.header
    writes, abandoned = [], timestamp(max(0, key.now_ms - host.limits.max_skew_ms))
    needs_sweep = False
    for entry, member_stamp in stale:
        if reader_may_delete(entry.timestamp, member_stamp):
            writes.append(key.writing(entry.name, None, member_stamp))
        else:
            needs_sweep |= entry.timestamp < abandoned
    if needs_sweep and header.created and header.retired_at <= header.swept:
        writes.append(header_write(key.session, key.key, with_sweep_requested(key.session, header)))
    if writes:
        host.spawn(_in_background(writes))


def with_sweep_requested(session: Session, header: Header) -> Header:
    """Return a header that says the same about the key, but is due for a sweep."""
    return header._replace(retired_at=session.host.clock.tick(session.host.wall_ms()))


def _in_background(writes: list[Write]) -> Steps[None]:
    try:
        yield from write_all(writes)
    except CommandError as error:
        log.debug("index_repair_postponed why=%s", error)


class IndexCheck:
    """The cleanup job's comparison of one key's index with its members, on all `r` replicas."""

    def __init__(self, session: Session, key: bytes, watermark: int, r: int) -> None:
        self._session, self._key, self._watermark, self._r = session, key, watermark, r
        self._pages = 0

    def finds_fault(self) -> Steps[bool]:
        """Return whether the index needs repair. A large key that was compared lately does not."""
        host = self._session.host
        name, checks, now_ms = (
            (self._session.keyspace, self._key),
            host.index_checks,
            host.wall_ms(),
        )
        if now_ms < checks.get(name, 0):
            return False
        checks.pop(name, None)
        buckets = yield from self._differing_buckets()
        if self._pages > 2:
            checks[name] = now_ms + INDEX_CHECK_INTERVAL_MS
            if len(checks) > _REMEMBERED_CHECKS_MAX:
                del checks[next(iter(checks))]
        return bool(buckets)

    def repair(self, cutoff_ms: int) -> Steps[bool]:
        """Delete stale index entries, and add missing ones. Return whether no stale one is left.

        Args:
            cutoff_ms: The key's replicas together have every write up to this time.
        """
        if not (buckets := (yield from self._differing_buckets())):
            return True
        is_clean = True

        def delete_stale(entries: list[Member]) -> Steps[None]:
            nonlocal is_clean
            entries = [each for each in entries if each.name[-_BUCKET_BYTES:] in buckets]
            names = [member_name_in(each.name) for each in entries]
            writes = []
            for entry, name, found in zip(
                entries, names, (yield from self._get(names)), strict=True
            ):
                if self._counts(found) and entry_of(name, found.value or b"") == entry.name:
                    continue
                if reader_may_delete(entry.timestamp, found.timestamp):
                    writes.append(self._writing(entry.name, Delete(), found.timestamp))
                elif sweep_may_delete(entry.timestamp, cutoff_ms):
                    writes.append(self._writing(entry.name, Delete(), entry.timestamp + 1))
                else:
                    is_clean = False
            yield from write_all(writes)

        def add_missing(members: list[Member]) -> Steps[None]:
            members = [each for each in members if each.name[-_BUCKET_BYTES:] in buckets]
            entries = yield from self._get([entry_of(each.name, each.value) for each in members])
            pairs = zip(members, entries, strict=True)
            lacking = [each for each, entry in pairs if not self._counts(entry)]
            # A member that has changed since the scan has rightly lost that index entry.
            pairs = zip(
                lacking, (yield from self._get([each.name for each in lacking])), strict=True
            )
            missing = [
                entry_of(each.name, each.value) for each, now in pairs if now.value == each.value
            ]
            if missing:
                yield from write_all([self._writing(name, Put(b"", NEVER)) for name in missing])
                yield from execute(self._writing(BOUNDS, Delete()))

        yield from self._each_page(MEMBERS.prefix, add_missing)
        yield from self._each_page(INDEX.prefix, delete_stale)
        return is_clean

    def _differing_buckets(self) -> Steps[dict[bytes, int]]:
        """Return the buckets in which the index differs from the one that the members imply."""
        sums: dict[bytes, int] = {}

        def add_up(found: list[Member]) -> Steps[None]:
            for name, value, _ in found:
                entry = entry_of(name, value) if value else name
                bucket = entry[-_BUCKET_BYTES:]
                if total := sums.pop(bucket, 0) ^ hash(entry):
                    sums[bucket] = total
            yield []

        yield from self._each_page(MEMBERS.prefix, add_up)
        yield from self._each_page(INDEX.prefix, add_up)
        return sums

    def _each_page(self, prefix: bytes, use: Callable[[list[Member]], Steps[None]]) -> Steps[None]:
        host = self._session.host
        request = member_scan(self._session, self._key, prefix, self._watermark)._replace(
            r=self._r, consistency=Consistency.GLOBAL, limit=PAGE_KEYS
        )
        while True:
            began_ms = host.wall_ms()
            page = yield from execute(request)
            self._pages += 1
            yield from use(
                [
                    Member(entry[len(MEMBER_MARK) :], row.value, row.timestamp)
                    for entry, row in zip(page.keys, page.rows, strict=True)
                    if row.timestamp > self._watermark
                ]
            )
            if not page.cursor:
                return
            request = request._replace(cursor=page.cursor)
            # Clients get half of the time.
            yield from sleep(min(1.0, max(0, host.wall_ms() - began_ms) / 1_000))

    def _get(self, names: list[bytes]) -> Steps[list[GetResult]]:
        keyspace = self._session.keyspace
        return read_all(
            [
                Read(keyspace, member_key(name), self._key, self._r, consistency=Consistency.GLOBAL)
                for name in names
            ]
        )

    def _counts(self, result: GetResult) -> bool:
        return result.value is not None and result.timestamp > self._watermark

    def _writing(self, name: bytes, operation: Put | Delete, stamp: int | None = None) -> Write:
        return Write(
            self._session.keyspace, member_key(name), operation, self._key, timestamp=stamp
        )
