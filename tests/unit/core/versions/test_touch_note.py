"""What a touch writes down, and what a merge makes of it: kvnode.core.versions.touch_note."""

from __future__ import annotations

from kvnode.core.versions.duplicates import WriteIdentity, drop_duplicates, read_memory, remember
from kvnode.core.versions.dvvset import Record, Version, put, sync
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


def touched(name: str, ms: int, old: Version = OLD) -> Version:
    """Return what a touch at that time makes of a version."""
    note = TouchNote(*old.dot, stamp(ms))
    more = {"write_id": old.write_id, "extension": with_note(old.extension, note)}
    return version(name, old.value, ms=1, expires_ms=ms, is_explicit=old.is_explicit, **more)


def after(*versions: Version) -> Record:
    """Return a state that has seen what was touched."""
    return record(*versions, seen=context("a1", *(f"{names(record(one))[0]}" for one in versions)))


def test_a_note_stands_before_what_an_extension_says_besides() -> None:
    memory = remember(
        WriteIdentity(write_id("b1"), is_explicit=False), [WriteIdentity(write_id("a1"), False)], ()
    )
    twice = with_note(with_note(memory, TouchNote(1, 2, 3)), TouchNote(1, 2, 9))
    assert note_of(twice) == TouchNote(1, 2, 9)
    assert without_note(twice) == without_note(memory) == memory
    assert read_memory(twice) == read_memory(memory)
    assert is_touched(twice)
    assert not is_touched(memory)


def test_a_touch_takes_the_place_of_what_it_renewed_with_all_votes() -> None:
    old = record(OLD, votes=((1, "a1"), (3, "a1")))
    new = after(touched("b1", 5))
    for merged in (sync(old, new), sync(new, old)):
        assert names(merged) == ["b1"]
        assert [vote.owner for vote in merged.votes] == [1, 3]
        assert drop_duplicates(merged, old, new) == merged


def test_of_two_touches_the_later_one_counts_also_if_it_is_shorter() -> None:
    long, short = after(touched("b1", 9)), after(touched("c1", 5))
    assert names(sync(long, short)) == names(sync(short, long)) == ["b1"]
    assert touched_at(long.versions[0]) > touched_at(short.versions[0]) > touched_at(OLD)


def test_whoever_touches_hears_of_what_is_newer() -> None:
    held = after(touched("b1", 5)).versions
    assert touched_after(held, OLD, stamp(4)) == stamp(5)
    assert touched_after(held, OLD, stamp(5)) == touched_after((), OLD, 0) == 0


def test_a_touch_of_what_was_replaced_brings_nothing_back() -> None:
    late, heir = after(touched("b1", 5)), record(version("c1", ms=2), seen=context("a1", "c1"))
    assert names(sync(late, heir)) == names(sync(heir, late)) == ["c1"]


def test_who_saw_a_value_replaces_its_touch_too() -> None:
    held = after(touched("b1", 5))
    changed = version("c1", ms=2, is_explicit=True)
    assert names(put(held, changed, seen=context("a1"))) == ["c1"]


def test_another_attempt_of_the_write_gives_way_to_the_touch() -> None:
    retried = record(version("c1", b"a1", ms=1, write_id=OLD.write_id))
    held = after(touched("b1", 5))
    assert names(sync(held, retried)) == names(sync(retried, held)) == ["b1"]
    assert dot("c1") not in {one.dot for one in sync(retried, held).versions}
