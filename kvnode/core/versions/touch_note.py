"""The note by which a touch marks a version as an earlier version with a new expiry.

A touch is not a new write. It creates another version of the stored write, with the same write id,
timestamp and value, but a new dot and expiry. The note identifies the renewed version and the time
of the touch. Anything that supersedes the original write therefore supersedes the touched version
too, so a delayed touch cannot resurrect a value. In the extension, the note precedes the list of
replaced writes (kvnode.core.versions.duplicates):

    u8 3 | u64 actor, u64 counter of the version that was renewed first | u64 stamp of the touch

Invariants:
- Of the versions of one write, the one that was touched last survives and inherits all their votes.
  This holds even if its expiry is earlier.
- A touch changes only a value's expiry.

kvnode.core.versions.touch creates these versions. See docs/decisions/0025-touches.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol, TypeVar

_TAG = 3
_NOTE = struct.Struct("<BQQQ")


class TouchNote(NamedTuple):
    """Identifies the version that a touch renewed, and the time of the touch."""

    actor: int
    """Together with `counter`, the write's original dot."""
    counter: int
    stamp: int
    """The timestamp of the latest touch."""


class Version(Protocol):
    """The fields of kvnode.core.versions.dvvset.Version that this module needs."""

    @property
    def dot(self) -> Any:
        """The version's dot."""

    @property
    def timestamp(self) -> int:
        """The timestamp of the version's write."""

    @property
    def write_id(self) -> bytes:
        """The id of the version's write."""

    @property
    def extension(self) -> bytes:
        """The version's extension, which starts with the touch note if there is one."""


VersionT = TypeVar("VersionT", bound=Version)


def is_touched(extension: bytes) -> bool:
    """Return whether the extension starts with a touch note."""
    return extension[:1] == b"\x03"


def note_of(extension: bytes) -> TouchNote:
    """Decode the touch note at the start of an extension."""
    return TouchNote(*_NOTE.unpack_from(extension)[1:])


def with_note(extension: bytes, note: TouchNote) -> bytes:
    """Return the extension with its touch note set to `note`."""
    return _NOTE.pack(_TAG, *note) + without_note(extension)


def without_note(extension: bytes) -> bytes:
    """Return the extension without its touch note."""
    return extension[_NOTE.size :] if is_touched(extension) else extension


def touched_at(version: Version) -> int:
    """Return the timestamp of the write or touch that set a version's expiry."""
    return note_of(version.extension).stamp if is_touched(version.extension) else version.timestamp


def touched_after(versions: Iterable[Version], like: Version, stamp: int) -> int:
    """Return the timestamp at which the expiry of `like`'s write was last set, or 0 if that is not
    after `stamp`.
    """
    since = (touched_at(one) for one in versions if one.write_id == like.write_id)
    return max((at for at in since if at > stamp), default=0)


def leave_latest(kept: dict[Any, VersionT], held: Iterable[VersionT]) -> dict[Any, Any]:
    """For each touched write, remove all its versions from `kept` except the one touched last.

    Args:
        kept: The versions that survive a merge, by dot.
        held: All versions that went into the merge.

    Returns:
        A mapping from the dot of each replaced version to the dot of its replacement.
    """
    latest: dict[bytes, VersionT] = {}
    for version in kept.values():
        if is_touched(version.extension):
            latest[version.write_id] = version
    if not latest:
        return {}  # the common case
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
