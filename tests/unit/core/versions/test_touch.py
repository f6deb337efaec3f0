"""A touch at its coordinator: kvnode.core.versions.touch."""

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


def test_a_value_gets_another_expiry_and_stays_what_it_is() -> None:
    old = version("a1", b"value", ms=1, expires_ms=WALL_MS + 1)
    held, new = renew(record(old), TOUCH, dot("b4"), WALL_MS)
    check(held)
    assert new is not None
    assert (new.dot, new.expires_ms) == (dot("b4"), LATER_MS)
    assert (new.value, new.write_id, new.timestamp) == (old.value, old.write_id, old.timestamp)


def test_all_siblings_are_renewed_and_the_newest_is_told() -> None:
    held, new = renew(
        record(version("a1", ms=1), version("c1", ms=3), tombstone("d1")), TOUCH, dot("b4"), WALL_MS
    )
    assert names(held) == ["b4", "b5", "d1"]
    assert new is not None
    assert new.value == b"c1"


def test_an_attempt_that_comes_again_or_late_changes_nothing() -> None:
    once, _ = renew(record(version("a1")), TOUCH, dot("b4"), WALL_MS)
    assert renew(once, TOUCH, dot("b5"), WALL_MS)[0] == once
    earlier = TOUCH._replace(timestamp=TOUCH.timestamp - 1, expires_ms=0)
    assert renew(once, earlier, dot("b5"), WALL_MS)[0] == once


def test_a_touch_that_is_older_than_what_is_there_leaves_it() -> None:
    newer = record(version("a1", ms=900))
    held, told = renew(newer, TOUCH, dot("b4"), WALL_MS)
    assert held == newer
    assert told == newer.versions[0]


def test_what_has_expired_cannot_be_touched() -> None:
    gone = record(tombstone("a1"), version("c1", expires_ms=WALL_MS))
    assert renew(gone, TOUCH, dot("b4"), WALL_MS) == (gone, None)
