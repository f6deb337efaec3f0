"""Reduces the records of typed keys to those that a backup needs.

A node keeps the members of a deleted key until the cleanup job has removed them, and only the key's
header hides them. A restore cannot rely on that: it writes the header and the members at different
times, while the cleanup job runs. A backup therefore leaves those members out, and marks each other
member with its key's expiry, so that a restore skips the members of a key that has expired since.

The index of a sorted set is computed from its members. The scan reads the stored index earlier than
the members, so that index would lack every member whose score has changed in between.

No clock is consulted.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.segments import is_member
from kvnode.core.typed_keys import MEMBER_MARK, KeyType, type_of_member
from kvnode.core.versions.saved import (
    header_of,
    is_saved_header,
    packed,
    packed_member,
    saved_contents,
    saved_versions,
)
from kvnode.core.versions.types.header import Header
from kvnode.redis.typed.zsets.layout import INDEX, INDEX_END, entry_of


async def without_deleted_members(
    records: AsyncGenerator[SavedRecord, None],
) -> AsyncGenerator[SavedRecord, None]:
    """Yield the records to save. A scan returns a key's own record before its members."""
    own = SavedRecord(b"", b"", b"")
    async with aclosing(records):
        async for record in records:
            if not record.collection:
                own = record
            if is_member(record):
                header = header_of(own.versions) if own.key == record.collection else Header()
                for each in _member(record, header):
                    yield each
            elif not is_saved_header(record.versions):
                yield record
            elif (kept := _own_record(record)) is not None:
                yield kept


def _own_record(record: SavedRecord) -> SavedRecord | None:
    """Return a typed key's header, or else the value that has replaced the key, if any."""
    versions, header, _ = saved_contents(record.versions)
    if versions:
        return record._replace(versions=packed(versions))
    return record if header is not None and header.type_at(0) else None


def _member(record: SavedRecord, header: Header) -> Iterator[SavedRecord]:
    """Yield a member as it is saved, unless it does not count."""
    newest, name = saved_versions(record.versions)[-1], record.key[len(MEMBER_MARK) :]
    own_type, key_type = type_of_member(record.key), header.type_at(0)
    if newest.is_deleted:
        return
    if not header.created and own_type is None:
        yield record  # An application may have stored it before such keys were reserved.
        return
    is_other_type = own_type is not None and key_type not in (None, own_type)
    is_derived = name.startswith((INDEX.prefix, INDEX_END))
    if newest.timestamp <= header.cleared or is_other_type or is_derived:
        return
    expires_ms = header.expiry if newest.timestamp <= header.watermark(header.expiry) else 0
    yield record._replace(versions=packed_member([newest], expires_ms))
    if own_type is KeyType.SORTED_SET:
        entry, empty = MEMBER_MARK + entry_of(name, newest.value), newest._replace(value=b"")
        yield SavedRecord(record.collection, entry, packed_member([empty], expires_ms))
