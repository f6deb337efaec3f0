"""Finds the keys that a Redis command may have deleted only to write them again.

A transaction, a script or RENAME replaces a key in several writes, and a scan can come between
them. A key is *changing* if a replica has granted its exclusive latch, or if it has just been
deleted. The latch reveals a long command. The time reveals a short one, whose latch may be at other
replicas, or may have been released while the responses were collected.

A scan reads such a key again under its latch (kvnode.core.requests.scan.latched_reads).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.keys import StorageKey, is_member, is_plain, sort_part_at
from kvnode.core.messages.events import GetResult
from kvnode.core.messages.scans import KeyRange, ScanDetail, SliceResponse
from kvnode.core.requests.latches.table import LatchTable
from kvnode.core.requests.scan.page import PagePart
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.record import DELETED, timestamp_of
from kvnode.core.versions.saved import header_of, saved
from kvproto.formats.timestamps import ms_of_hlc

RECENT_MS = 1_000
"""A scan repeats the reads of at most the keys that the cluster can delete in this time."""
_REPLACED_MS = 10_000
"""A typed key that was deleted this recently is likely to have many deleted members."""
TOKEN_BYTES = 8


def latch_of(place: bytes) -> int:
    """Return the token of a storage key or a position, which is the name of its latch."""
    return int.from_bytes(place[:TOKEN_BYTES].ljust(TOKEN_BYTES, b"\0"))


def latched_tokens(table: LatchTable, span: KeyRange) -> tuple[int, ...]:
    """Return the tokens in a range whose exclusive latch a replica has granted."""
    return table.exclusive_in(latch_of(span.start), latch_of(span.end or b"\xff" * TOKEN_BYTES))


def just_deleted_tokens(
    response: SliceResponse, pairs: Sequence[tuple[bytes, bytes]], now_ms: int
) -> tuple[int, ...]:
    """Return the tokens of the recent tombstones in a slice, which was built from `pairs`."""
    if DELETED not in response.expiries:
        return ()
    records = dict(pairs)
    return tuple(
        latch_of(key)
        for key, expiry in zip(response.keys, response.expiries, strict=True)
        if expiry == DELETED and _is_recent(timestamp_of(records[key]), now_ms) and is_plain(key)
    )


def changing_keys(part: PagePart, what: ScanDetail) -> list[StorageKey]:
    """Return the changing keys that a merged part lacks. In a scan of records, return all."""
    assert part.rows is not None
    every = {key: None for response in part.responses.values() for key in response.keys}
    return [
        key
        for key in every
        if latch_of(key) in part.changing
        and is_plain(key)
        and not b"" < part.place <= key
        and (key not in part.rows or (what is ScanDetail.RECORDS and part.rows[key] is not None))
    ]


def cleared_at(keyspace: Keyspace, key: StorageKey, record: bytes) -> int:
    """Return the timestamp up to which a typed key's members are deleted, or 0."""
    header = header_of(saved(keyspace, key, record))
    return header.cleared if header.created else 0


def replaced_key_at_end(part: PagePart, keyspace: Keyspace, now_ms: int) -> StorageKey | None:
    """Return the changing typed key among whose members a part of records ends, if there is one.

    Its writers can leave deleted members behind faster than a throttled scan passes them.
    """
    last = next(reversed(part.records))
    key = StorageKey(last[: sort_part_at(last)])
    if not (is_member(last) and part.place.startswith(key) and part.rows and part.rows.get(key)):
        return None
    cleared = cleared_at(keyspace, key, part.records[key])
    is_changing = latch_of(key) in part.changing or ms_of_hlc(cleared) > now_ms - _REPLACED_MS
    return key if cleared and is_changing else None


def may_return(part: PagePart, key: StorageKey, result: GetResult, now_ms: int) -> bool:
    """Return whether a quorum read has found a key absent that is changing."""
    if result.value is not None or not is_plain(key):
        return False
    header = result.detail.header if result.detail else None
    deleted = max(result.timestamp, header.newest if header else 0)
    return latch_of(key) in part.changing or _is_recent(deleted, now_ms)


def _is_recent(timestamp: int, now_ms: int) -> bool:
    return ms_of_hlc(timestamp) > now_ms - RECENT_MS
