"""Supersedes versions by write id, in the cases that causal contexts cannot express.

A write that is retried at several coordinators creates several versions, each with its own id
(dot). These *duplicates* are one write, so superseding one of them supersedes all. In addition, the
*plain puts* (puts without a client-supplied context) of one client are ordered: a later one
supersedes every earlier one, even a duplicate that was delayed by a network partition. Write ids
express both facts: duplicates share a write id, its first eight bytes identify the client, and one
client's ids increase in byte order.

A version's `extension` field lists the writes that the version replaced, so that a duplicate that
arrives late is recognised as replaced. The field holds the last plain put of a few recent clients,
which implies all earlier plain puts of those clients. It also holds a few recent *explicit puts*
(puts with a context), which imply nothing else. When a merge finds a superseded version, the merge
also drops that version's duplicates and the earlier puts that the version implies. The dots of the
dropped versions are added to the context, so all later merges agree in any order.

    extension   u8 = 2 | u8 count | write ids, 16 bytes each: `count` plain puts, then explicit
                puts. Extensions with another tag are preserved.

The increasing part of an id is a timestamp, because a client that is restored from a snapshot would
reuse sequence numbers, and its new writes would be discarded as delayed attempts.

Invariants:
- A version is dropped only if another write survives.
- Dropping is idempotent, and the context keeps covering a dropped version.
- Only the last of one client's plain puts survives.
- No duplicate covers another, because a client sends every attempt with the context of the first.
- A version that a touch replaced (kvnode.core.versions.touch_note) does not count as superseded.

A duplicate is not recognised if it arrives after more clients or explicit puts than the extension
holds. See docs/internals/write-path.md.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

from kvnode.core.versions.dvvset import Context, Record, Version, covers, find_write, join
from kvnode.core.versions.paxos_note import without_paxos_note
from kvnode.core.versions.touch_note import is_touched, without_note
from kvnode.core.versions.types.table import is_convergent

CLIENTS_MAX = 4
"""The maximum number of clients for which a version lists the last put without a context (plain
put) that it replaced. The list identifies late retries of replaced writes.
"""
EXPLICIT_MAX = 4
"""The maximum number of replaced puts with an explicit context that a version remembers."""
CLIENT_BYTES = 8
"""The number of bytes at the start of a write id that identify the client."""
_ID = 16
_TAG = 2
_TAG_BYTE = bytes((_TAG,))
_new = tuple.__new__  # Builds a named tuple in half the time that its constructor takes.
_HEAD_BYTES = 2
_AND_ITSELF = b"\0"
"""Appending this byte to a write id gives the lowest byte string that sorts after the id."""


class WriteIdentity(NamedTuple):
    """A write's id, and whether the write had an explicit causal context.

    Together these determine whether a later write of the same client supersedes the write.
    """

    write_id: bytes
    is_explicit: bool


class ReplacedWrites(NamedTuple):
    """The ids of the writes that a version has replaced, newest first."""

    plain: tuple[bytes, ...] = ()
    """For each client, the write id of its last replaced put without a context (plain put)."""
    explicit: tuple[bytes, ...] = ()


_NOTHING = ReplacedWrites()


def encode_replaced(
    new: WriteIdentity, replaced: Iterable[WriteIdentity], older: Iterable[bytes]
) -> bytes:
    """Encode the ids of the writes that a new version replaces, for its `extension` field.

    Args:
        new: The write that creates the new version.
        replaced: The writes that the new version replaces, newest first.
        older: The `extension` fields of the replaced versions, whose entries are inherited.
    """
    plain: list[bytes] = []
    explicit: list[bytes] = []
    for write_id, is_explicit in replaced:
        (explicit if is_explicit else plain).append(write_id)
    for extension in filter(None, older):
        listed = decode_replaced(extension)
        plain += listed.plain
        explicit += listed.explicit
    # The new write's own id already implies that its client's earlier plain puts are replaced.
    own = None if new.is_explicit else new.write_id[:CLIENT_BYTES]
    last: dict[bytes, bytes] = {}
    for write_id in plain:
        if (client := write_id[:CLIENT_BYTES]) != own and write_id >= last.get(client, b""):
            last[client] = write_id
    if not last and not explicit:
        return b""
    plain, explicit = [*last.values()][:CLIENTS_MAX], [*dict.fromkeys(explicit)][:EXPLICIT_MAX]
    return b"".join((bytes((_TAG, len(plain))), *plain, *explicit))


def decode_replaced(extension: bytes) -> ReplacedWrites:
    """Decode the ids of replaced writes from a version's `extension` field.

    If the field has an unknown format, the result is empty.
    """
    if extension[:1] != _TAG_BYTE:
        extension = without_paxos_note(without_note(extension))
    if extension[:1] != _TAG_BYTE or len(extension) % _ID != _HEAD_BYTES:
        return _NOTHING
    ids, count = _split_ids(len(extension) // _ID)(extension), extension[1]
    return _new(ReplacedWrites, (ids[:count], ids[count:]))


def is_replaced_by(write: WriteIdentity, held: WriteIdentity, extension: bytes) -> bool:
    """Return whether the stored write `held` has replaced `write`, or has replaced a later write
    from the client that sent `write`.

    `extension` is the field of the stored version that lists the writes replaced by `held`.
    """
    if not (write.is_explicit or held.is_explicit) and _is_earlier(write, held.write_id):
        return True
    client = write.write_id[:CLIENT_BYTES]
    if not extension or client not in extension:
        return False
    listed = decode_replaced(extension)
    if write.is_explicit:
        return write.write_id in listed.explicit
    return any(write.write_id <= last for last in listed.plain if last.startswith(client))


def has_replaced(record: Record, write: WriteIdentity) -> bool:
    """Return whether a version in the record has replaced `write`, or has replaced a later write
    from the client that sent `write`.
    """
    return any(is_replaced_by(write, identity_of(held), held.extension) for held in record.versions)


def latest_of(record: Record, write: WriteIdentity) -> int:
    """Return the highest sequence number among the puts without a context that came from the same
    client as `write`, and that the record holds or lists as replaced. Return 0 if there is none.
    """
    client = write.write_id[:CLIENT_BYTES]
    known = [held.write_id for held in record.versions if not held.is_explicit]
    for held in record.versions:
        known += decode_replaced(held.extension).plain
    own = (each[CLIENT_BYTES:] for each in known if each.startswith(client))
    return int.from_bytes(max(own, default=b""), "big")


def identity_of(version: Version) -> WriteIdentity:
    """Return a version's write id, and whether its write had an explicit causal context."""
    return _new(WriteIdentity, (version.write_id, version.is_explicit))


def drop_duplicates(merged: Record, *sources: Record) -> Record:
    """Remove from a merged record the versions whose write ids show that they are superseded.

    Two kinds are removed: retries of a write that was already replaced, and puts without a context
    that precede another such put by the same client. `sources` are the records that were merged.
    """
    alive = {version.dot for version in merged.versions}
    touched = {one.write_id for one in merged.versions if is_touched(one.extension)}
    bounds: dict[bytes, bytes] = {}
    explicit: set[bytes] = set()
    for source in sources:
        for version in source.versions:
            is_alive = version.dot in alive
            if not is_alive and version.write_id in touched:
                is_alive = not any(_has_replaced(other, version) for other in sources)
            _collect_superseded(version, is_alive, bounds, explicit)
    gone = frozenset(
        version.dot
        for version in merged.versions
        if (
            version.write_id in explicit and not is_convergent(version)
            if version.is_explicit
            else version.write_id < bounds.get(version.write_id[:CLIENT_BYTES], b"")
        )
    )
    if not gone or len(gone) == len(alive):
        return merged  # Nothing is superseded, or everything is. At least one write must survive.
    return Record(
        join(merged.context, Context({}, gone)),
        tuple(version for version in merged.versions if version.dot not in gone),
        tuple(vote for vote in merged.votes if vote.dot not in gone),
    )


def _has_replaced(source: Record, version: Version) -> bool:
    """Return whether the record `source` has seen `version`, but no longer holds any version with
    the same write id.
    """
    is_seen = covers(source.context, version.dot)
    return is_seen and find_write(source, version.write_id) is None


def _collect_superseded(
    version: Version, is_alive: bool, bounds: dict[bytes, bytes], explicit: set[bytes]
) -> None:
    """Add to `bounds` and `explicit` the writes that this version shows to be superseded.

    `bounds` holds, for each client, the write id below which its puts without a context are
    superseded. `explicit` collects the ids of superseded puts that had an explicit context.
    """
    listed = decode_replaced(version.extension) if version.extension else _NOTHING
    ends: Sequence[bytes] = [last + _AND_ITSELF for last in listed.plain]
    explicit.update(listed.explicit)
    if not version.is_explicit:
        ends = [*ends, version.write_id if is_alive else version.write_id + _AND_ITSELF]
    elif not is_alive:
        explicit.add(version.write_id)
    for end in ends:
        client = end[:CLIENT_BYTES]
        if bounds.get(client, b"") < end:
            bounds[client] = end


def _is_earlier(write: WriteIdentity, end: bytes) -> bool:
    return write.write_id[:CLIENT_BYTES] == end[:CLIENT_BYTES] and write.write_id < end


@lru_cache(maxsize=32)
def _split_ids(count: int) -> Callable[[bytes], tuple[bytes, ...]]:
    return struct.Struct(f"{_HEAD_BYTES}x" + f"{_ID}s" * count).unpack
