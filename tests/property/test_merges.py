"""The laws of the maps and sets in kvclient.merges."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvclient import DecodeError
from kvclient._calls.formats import JSON
from kvclient.merges import (
    add_members,
    fields_of,
    members_of,
    merge_maps,
    merge_sets,
    remove_fields,
    remove_members,
    set_fields,
)

NAMES = st.sampled_from(["a", "b", "ä", ""])
STORED_TIMES = st.sampled_from([1e8, 1.8e9, 1.8e9 + 2.5, 2.5e11])
TIMES = STORED_TIMES | st.sampled_from([0, 2.5])
VALUES = st.sampled_from([None, 0, 1, 1.0, True, "1", [1], {"x": 1, "y": 2}, {"y": 2, "x": 1}])


def states(values):
    entries = st.builds(lambda at, rest: [at, *rest], STORED_TIMES, st.lists(values, max_size=1))
    return st.dictionaries(NAMES, entries)


MAPS, SETS = states(VALUES), states(st.just(True))
BOTH = pytest.mark.parametrize(("merge", "kind"), [(merge_maps, MAPS), (merge_sets, SETS)])


def at(seconds, change, stored):
    """Apply a change on a client whose clock shows this time."""
    with patch("time.time", return_value=float(seconds)):
        return JSON.load(JSON.dump(change(stored)))


@BOTH
@given(data=st.data())
def test_a_merge_is_commutative_associative_and_idempotent(merge, kind, data):
    a, b, c = (data.draw(kind) for _ in range(3))
    whole = JSON.dump(merge([a, b, c]))
    assert JSON.dump(merge(data.draw(st.permutations([a, b, c])))) == whole
    assert JSON.dump(merge([merge([a, b]), c])) == JSON.dump(merge([a, merge([b, c])])) == whole
    assert JSON.dump(merge([a, JSON.load(JSON.dump(a))])) == JSON.dump(a)
    assert JSON.dump(merge([JSON.load(whole), b])) == whole


@given(MAPS, NAMES, VALUES, TIMES)
def test_a_change_of_a_field_replaces_what_it_has_read_whatever_the_clock(old, name, value, now):
    before = JSON.dump(old)
    changed, removed = at(now, set_fields({name: value}), old), at(now, remove_fields(name), old)
    others = {key: each for key, each in fields_of(old).items() if key != name}
    assert fields_of(merge_maps([old, changed])) == {**others, name: value}
    assert fields_of(merge_maps([old, removed])) == others
    assert JSON.dump(old) == before


@given(SETS, TIMES, TIMES)
def test_concurrent_changes_of_different_members_both_take_effect(old, one_clock, other_clock):
    siblings = [at(one_clock, add_members("a"), old), at(other_clock, remove_members("b"), old)]
    assert members_of(merge_sets([old, *siblings])) == (members_of(old) | {"a"}) - {"b"}


def test_the_later_of_two_concurrent_changes_of_a_member_wins_without_having_read_the_other():
    added, removed = at(2e9, add_members("a"), None), at(3e9, remove_members("a"), None)
    assert members_of(merge_sets([added, removed])) == set()
    assert members_of(merge_sets([removed, at(4e9, add_members("a"), None)])) == {"a"}


@pytest.mark.parametrize("time", [1_798_900_000, 1_798_900_000.5, 1.8e12, 0.0, 7])
def test_the_time_of_an_entry_is_any_number(time):
    stored = {"theme": [time, "dark"], "size": [time]}
    assert fields_of(merge_maps([stored, {}])) == {"theme": "dark"}
    changed = at(0.0, set_fields({"theme": "light"}), stored)
    assert fields_of(merge_maps([stored, changed])) == {"theme": "light"}


PLAIN_FIELDS = [1, [], ["1", 2], [True, 2], [1, 2, 3], [float("nan")]]


@pytest.mark.parametrize("stored", [b"{}", "text", [], *({"a": each} for each in PLAIN_FIELDS)])
def test_a_value_of_another_shape_is_an_error_and_is_not_overwritten(stored):
    for use in (fields_of, set_fields({"b": 1}), lambda each: merge_maps([{}, each])):
        with pytest.raises(DecodeError):
            use(stored)


@pytest.mark.parametrize("make", [add_members, remove_members, lambda name: set_fields({name: 1})])
def test_a_name_that_json_would_turn_into_text_is_rejected(make):
    with pytest.raises(TypeError):
        make(7)
