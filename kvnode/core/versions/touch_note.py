"""What a touch writes down: that a version is an earlier one with another expiry.

A touch is no write of its own. It makes another version of the write that is held: the same write
id, stamp and value under a new dot, with a new expiry, and a note of which version it renewed and
when. So whatever replaced that write replaces the touch, wherever and whenever they meet, and one
that comes late brings nothing back. The note stands before the memory of what the write replaced
(kvnode.core.versions.duplicates):

    u8 3 | u64 actor, u64 counter of the version that was renewed first | u64 stamp of the touch

Laws: of the versions of one write that was touched the one stays that was touched last, and has the
votes of all; a shorter expiry counts like a longer one; touches change which expiry a value has,
and nothing else.
Tests: tests/unit/core/versions/test_touch_note.py, tests/property/test_touch_histories.py; as whole
clusters: tests/sim/test_touches.py.
Source: docs/decisions/0025-touches.md.
Left out: making such versions (kvnode.core.versions.touch).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol, TypeVar

_TAG = 3
_NOTE = struct.Struct("<BQQQ")


class TouchNote(NamedTuple):
    """Of a version that was touched."""

    actor: int
    """With `counter` the dot under which the write was first held."""
    counter: int
    stamp: int
    """Of the latest touch."""


class Version(Protocol):
    """A version, as far as touches go (kvnode.core.versions.dvvset.Version)."""

    @property
    def dot(self) -> Any:
        """Its name."""

    @property
    def timestamp(self) -> int:
        """Of its write."""

    @property
    def write_id(self) -> bytes:
        """Of its write."""

    @property
    def extension(self) -> bytes:
        """Begins with the note, if there is one."""


VersionT = TypeVar("VersionT", bound=Version)


def is_touched(extension: bytes) -> bool:
    """Say whether a version with this extension is an earlier one with another expiry."""
    return extension[:1] == b"\x03"


def note_of(extension: bytes) -> TouchNote:
    """Return the note of a version that was touched."""
    return TouchNote(*_NOTE.unpack_from(extension)[1:])


def with_note(extension: bytes, note: TouchNote) -> bytes:
    """Return the extension of the version that a touch makes of one with this extension."""
    return _NOTE.pack(_TAG, *note) + without_note(extension)


def without_note(extension: bytes) -> bytes:
    """Return what else an extension says."""
    return extension[_NOTE.size :] if is_touched(extension) else extension


def touched_at(version: Version) -> int:
    """Return since when a version has its expiry, as a stamp."""
    return note_of(version.extension).stamp if is_touched(version.extension) else version.timestamp


def touched_after(versions: Iterable[Version], like: Version, stamp: int) -> int:
    """Return since when the write of a version has its expiry, if that is later than a stamp; else
    0."""
    since = (touched_at(one) for one in versions if one.write_id == like.write_id)
    return max((at for at in since if at > stamp), default=0)


def leave_latest(kept: dict[Any, VersionT], held: Iterable[VersionT]) -> dict[Any, Any]:
    """Of versions of one write that was touched take out all but the one that was touched last.

    Args:
        kept: by dot, what is left of a merge.
        held: what was merged.

    Returns: for the dot of each version that gave way to a touch that of the touch.
    """
    latest: dict[bytes, VersionT] = {}
    for version in kept.values():
        if is_touched(version.extension):
            latest[version.write_id] = version
    if not latest:
        return {}  # nearly always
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


def _order(version: Version) -> tuple[int, Any]:
    return touched_at(version), version.dot
