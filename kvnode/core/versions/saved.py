"""The backup encoding of a record: its versions, without dots, context or votes.

    u8 versions | of each: u8 flags (1: deleted) | u64 timestamp | 16 write id | u64 expires ms |
                           u32 value bytes | value

Integers are little-endian, and versions are sorted by timestamp and write id. A counter is saved as
its number, because the writers' totals mean nothing in another cluster. The same state gives the
same bytes on every replica, and `saved_versions` inverts `packed`. See docs/operate/backup.md.

The records of typed keys have a prefix before their versions. It begins with a count of 0, which
no other record has.

    header   00 'h' | the header (kvnode.core.versions.types.header) | the key's plain value, if any
    member   00 'm' | u64 expiry of its key in ms, or 0 | versions

A node returns a member without that prefix, because it does not read the header with it. The backup
command adds the prefix (kvnode.cli.backup.typed_keys).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.layout import META, TOMBSTONE, VOTE, VOTE_HEAD, metadata_end
from kvnode.core.versions.record import decode
from kvnode.core.versions.resolve import hidden_from_ms, rule_for
from kvnode.core.versions.types import header as headers
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.header import Header, cleared_by
from kvnode.core.versions.types.table import has_header, visible

_DELETED = 1
_VERSION = struct.Struct("<BQ16sQI")
_ONE, _ONE_VALUE = bytes((1,)), bytes((1, 0))
_HEADER, _MEMBER = b"\0h", b"\0m"
_HEADER_END = len(_HEADER + headers.encode(Header()))
_MEMBER_START = struct.Struct("<2sQ")
_STAMP, _FLAGS, _TYPE, _EXTRA = 16, 52, 53, 54
"""Byte offsets of fields within a version's metadata (META). A backup copies the bytes from the
timestamp up to the flags unchanged.
"""


class DamagedSave(Exception):
    """The bytes are not a valid backup encoding of a record."""


class SavedVersion(NamedTuple):
    """A value or tombstone in a backup."""

    timestamp: int
    write_id: bytes
    expires_ms: int
    is_deleted: bool
    value: bytes

    def is_live(self, now_ms: int) -> bool:
        """Return whether this is a value that has not expired."""
        return not (self.is_deleted or 0 < self.expires_ms <= now_ms)


class SavedContents(NamedTuple):
    """Everything that the backup encoding of a record can hold."""

    versions: Sequence[SavedVersion]
    header: Header | None = None
    """Set if the key is a typed key, or has been one. Its `swept` is 0."""
    key_expires_ms: int | None = None
    """For a member that the backup command has marked: its key's expiry, or 0 for none."""


def saved(keyspace: Keyspace, key: StorageKey, record: bytes, winner_timestamp: int = 0) -> bytes:
    """Return the backup encoding of a verified record.

    `winner_timestamp` identifies a sibling that wins only by its votes, and is otherwise 0.
    For a record with a single version, this takes about a microsecond.
    """
    end = metadata_end(record)
    meta = end - META.size
    if record[1] == 1 and not record[meta + _TYPE]:
        votes, extra = end + VOTE_HEAD.size, record[meta + _EXTRA] | record[meta + _EXTRA + 1] << 8
        value = votes + VOTE.size * (record[votes - 2] | record[votes - 1] << 8) + extra
        flags = bytes((record[meta + _FLAGS] & TOMBSTONE,))
        return _ONE + flags + record[meta + _STAMP : meta + _FLAGS] + record[value:]
    decoded = decode(key, record, is_verified=True)
    versions = [
        SavedVersion(one.timestamp, one.write_id, one.expires_ms, one.is_tombstone, one.value)
        for one in _to_save(decoded, rule_for(keyspace, key))
    ]
    if not has_header(decoded):
        return packed(_with_winner_last(versions, winner_timestamp))
    state = COUNTER.state_of(decoded.versions)
    # A backup is no snapshot, so it may hold members that the sweep had not removed yet.
    header = state.full_header()._replace(swept=0)
    return packed_header(header, () if state.ruling_header() else versions)


def _to_save(record: Record, resolve: Resolve) -> Iterator[Version]:
    """Yield the siblings that a backup stores.

    A backup does not say which writes were plain, so none of them hides a value after a restore.
    A hidden value is therefore left out, and one that will be hidden expires at that time.
    """
    end_ms = hidden_from_ms(record, resolve)
    for version in visible(record, now_ms=0):
        if end_ms is None or version.is_absence(end_ms):
            yield version
        elif end_ms:
            yield version._replace(expires_ms=end_ms)


def _with_winner_last(versions: list[SavedVersion], winner_timestamp: int) -> list[SavedVersion]:
    """Make the winner by votes the newest sibling, because that one gets all votes in a restore."""
    newest = max((one.timestamp for one in versions), default=0)
    return [
        one._replace(timestamp=newest + 1)
        if 0 < winner_timestamp == one.timestamp < newest
        else one
        for one in versions
    ]


def packed_header(header: Header, versions: Iterable[SavedVersion] = ()) -> bytes:
    """Encode a header, with the value or tombstone that has replaced its typed key, if any."""
    return _HEADER + headers.encode(header) + packed(versions)


def packed_member(versions: Iterable[SavedVersion], key_expires_ms: int) -> bytes:
    """Encode a member, which a restore skips once its key has expired."""
    return _MEMBER_START.pack(_MEMBER, key_expires_ms) + packed(versions)


def is_saved_header(data: bytes) -> bool:
    """Return whether a record in a backup has a header."""
    return data.startswith(_HEADER)


def is_saved_value(data: bytes) -> bool:
    """Return whether a record in a backup is one version that is no tombstone, as most are."""
    return data.startswith(_ONE_VALUE)


def is_saved_typed(data: bytes) -> bool:
    """Return whether a record in a backup has a header or is a marked member."""
    return data.startswith((_HEADER, _MEMBER))


def saved_contents(data: bytes) -> SavedContents:
    """Decode any record in a backup.

    Raises:
        DamagedSave: The data is truncated or too long.
    """
    try:
        if data.startswith(_HEADER):
            header = headers.decode(data, len(_HEADER))
            return SavedContents(saved_versions(data[_HEADER_END:]), header._replace(swept=0))
        if data.startswith(_MEMBER):
            _, expires_ms = _MEMBER_START.unpack_from(data)
            return SavedContents(saved_versions(data[_MEMBER_START.size :]), None, expires_ms)
    except struct.error as exc:
        raise DamagedSave("it is truncated") from exc
    return SavedContents(saved_versions(data))


def header_of(record: bytes) -> Header:
    """Return the header in a key's own record. A plain value hides all older members."""
    versions, header, _ = saved_contents(record)
    return header or Header(cleared_by(max((one.timestamp for one in versions), default=0)))


def packed(versions: Iterable[SavedVersion]) -> bytes:
    """Encode versions for a backup."""
    ordered = sorted(versions)
    parts = [bytes((len(ordered),))]
    for stamp, write_id, expires_ms, is_deleted, value in ordered:
        flags = _DELETED * is_deleted
        parts += (_VERSION.pack(flags, stamp, write_id, expires_ms, len(value)), value)
    return b"".join(parts)


def saved_versions(data: bytes) -> Sequence[SavedVersion]:
    """Decode the versions of a record in a backup that has no prefix of a typed key.

    Raises:
        DamagedSave: The data is truncated or too long.
    """
    found, at = [], 1
    try:
        for _ in range(data[0]):
            flags, stamp, write_id, expires_ms, size = _VERSION.unpack_from(data, at)
            at += _VERSION.size + size
            value = data[at - size : at]
            found.append(SavedVersion(stamp, write_id, expires_ms, flags == _DELETED, value))
    except (struct.error, IndexError) as exc:
        raise DamagedSave("it is truncated") from exc
    if at != len(data):
        raise DamagedSave(f"its contents end after {at} bytes, but it has {len(data)} bytes")
    return found
