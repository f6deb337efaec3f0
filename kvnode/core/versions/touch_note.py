"""The note that marks a version as the result of a touch (a TTL update).

A touch is not a new write. It creates another version of the stored write, with the same write id,
timestamp and value, but a new version id (dot) and expiry. The note identifies the original version
and the time of the touch. Anything that supersedes the original write therefore supersedes the
touched version too, so a delayed touch cannot resurrect a value. The note is stored in
`Version.extension`, before the list of replaced writes (kvnode.core.versions.duplicates):

    u8 3 | u64 actor, u64 counter of the original version | u64 timestamp of the touch

Invariants:
- Of the versions of one write, the one that was touched last survives and inherits all their votes.
  This holds even if its expiry is earlier.
- A touch changes only a value's expiry.

kvnode.core.writes.touch creates these versions.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.core.versions.dvvset import Dot, Version

_TAG = 3
_NOTE = struct.Struct("<BQQQ")


class TouchNote(NamedTuple):
    """Identifies the version whose TTL a touch has updated, and the time of that update."""

    actor: int
    """Together with `counter`, the id (dot) of the original version, before any TTL update."""
    counter: int
    stamp: int
    """The timestamp of the latest touch (TTL update)."""


def is_touched(extension: bytes) -> bool:
    """Return whether a version's `extension` field marks it as the result of a touch (a TTL
    update).
    """
    return extension[:1] == b"\x03"


def note_of(extension: bytes) -> TouchNote:
    """Decode the note of a touch (a TTL update) from the start of a version's `extension` field."""
    return TouchNote(*_NOTE.unpack_from(extension)[1:])


def with_note(extension: bytes, note: TouchNote) -> bytes:
    """Return a version's `extension` field with its touch (TTL update) note set to `note`."""
    return _NOTE.pack(_TAG, *note) + without_note(extension)


def without_note(extension: bytes) -> bytes:
    """Return a version's `extension` field without the touch (TTL update) note, if it has one."""
    return extension[_NOTE.size :] if is_touched(extension) else extension


def renews(version: Version, old: Version) -> bool:
    """Return whether a version is a touched copy of the same write as `old`."""
    is_same_write = version.write_id == old.write_id and version.timestamp == old.timestamp
    return is_same_write and is_touched(version.extension)


def touched_at(version: Version) -> int:
    """Return the timestamp of the write or the touch (TTL update) that last set a version's
    expiry.
    """
    return note_of(version.extension).stamp if is_touched(version.extension) else version.timestamp


def touched_after(versions: Iterable[Version], like: Version, stamp: int) -> int:
    """Return the latest timestamp at which the expiry of the write `like` was set, or 0 if that
    timestamp is not after `stamp`.

    Every version in `versions` with the same write id as `like` is considered.
    """
    since = (touched_at(one) for one in versions if one.write_id == like.write_id)
    return max((at for at in since if at > stamp), default=0)


def keep_latest_touch(kept: dict[Dot, Version], held: Iterable[Version]) -> dict[Dot, Dot]:
    """Remove from `kept` the versions that a later touch (TTL update) of the same write replaces.

    Args:
        kept: The versions that survive a merge, by dot.
        held: All versions that went into the merge.

    Returns:
        A mapping from the dot of each replaced version to the dot of its replacement.
    """
    latest: dict[bytes, Version] = {}
    for version in kept.values():
        if is_touched(version.extension):
            latest[version.write_id] = version
    if not latest:
        return {}  # The common case: no version has had a TTL update.
    for version in kept.values():
        other = latest.get(version.write_id)
        if other is not None and _order(version) > _order(other):
            latest[version.write_id] = version
    heirs = {}
    for version in (*held, *kept.values()):
        heir = latest.get(version.write_id)
        if heir is not None and heir.dot != version.dot:
            heirs[version.dot] = heir.dot
            kept.pop(version.dot, None)
    return heirs


def _order(version: Version) -> tuple[int, Dot]:
    return touched_at(version), version.dot
