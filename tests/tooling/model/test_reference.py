"""The reference model accepts what the guarantees allow, and rejects everything else."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

import pytest

from tests.model import reference
from tests.model.reference import copies, listings
from tests.model.reference.counters import increment
from tests.model.reference.layout import Settings
from tests.model.reference.listings import Selection
from tests.model.reference.model import Place
from tests.model.reference.rights import allows
from tests.model.reference.versions import NEVER, Observation, expiry_at
from tests.tooling.model.builders import KEYS, ROOM, accepts, at, model_of, readable

pytestmark = pytest.mark.slow


def overwritten(model, **options):
    model.put(KEYS, b"k", b"old", None, at(100))
    model.converge(101)
    model.disturb()
    model.put(KEYS, b"k", b"new", None, at(102, **options))
    return model


def test_the_reference_model_imports_only_itself_and_the_standard_library():
    for path in Path(reference.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [node.module] if isinstance(node, ast.ImportFrom) else []
            names += [each.name for each in node.names] if isinstance(node, ast.Import) else []
            for name in names:
                is_standard = name.partition(".")[0] in sys.stdlib_module_names
                assert is_standard or name.startswith(reference.__name__), (path, name)


@pytest.mark.parametrize(("nodes", "sloppy"), [(5, False), (3, True)])
def test_without_fallback_nodes_a_read_is_exact_during_faults(nodes, sloppy):
    assert readable(overwritten(model_of(nodes, sloppy=sloppy)), at(103)) == {b"new"}


def test_a_sloppy_read_may_be_stale_only_until_the_cluster_converges():
    model = overwritten(model_of(5))
    assert readable(model, at(103)) == {b"old", b"new"}
    model.converge(104)
    assert readable(model, at(105)) == {b"new"}


def test_a_session_reads_its_own_write_in_a_sloppy_keyspace():
    model = overwritten(model_of(5), session=1)
    assert readable(model, at(103, session=1)) == {b"new"}
    assert readable(model, at(103, session=2)) == {b"old", b"new"}


def test_small_quorums_allow_stale_reads_without_any_fault():
    model = model_of(r=1, w=2)
    model.put(KEYS, b"k", b"new", None, at(100))
    assert readable(model, at(101)) == {None, b"new"}


def test_an_uncertain_write_is_possible_until_the_converged_state_is_seen():
    model = overwritten(model_of(), is_acknowledged=False)
    assert readable(model, at(103)) == {b"old", b"new"}
    model.converge(104)
    model.pin(KEYS, b"k", Observation.of(b"old", NEVER), has_conflict=False)
    assert readable(model, at(105)) == {b"old"}


def test_a_value_must_exist_well_before_its_expiry_and_be_gone_after_it():
    model = model_of()
    model.put(KEYS, b"k", b"new", 60, at(100, 101))
    assert readable(model, at(150)) == {b"new"}
    assert readable(model, at(160.5)) == {None, b"new"}
    assert readable(model, at(162)) == {None}


def test_a_keyspace_ttl_applies_and_a_reported_expiry_is_compared():
    model = model_of(ttl=3_600)
    model.put(KEYS, b"k", b"new", None, at(100))
    results = [
        accepts(model.check, KEYS, b"k", Observation.of(b"new", expiry_at(ms)), at(101))
        for ms in (3_700_000, 3_710_000, 0)
    ]
    assert results == [True, False, False]


def test_a_touch_must_find_a_live_value_and_replaces_its_expiry():
    model = model_of()
    model.put(KEYS, b"k", b"new", 60, at(100))
    assert not accepts(model.touch, KEYS, b"k", None, False, at(101))
    model.touch(KEYS, b"k", None, True, at(101))
    assert readable(model, at(1_000)) == {b"new"}
    assert not accepts(model.touch, KEYS, b"absent", None, True, at(101))


def test_siblings_are_accepted_only_in_a_keyspace_that_keeps_them():
    for resolve, expected in (("siblings", True), ("majority", False)):
        model = model_of(resolve=resolve)
        model.put_with_context(KEYS, b"k", b"old", None, at(100))
        model.put_concurrently(KEYS, b"k", b"new", None, at(101))
        both = Observation(True, b"new", siblings=(b"old",))
        assert accepts(model.check, KEYS, b"k", both, at(102)) == expected


def test_an_increment_that_counts_twice_or_not_at_all_is_rejected():
    model = model_of()
    increment(model, KEYS, b"k", 5, None, 5, at(100))
    assert not accepts(increment, model, KEYS, b"k", 1, None, 7, at(101))
    assert not accepts(increment, model, KEYS, b"k", 1, None, 5, at(101))
    increment(model, KEYS, b"k", 1, None, 6, at(101))


def test_an_uncertain_increment_counts_at_most_once():
    model = model_of()
    increment(model, KEYS, b"k", 5, None, 5, at(100))
    model.disturb()
    increment(model, KEYS, b"k", 1, None, None, at(101, is_acknowledged=False))
    increment(model, KEYS, b"k", 10, None, 15, at(102))
    assert readable(model, at(103), [b"%d" % n for n in range(20)]) == {b"15", b"16"}


def test_an_expired_counter_starts_again_at_zero():
    model = model_of()
    increment(model, KEYS, b"k", 5, 60, 5, at(100))
    assert not accepts(increment, model, KEYS, b"k", 1, None, 6, at(200))
    increment(model, KEYS, b"k", 1, None, 1, at(200))


def collection_of(*keys):
    model = model_of()
    for key in keys:
        model.put(ROOM, key, b"v", None, at(100))
    return model


@pytest.mark.parametrize(
    ("selection", "listed", "expected"),
    [
        (Selection(), "abc", True),
        (Selection(), "ac", False),
        (Selection(), "abbc", False),
        (Selection(), "acb", False),
        (Selection(), "abcd", False),
        (Selection(start=b"b", end=b"c"), "b", True),
        (Selection(start=b"b", end=b"c"), "bc", False),
        (Selection(end=b""), "", True),
        (Selection(limit=2), "ab", True),
        (Selection(limit=2), "a", False),
        (Selection(limit=2), "ac", False),
        (Selection(limit=2), "abc", False),
        (Selection(reverse=True, limit=2), "cb", True),
        (Selection(reverse=True, limit=2), "ba", False),
    ],
)
def test_a_range_has_exactly_the_selected_keys_in_order(selection, listed, expected):
    rows = [(key.encode(), Observation.of(b"v")) for key in listed]
    model = collection_of(b"a", b"b", b"c")
    assert accepts(listings.check_rows, model, ROOM, selection, rows, at(101)) == expected


def test_a_range_delete_counts_and_removes_only_its_range():
    model = collection_of(b"a", b"k")
    assert not accepts(listings.delete_range, model, ROOM, Selection(start=b"k"), 2, at(101))
    listings.delete_range(model, ROOM, Selection(start=b"k"), 1, at(101))
    assert listings.count_bounds(model, ROOM, Selection(), at(102)) == (1, 1)


def test_exactly_the_collections_with_entries_are_listed():
    model = collection_of(b"a")
    results = [
        accepts(listings.check_collections, model, "default", b"", names, at(101))
        for names in ([b"room"], [], [b"room", b"other"])
    ]
    assert results == [True, False, False]


def test_an_export_that_omits_a_collection_is_rejected():
    model, rows = collection_of(b"a"), [(b"a", Observation.of(b"v"))]
    assert accepts(copies.check_contents, model, "default", b"", {b"room": rows}, at(101))
    assert not accepts(copies.check_contents, model, "default", b"", {}, at(101))


@pytest.mark.parametrize(("began", "expected"), [(101.5, {b"old", b"new"}), (102.5, {b"new"})])
def test_a_backup_has_every_write_from_before_it_began(began, expected):
    model = overwritten(model_of())
    saved = copies.snapshot(model, "default", at(began, 103))
    model.layout.keyspaces["copy"] = Settings()
    copies.restore(model, "copy", saved, at(104))
    assert readable(model, at(105), place=Place("copy")) == expected


def test_a_right_covers_only_its_role_keyspace_and_prefix():
    rights = [["read", "red", "k"], ["admin", "blue", ""]]
    assert allows(rights, "read", "red", "k1")
    assert allows(rights, "write", "blue", "x")
    assert allows([["write", "", ""]], "write", "green", "x")
    assert not allows(rights, "write", "red", "k1")
    assert not allows(rights, "read", "red", "x")
    assert not allows(rights, "read", "green", "k1")
