"""A touch at its coordinator: what it makes of a record. Whatever is there gets the new expiry:
also siblings, or those that clients have yet to merge would be lost by it.

Tests: tests/unit/core/versions/test_touch.py, tests/property/test_touch_histories.py.
"""

from __future__ import annotations

from typing import Protocol

from kvnode.core.keys import StorageKey
from kvnode.core.versions.dvvset import Context, Dot, Record, Version, join
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.merge import sync
from kvnode.core.versions.record import make_version
from kvnode.core.versions.touch_note import TouchNote, is_touched, note_of, touched_at, with_note


class Touch(Protocol):
    """A client's touch (kvnode.core.messages.ClientPut)."""

    @property
    def key(self) -> StorageKey:
        """What is touched."""

    @property
    def timestamp(self) -> int:
        """Of its first attempt."""

    @property
    def expires_ms(self) -> int:
        """The new expiry; 0: never."""


def renew(record: Record, touch: Touch, first: Dot, now_ms: int) -> tuple[Record, Version | None]:
    """Return a record after a touch, and its newest value; None: nothing is there to be touched.

    What is newer than the touch, or was touched later, stays as it is: this may be a late attempt.
    Its client hears of that, and if it is none touches again, above that
    (docs/internals/write-path.md).

    Args:
        record: what is held.
        touch: the request.
        first: the coordinator's next dot; others follow it.
        now_ms: physical time.
    """
    alive = [version for version in record.versions if not version.is_absence(now_ms)]
    if not alive:
        return record, None
    renewed, dot = {}, first
    for version in alive:
        if touched_at(version) < touch.timestamp:
            renewed[version.dot] = _touched(touch, version, dot)
            dot = Dot(dot.actor, dot.counter + 1)
    if renewed:
        own = Context({dot.actor: dot.counter - 1})
        versions = sorted(renewed.get(version.dot, version) for version in record.versions)
        record = sync(record, Record(join(record.context, own), tuple(versions), ()))
    newest = max(alive, key=lambda version: (version.timestamp, version.dot))
    return record, next(one for one in record.versions if one.write_id == newest.write_id)


def _touched(touch: Touch, old: Version, dot: Dot) -> Version:
    first = note_of(old.extension)[:2] if is_touched(old.extension) else old.dot
    return make_version(
        touch.key,
        dot=dot,
        timestamp=Timestamp(old.timestamp),
        write_id=old.write_id,
        value=old.value,
        expires_ms=touch.expires_ms,
        is_explicit=old.is_explicit,
        type_tag=old.type_tag,
        compression=old.compression,
        extension=with_note(old.extension, TouchNote(*first, touch.timestamp)),
    )
