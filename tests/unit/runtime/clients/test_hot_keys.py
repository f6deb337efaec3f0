"""The sampling of hot keys."""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.runtime.clients.hot_keys import _KEYS_MAX, STRIDE, HotKeys
from tests.unit.core.builders import get


def gets(*names: bytes):
    return [get(key=StorageKey(name)) for name in names]


def test_hot_key_is_reported_with_its_approximate_count():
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


def test_counts_are_discarded_after_two_windows():
    keys = HotKeys()
    keys.note(gets(*[b"k"] * 2 * STRIDE))
    keys.begin_span()
    assert len(keys.busiest(5)) == 1
    keys.begin_span()
    assert keys.busiest(5) == []


def test_number_of_tracked_keys_is_bounded():
    keys = HotKeys()
    for number in range(2 * _KEYS_MAX):
        keys.note(gets(b"hot", *[b"k%d" % number] * STRIDE))
        assert len(keys._now) <= _KEYS_MAX
