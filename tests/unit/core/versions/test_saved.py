"""Tests that a record's backup form round-trips and does not depend on the node that stored it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.keys import encode_key
from kvnode.core.versions.record import encode
from kvnode.core.versions.resolve import decide
from kvnode.core.versions.saved import DamagedSave, SavedVersion, packed, saved, saved_versions
from kvproto.formats.mergeable import mergeable_id
from tests.unit.core.builders import DEFAULT, NEWEST, SIBLINGS, record, tombstone, version

versions = st.builds(
    SavedVersion,
    st.integers(0, 2**64 - 1),
    st.binary(min_size=16, max_size=16),
    st.integers(0, 2**64 - 1),
    st.booleans(),
    st.binary(),
)
KEY = encode_key("carts", b"room", b"entry")


@given(st.lists(versions, max_size=3))
def test_saved_versions_round_trip(several: list[SavedVersion]) -> None:
    assert saved_versions(packed(several)) == sorted(several)


@given(st.lists(versions, max_size=3), st.data())
def test_truncated_or_overlong_saved_record_is_refused(
    several: list[SavedVersion], data: st.DataObject
) -> None:
    whole = packed(several)
    for bad in (whole[: data.draw(st.integers(0, len(whole) - 1))], whole + b"\0"):
        with pytest.raises(DamagedSave):
            saved_versions(bad)


@pytest.mark.parametrize("kind", [version, tombstone])
def test_the_same_state_gives_the_same_bytes_whichever_nodes_held_it(kind: object) -> None:
    def kept(*dots: str, votes: tuple[tuple[int, str], ...] = ()) -> bytes:
        made = [kind(dot, ms=at, key=KEY) for at, dot in enumerate(dots, 1)]  # type: ignore[operator]
        if kind is version:
            made = [one._replace(value=b"v") for one in made]
        state = record(*made, votes=votes)
        return saved(DEFAULT, KEY, encode(KEY, state))

    (alone,) = saved_versions(kept("a1", votes=((1, "a1"), (2, "a1"))))
    assert alone.is_deleted is (kind is tombstone)
    assert kept("a1", votes=((1, "a1"),)) == packed([alone])
    assert len(saved_versions(kept("a1", "b1"))) == 2


@pytest.mark.parametrize(
    ("older", "newer", "expiries"),
    [
        ({}, tombstone("b1", ms=2, key=KEY), []),
        ({}, tombstone("b1", ms=2, key=KEY, is_explicit=True), [0]),
        ({"write_id": mergeable_id(bytes(16))}, tombstone("b1", ms=2, key=KEY), [0]),
        ({}, version("b1", ms=2, key=KEY), [0]),
        ({}, version("b1", ms=2, key=KEY, expires_ms=9), [9]),
        ({"expires_ms": 5}, version("b1", ms=2, key=KEY, expires_ms=9), [5]),
        ({}, version("b1", ms=2, key=KEY, expires_ms=9, is_explicit=True), [0]),
    ],
)
def test_a_saved_sibling_lasts_only_until_a_newer_plain_write_hides_it(older, newer, expiries):
    state = record(version("a1", ms=1, key=KEY, **older), newer)
    *others, newest = saved_versions(saved(SIBLINGS, KEY, encode(KEY, state)))
    assert (newest.write_id, newest.expires_ms) == (newer.write_id, newer.expires_ms)
    assert [one.expires_ms for one in others] == expiries


@st.composite
def conflicts(draw):
    def sibling(actor):
        common = {"key": KEY, "ms": draw(st.integers(1, 4)), "is_explicit": draw(st.booleans())}
        if draw(st.booleans()):
            return tombstone(f"{actor}1", **common)
        return version(f"{actor}1", expires_ms=draw(st.sampled_from([0, 5, 6, 7])), **common)

    return record(*map(sibling, "abcd"[: draw(st.integers(2, 4))]))


def saved_values(keyspace, state, now_ms):
    kept = saved_versions(saved(keyspace, KEY, encode(KEY, state)))
    return {one.value for one in kept if not (one.is_deleted or 0 < one.expires_ms <= now_ms)}


def live_values(state, now_ms):
    return {one.value for one in state.versions if not one.is_absence(now_ms)}


@given(conflicts())
def test_a_backup_has_exactly_the_siblings_that_a_read_returns_at_any_time(state):
    for now_ms in range(4, 9):
        read = decide(state, owners=(), unanswered=0, now_ms=now_ms, resolve=SIBLINGS.resolve)
        expected = set() if read.winner.is_absence(now_ms) else live_values(state, now_ms)
        assert saved_values(SIBLINGS, state, now_ms) == expected


@given(conflicts(), st.sampled_from([DEFAULT, NEWEST]))
def test_a_backup_has_every_sibling_of_a_conflict_that_the_cluster_resolves(state, keyspace):
    for now_ms in range(4, 9):
        assert saved_values(keyspace, state, now_ms) == live_values(state, now_ms)
