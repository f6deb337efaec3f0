"""Reduces the records of typed keys to those that a backup needs.

A node keeps the members of a deleted key until the cleanup job has removed them, and only the key's
header hides them. A restore cannot rely on that: it writes the header and the members at different
times, while the cleanup job runs. A backup therefore leaves those members out, and marks each other
member with its key's expiry, so that a restore skips the members of a key that has expired since.

No clock is consulted. A keyspace whose typed keys are all deleted leaves no typed record, so
release 0.2.0 can restore its backup.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.core.versions.saved import (
    SavedVersion,
    is_saved_header,
    packed,
    packed_member,
    saved_contents,
    saved_versions,
)
from kvnode.core.versions.types.header import Header, cleared_by
from kvproto.typed_keys import MEMBER_MARK, type_of_member


def is_member(record: SavedRecord) -> bool:
    """Return whether a record holds a member of a typed key."""
    return bool(record.collection) and record.key.startswith(MEMBER_MARK)


async def without_deleted_members(
    records: AsyncGenerator[SavedRecord, None],
) -> AsyncGenerator[SavedRecord, None]:
    """Yield the records to save. A scan returns a key's own record before its members."""
    own = SavedRecord(b"", b"", b"")
    async with aclosing(records):
        async for record in records:
            kept: SavedRecord | None = record
            if not record.collection:
                own = record
                if is_saved_header(record.versions):
                    kept = _own_record(record)
            elif is_member(record):
                header = _header_of(own) if own.key == record.collection else Header()
                kept = _member(record, header)
            if kept is not None:
                yield kept


def _own_record(record: SavedRecord) -> SavedRecord | None:
    """Return a typed key's header, or else the value that has replaced the key, if any."""
    versions, header, _ = saved_contents(record.versions)
    if versions:
        return record._replace(versions=packed(versions))
    return record if header is not None and header.type_at(0) else None


def _header_of(record: SavedRecord) -> Header:
    versions, header, _ = saved_contents(record.versions)
    return header or Header(cleared_by(max((one.timestamp for one in versions), default=0)))


def _member(record: SavedRecord, header: Header) -> SavedRecord | None:
    """Return a member as it is saved, or None if it does not count."""
    versions, key_type = _newest(saved_versions(record.versions)), header.type_at(0)
    if all(one.is_deleted for one in versions):
        return None
    if not header.created and type_of_member(record.key) is None:
        return record  # An entry that an application stored before such keys were reserved.
    stamp = versions[0].timestamp
    is_other_type = key_type is not None and type_of_member(record.key) not in (None, key_type)
    if stamp <= header.cleared or is_other_type:
        return None
    expires_ms = header.expiry if stamp <= header.watermark(header.expiry) else 0
    return record._replace(versions=packed_member(versions, expires_ms))


def _newest(versions: Sequence[SavedVersion]) -> list[SavedVersion]:
    """Return the versions with the highest timestamp, one of which a read returns."""
    return [one for one in versions if one.timestamp == versions[-1].timestamp]
