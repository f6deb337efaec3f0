"""Tests for kvnode.core.versions.touch_note: the note that a touch stores, and how it merges."""

from __future__ import annotations

from kvnode.core.versions.duplicates import (
    WriteIdentity,
    decode_replaced,
    drop_duplicates,
    encode_replaced,
)
from kvnode.core.versions.dvvset import Record, Version
from kvnode.core.versions.merge import put, sync
from kvnode.core.versions.touch_note import (
    TouchNote,
    is_touched,
    note_of,
    touched_after,
    touched_at,
    with_note,
    without_note,
)
from tests.unit.core.builders import context, dot, names, record, stamp, version, write_id

OLD = version("a1", ms=1)


def touched(name: str, ms: int, old: Version = OLD, *, expires_ms: int = 0) -> Version:
    """Return the version that results from touching `old` at time `ms`."""
    note = TouchNote(*old.dot, stamp(ms))
    more = {"write_id": old.write_id, "extension": with_note(old.extension, note)}
    return version(
        name, old.value, ms=1, expires_ms=expires_ms or ms, is_explicit=old.is_explicit, **more
    )


def after(*versions: Version) -> Record:
    """Return a record of these versions whose context also covers the original version."""
    return record(*versions, seen=context("a1", *(f"{names(record(one))[0]}" for one in versions)))


def test_touch_note_is_added_to_an_extension_without_changing_the_rest() -> None:
    memory = encode_replaced(
        WriteIdentity(write_id("b1"), is_explicit=False), [WriteIdentity(write_id("a1"), False)], ()
    )
    twice = with_note(with_note(memory, TouchNote(1, 2, 3)), TouchNote(1, 2, 9))
    assert note_of(twice) == TouchNote(1, 2, 9)
    assert without_note(twice) == without_note(memory) == memory
    assert decode_replaced(twice) == decode_replaced(memory)
    assert is_touched(twice)
    assert not is_touched(memory)


def test_touch_replaces_the_original_version_and_inherits_its_votes() -> None:
    old = record(OLD, votes=((1, "a1"), (3, "a1")))
    new = after(touched("b1", 5))
    for merged in (sync(old, new), sync(new, old)):
        assert names(merged) == ["b1"]
        assert [vote.owner for vote in merged.votes] == [1, 3]
        assert drop_duplicates(merged, old, new) == merged


def test_later_of_two_touches_wins() -> None:
    long, short = after(touched("b1", 9)), after(touched("c1", 5))
    assert names(sync(long, short)) == names(sync(short, long)) == ["b1"]
    assert touched_at(long.versions[0]) > touched_at(short.versions[0]) > touched_at(OLD)


def test_later_touch_wins_even_if_its_expiry_is_earlier() -> None:
    long, short = after(touched("c1", 5, expires_ms=900)), after(touched("b1", 9, expires_ms=20))
    for merged in (sync(long, short), sync(short, long)):
        assert [one.expires_ms for one in merged.versions] == [20]


def test_touched_after_reports_a_later_touch() -> None:
    held = after(touched("b1", 5)).versions
    assert touched_after(held, OLD, stamp(4)) == stamp(5)
    assert touched_after(held, OLD, stamp(5)) == touched_after((), OLD, 0) == 0


def test_touch_does_not_bring_back_a_replaced_value() -> None:
    late, heir = after(touched("b1", 5)), record(version("c1", ms=2), seen=context("a1", "c1"))
    assert names(sync(late, heir)) == names(sync(heir, late)) == ["c1"]


def test_put_whose_context_covers_a_value_also_replaces_its_touch() -> None:
    held = after(touched("b1", 5))
    changed = version("c1", ms=2, is_explicit=True)
    assert names(put(held, changed, seen=context("a1"))) == ["c1"]


def test_touch_wins_over_a_duplicate_of_the_original_write() -> None:
    retried = record(version("c1", b"a1", ms=1, write_id=OLD.write_id))
    held = after(touched("b1", 5))
    assert names(sync(held, retried)) == names(sync(retried, held)) == ["b1"]
    assert dot("c1") not in {one.dot for one in sync(retried, held).versions}
