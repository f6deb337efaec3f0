"""The stored list of a table's indexes, and the names that follow from it."""

import pytest

from kvclient import InvalidRequest
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import Definition, Field
from kvclient._api.tables.layout import Layout, Slot
from kvclient.bounds import TABLE_INDEXES

TAG = Definition("tag", Field.untyped("tags"), Field.untyped("rank"))
DECLARED = Declarations().adding([TAG], is_complete=True)
STORED = (
    b'{"format": 1, "drops": 0, "indexes": [{"id": "tag-c4f01972fff0", "complete": true, '
    b'"name": "tag", "field": {"type": "json", "path": [{"names": ["tags"], "default": "null"}]}, '
    b'"order": {"type": "json", "path": [{"names": ["rank"], "default": "null"}]}}]}'
)


def test_the_stored_format_and_the_names_are_fixed():
    assert (DECLARED.encoded(), Declarations.decoded(STORED)) == (STORED, DECLARED)
    layout, prefix = Layout("posts"), b"posts:_index:tag-c4f01972fff0:"
    slots = layout.slots(DECLARED.indexes, b"1", {"tags": ["é", "a"], "rank": 2})
    assert slots == {
        "tag-c4f01972fff0": [
            Slot(prefix + b"sa", b"n3500002\0\x001\0\0"),
            Slot(prefix + b"#66aa0c4d41864d5fa6c3353e4ccdb91a", b"n3500002\0\x001\0\0"),
        ]
    }
    assert layout.entry_list(b"1").collection == b"posts:_entries:b7"


@pytest.mark.parametrize("stored", [b"", b"[]", b"{}", STORED.replace(b": 1,", b": 2,")])
def test_damaged_or_later_declarations_are_refused(stored):
    with pytest.raises(ValueError):  # noqa: PT011 -- the format adds the message
        Declarations.decoded(stored)


def test_a_changed_index_and_one_that_was_dropped_get_new_ids():
    both = DECLARED.adding([TAG, TAG._replace(order=None)], is_complete=False)
    assert [each.is_complete for each in both.indexes] == [True, False]
    again = both.dropping(DECLARED.ids).adding([TAG], is_complete=False)
    assert len({*both.ids, *again.ids}) == 3


def test_only_a_build_that_no_writer_has_stopped_completes_an_index():
    new = Declarations().adding([TAG], is_complete=False, needing_model=[TAG])
    begun, builds = new.building(new.ids, "first"), dict.fromkeys(new.ids, "first")
    assert Declarations.decoded(begun.encoded()) == begun == begun.building(new.ids, "second")
    assert begun.ids == DECLARED.ids
    assert begun.completing(builds).indexes[0].is_complete
    stopped = begun.stopping_builds(new.ids)
    for each in stopped, stopped.building(new.ids, "second"):
        assert not each.completing(builds).indexes[0].is_complete


def test_the_number_of_indexes_is_limited():
    others = [TAG._replace(name=f"i{number}") for number in range(TABLE_INDEXES)]
    assert len(DECLARED.adding(others[1:], is_complete=False).ids) == TABLE_INDEXES
    with pytest.raises(InvalidRequest):
        DECLARED.adding(others, is_complete=False)
