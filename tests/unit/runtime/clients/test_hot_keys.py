"""The busiest keys, by samples."""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.runtime.clients.hot_keys import _KEYS_MAX, STRIDE, HotKeys
from tests.unit.core.builders import get


def gets(*names: bytes):
    return [get(key=StorageKey(name)) for name in names]


def test_a_key_that_stands_out_shows_with_about_its_number():
    keys = HotKeys()
    for number in range(400):
        keys.note(gets(b"hot", b"k%d" % number, b"hot"))
    (first, times), *others = keys.busiest(5)
    assert first == b"hot"
    assert 700 <= times <= 900
    assert all(each <= 2 * STRIDE for _, each in others)


def test_frames_of_one_operation_are_sampled_as_often_as_those_of_many():
    keys = HotKeys()
    for _ in range(10 * STRIDE):
        keys.note(gets(b"k"))
    assert keys.busiest(1)[0][1] == 10 * STRIDE


def test_what_was_asked_two_spans_ago_is_forgotten():
    keys = HotKeys()
    keys.note(gets(*[b"k"] * 2 * STRIDE))
    keys.begin_span()
    assert len(keys.busiest(5)) == 1
    keys.begin_span()
    assert keys.busiest(5) == []


def test_it_keeps_no_more_than_its_bound():
    keys = HotKeys()
    for number in range(2 * _KEYS_MAX):
        keys.note(gets(b"hot", *[b"k%d" % number] * STRIDE))
        assert len(keys._now) <= _KEYS_MAX
