"""Converts the records of a Restore call into writes.

Restore is the only call through which a client writes the header or a member of a typed key as
stored bytes. Such records therefore need the write right for the whole keyspace, and a header is
checked field by field. A member's value is not checked: a command that cannot parse it fails.

Invariants:
- A header is restored even if its key is deleted or expired, because it hides the key's members.
- An expired sibling is restored unless it is the oldest, because it can win over the older ones.
- No timestamp of a typed key's record is ahead of the clocks, so later writes can replace it.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.constants import FRAME_OPERATIONS_MAX
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.rights import Role
from kvnode.core.typed_keys import MEMBER_MARK, KeyType, MemberKey
from kvnode.core.versions.saved import DamagedSave, SavedContents, SavedVersion, saved_contents
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvnode.runtime.clients.requests import Write
from kvnode.runtime.clients.rights.permits import require
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.fills import floor_of
from kvproto.formats.parts import is_part_key
from kvproto.formats.timestamps import ms_of_hlc

_NO_RECORD = "a value must be a record returned by LIST_RECORDS"


def restored_writes(request: kv_pb2.RestoreRequest, *, now_ms: int) -> tuple[list[Write], int]:
    """Return the writes for a RestoreRequest, and the number of its keys that have expired.

    Raises:
        InvalidOperation: The value of an entry is not a saved record.
    """
    writes, expired = [], 0
    for entry in request.entries:
        is_member = bool(entry.collection) and entry.key.startswith(MEMBER_MARK)
        versions, header, key_expires_ms = contents_of(entry, is_member=is_member)
        if 0 < (key_expires_ms or 0) <= now_ms:
            continue
        live = [version for version in versions if not 0 < version.expires_ms <= now_ms]
        if header is not None:
            join = Join.of(COUNTER, CounterState(header=header))
            writes.append(Write(request.keyspace, entry.key, join, generation=request.generation))
            expired += not live and header.type_at(now_ms) is None
        else:
            expired += not live and not is_member
        writes += (
            Write(
                request.keyspace,
                MemberKey(entry.key) if is_member else entry.key,
                # A fill with a context would be refused if the key has a newer version.
                _operation(
                    version, has_siblings=len(versions) > 1 and floor_of(version.write_id) is None
                ),
                entry.collection,
                write_id=version.write_id,
                timestamp=version.timestamp,
                generation=request.generation,
                began_ms=now_ms,
            )
            for version in versions
            if version in live or version.timestamp > versions[0].timestamp
        )
    if len(writes) > FRAME_OPERATIONS_MAX:
        limit = f"{FRAME_OPERATIONS_MAX:,}"
        raise InvalidOperation(f"a request must have at most {limit} versions, got {len(writes):,}")
    return writes, expired


def check_typed_writes(writes: Sequence[Write], latest_ms: int) -> None:
    """Check that the headers and members among the restored writes may be stored.

    Args:
        writes: The result of `restored_writes`.
        latest_ms: The latest time that any node's clock can show.

    Raises:
        InvalidOperation: The caller lacks the right, or a header is from the future.
    """
    typed = [each for each in writes if type(each.key) is MemberKey or type(each.operation) is Join]
    if not typed:
        return
    # A member can name another key, as an item does that is being moved to another list.
    require(Role.WRITE, typed[0].keyspace or DEFAULT_KEYSPACE)
    for write in typed:
        if type(write.operation) is Join:
            header = COUNTER.decode(write.operation.value[1:]).full_header()
            if (ahead_ms := ms_of_hlc(header.newest) - latest_ms) > 0:
                raise InvalidOperation(
                    f"a typed key has a timestamp {ahead_ms:,} ms beyond the allowed clock skew"
                )


def contents_of(entry: kv_pb2.ListEntry, *, is_member: bool) -> SavedContents:
    """Decode a record. Raise InvalidOperation if it is damaged, or cannot belong to its key."""
    try:
        contents = saved_contents(entry.value)
    except DamagedSave as exc:
        raise InvalidOperation(f"{_NO_RECORD}: {exc}") from exc
    if contents.key_expires_ms is not None and not is_member:
        raise InvalidOperation(f"{_NO_RECORD}: it holds a member, but its key is not a member's")
    if contents.header is not None and (entry.collection or is_part_key(entry.key)):
        raise InvalidOperation(f"{_NO_RECORD}: an entry or a chunk cannot be a typed key")
    if contents.header is not None and not _is_valid(contents.header):
        raise InvalidOperation(f"{_NO_RECORD}: the header of its typed key is invalid")
    return contents


def _is_valid(header: Header) -> bool:
    return header.key_type in list(KeyType) and header.created >= max(1, header.retired)


def _operation(version: SavedVersion, *, has_siblings: bool) -> Put | Delete:
    # Siblings are written with an explicit empty context, so that none replaces another.
    if version.is_deleted:
        return Delete(is_explicit=True)
    return Put(version.value, requested_expiry(version.expires_ms), has_siblings)
