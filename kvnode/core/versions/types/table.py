"""The table of value types, and the functions through which the store consults it.

Code that merges, reads, repairs or backs up records uses this module and names no type. A version
with an unknown tag is treated as a blob.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvnode.core.versions.dvvset import Dot, Record, Version
from kvnode.core.versions.types.base import ValueType
from kvnode.core.versions.types.blob import BLOB
from kvnode.core.versions.types.counter import COUNTER

TYPES: Mapping[int, ValueType] = {
    BLOB.tag: BLOB,
    COUNTER.tag: COUNTER,
}


def type_of(record: Record) -> ValueType:
    """Return a key's value type: the type of its first CRDT version, or else `BLOB` (opaque bytes).

    A record mixes types if a put's coordinator did not know the key's type.
    """
    for version in record.versions:
        found = TYPES.get(version.type_tag, BLOB)
        if found.is_convergent:
            return found
    return BLOB


def is_convergent(version: Version) -> bool:
    """Return whether a version belongs to a CRDT, such as a counter, and so is merged with
    concurrent versions instead of conflicting with them.
    """
    return TYPES.get(version.type_tag, BLOB).is_convergent


def visible(record: Record, now_ms: int) -> tuple[Version, ...]:
    """Return the siblings that a reader sees at cluster time `now_ms`."""
    return type_of(record).visible(record.versions, now_ms)


def is_absence(record: Record, now_ms: int) -> bool:
    """Return whether a read finds no value in the record."""
    return all(version.is_absence(now_ms) for version in visible(record, now_ms))


def supersede(kept: dict[Dot, Version], merged: Sequence[Version]) -> None:
    """Let each value type that occurs in `merged` decide which of its versions stay in `kept`.

    See `ValueType.supersede` for the arguments.
    """
    for tag in sorted({version.type_tag for version in merged}):
        TYPES.get(tag, BLOB).supersede(kept, merged)
