"""Tests that a new value type needs only its own class and a row in the table."""

from __future__ import annotations

import pytest

from kvnode.core.keys import StorageKey
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import Context, Version
from kvnode.core.versions.merge import prune, put, sync
from kvnode.core.versions.record import encode
from kvnode.core.versions.resolve import decide, is_conflict
from kvnode.core.versions.saved import saved, saved_versions
from kvnode.core.versions.types.base import Crdt
from kvnode.core.versions.types.blob import BLOB
from kvnode.core.versions.types.table import TYPES, is_absence, type_of, visible
from tests.unit.core.builders import DEFAULT, WALL_MS, dot, names, record, version


class Letters(Crdt[frozenset[int]]):
    """A grow-only set of bytes."""

    tag = 200
    rule = "the union"
    empty = frozenset()

    def merge(self, left, right):
        return left | right

    def value(self, state, now_ms):
        return self.encode(state) or None, 0

    def encode(self, state):
        return bytes(sorted(state))

    def decode(self, data):
        return frozenset(data)

    def from_put(self, version):
        return self.decode(version.value)


def letters(name: str, value: bytes) -> Version:
    return version(name, value, type_tag=Letters.tag)


@pytest.fixture
def _registered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TYPES, Letters.tag, Letters())


@pytest.mark.usefixtures("_registered")
def test_registered_type_is_read_and_backed_up_as_its_merged_value() -> None:
    both = sync(record(letters("a1", b"ab")), record(letters("b1", b"bc")))
    decision = decide(
        both, owners=(1, 2, 3), unanswered=0, now_ms=WALL_MS, resolve=Resolve.MAJORITY
    )
    assert (decision.winner.value, decision.rule) == (b"abc", "the union")
    assert not is_conflict(both, WALL_MS)
    assert is_absence(record(letters("a1", b"")), WALL_MS)
    key = StorageKey(b"key")
    assert [one.value for one in saved_versions(saved(DEFAULT, key, encode(key, both)))] == [b"abc"]


@pytest.mark.usefixtures("_registered")
def test_registered_type_is_superseded_only_by_a_dominating_state() -> None:
    mine = record(letters("a1", b"ab"))
    assert names(sync(mine, record(letters("b1", b"abc")))) == ["b1"]
    both = sync(mine, record(letters("b1", b"c"), seen=Context({1: 9, 2: 1})))
    assert names(both) == names(prune(both, [dot("a1")])) == ["a1", "b1"]
    assert names(put(both, version("c1", ms=9), seen=both.context)) == ["a1", "b1", "c1"]


def test_versions_with_an_unknown_tag_are_blobs() -> None:
    both = record(letters("a1", b"ab"), letters("b1", b"abc"))
    assert type_of(both) is BLOB
    assert visible(both, WALL_MS) == both.versions
    assert is_conflict(both, WALL_MS)
