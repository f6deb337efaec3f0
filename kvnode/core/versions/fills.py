"""Drops a cache's computed value (kvproto.formats.fills) that a concurrent write invalidates.

A fill ranks by its floor, and any other version by its timestamp. A fill is dropped if a sibling
ranks higher, so it causes no conflict with an invalidation or with another fill.

Invariants:
- The version with the highest rank stays, so a record never loses all its versions.
- A fill has an explicit context, so it never supersedes the version to which it yields.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.hlc import Timestamp
from kvproto.formats.fills import floor_of


def is_invalidated(write_id: bytes, concurrent: Iterable[Version]) -> bool:
    """Return whether a write is a fill, and one of the concurrent versions outranks it."""
    floor = floor_of(write_id)
    return floor is not None and any(_rank(other) > (floor, write_id) for other in concurrent)


def is_refused(write_id: bytes, unseen: Iterable[Version]) -> bool:
    """Return whether a coordinator refuses a write as a fill, given the versions that it lacks.

    Unlike a merge, a coordinator knows which of two fills with the same floor came first, and keeps
    that one. The locks and the `add` that do without Paxos depend on this.
    """
    floor = floor_of(write_id)
    # Only a fill has a write id in its rank.
    return floor is not None and any(
        other.write_id != write_id and _rank(other) > (floor, b"") for other in unseen
    )


def drop_invalidated(kept: dict[Dot, Version]) -> None:
    """Remove from `kept` the fills that another version in it outranks."""
    for dot, version in [*kept.items()]:
        if version.is_explicit and is_invalidated(version.write_id, kept.values()):
            del kept[dot]


def superseded_below(version: Version) -> Timestamp:
    """Return the timestamp below which a version supersedes writes that it has not seen, or 0.

    A fill passes on the timestamp of the tombstone that it has replaced.
    """
    return Timestamp(floor_of(version.write_id) or 0) if version.is_explicit else version.timestamp


def _rank(version: Version) -> tuple[int, bytes]:
    floor = floor_of(version.write_id) if version.is_explicit else None
    return (version.timestamp, b"") if floor is None else (floor, version.write_id)
