"""Tests for kvnode.core.versions.touch, which applies a touch on its coordinator."""

from __future__ import annotations

from kvnode.core.versions.dvvset import check
from kvnode.core.versions.touch import renew
from tests.unit.core.builders import (
    WALL_MS,
    dot,
    names,
    put,
    record,
    tombstone,
    version,
)

LATER_MS = WALL_MS + 60_000
TOUCH = put(ms=5, expires_ms=LATER_MS, is_touch=True)


def test_touch_changes_the_expiry_but_keeps_value_write_id_and_timestamp() -> None:
    old = version("a1", b"value", ms=1, expires_ms=WALL_MS + 1)
    held, new = renew(record(old), TOUCH, dot("b4"), WALL_MS)
    check(held)
    assert new is not None
    assert (new.dot, new.expires_ms) == (dot("b4"), LATER_MS)
    assert (new.value, new.write_id, new.timestamp) == (old.value, old.write_id, old.timestamp)


def test_touch_renews_all_siblings_and_returns_the_newest() -> None:
    held, new = renew(
        record(version("a1", ms=1), version("c1", ms=3), tombstone("d1")), TOUCH, dot("b4"), WALL_MS
    )
    assert names(held) == ["b4", "b5", "d1"]
    assert new is not None
    assert new.value == b"c1"


def test_repeated_or_late_touch_changes_nothing() -> None:
    once, _ = renew(record(version("a1")), TOUCH, dot("b4"), WALL_MS)
    assert renew(once, TOUCH, dot("b5"), WALL_MS)[0] == once
    earlier = TOUCH._replace(timestamp=TOUCH.timestamp - 1, expires_ms=0)
    assert renew(once, earlier, dot("b5"), WALL_MS)[0] == once


def test_touch_older_than_the_stored_version_changes_nothing() -> None:
    newer = record(version("a1", ms=900))
    held, told = renew(newer, TOUCH, dot("b4"), WALL_MS)
    assert held == newer
    assert told == newer.versions[0]


def test_expired_or_deleted_value_cannot_be_touched() -> None:
    gone = record(tombstone("a1"), version("c1", expires_ms=WALL_MS))
    assert renew(gone, TOUCH, dot("b4"), WALL_MS) == (gone, None)
