"""Tools recognise the keys of a table, and leave alone what only resembles them."""

from __future__ import annotations

import pytest

from kvclient import InvalidRequest
from kvclient._api.tables.declarations import Declarations
from kvclient._api.tables.definitions import Definition, Field
from kvclient._api.tables.entries import EntryList, IndexEntry, WriteId
from kvclient._api.tables.intents import Intent
from kvclient._api.tables.layout import Layout
from kvclient._api.tables.tools.recognition import (
    declarations_in,
    declared_table,
    is_derived,
    table_name,
)

LAYOUT = Layout("größen.v-2")
DECLARATIONS = Declarations().adding(
    [Definition(name, Field.untyped("a"), None) for name in ("a", "a?0")], is_complete=True
)


@pytest.mark.parametrize(
    ("key", "name"),
    [
        (LAYOUT.record(b"1:\xff"), LAYOUT.table),
        (b"posts:", "posts"),
        (b"posts", None),
        (b":1", None),
        (b"a b:1", None),
        (b"\xff:1", None),
        (b"x" * 65 + b":1", None),
    ],
)
def test_a_key_belongs_to_the_valid_name_before_its_first_colon(key, name):
    assert table_name(key) == name


def test_all_that_a_write_stores_in_addition_to_its_record_is_derived():
    write = WriteId(1, 2, 0, bytes(8))
    slots = [own[0] for own in LAYOUT.slots(DECLARATIONS.indexes, b"id", {"a": "x"}).values()]
    intent = Intent(b"id", write, 0, slots, [])
    rows = [(slot.collection, IndexEntry(slot, write).key, b"") for slot in slots]
    rows += [(LAYOUT.entry_list(b"id").collection, b"id", EntryList(1, 0, {}).encoded())]
    rows += [(LAYOUT.intents(b"id"), intent.key, intent.encoded())]

    assert [is_derived(*row) for row in rows] == [True] * 4
    assert not any(is_derived(collection, b"key", b"value") for collection, _, _ in rows)


def test_declarations_of_a_later_format_are_refused_and_other_data_is_none():
    stored, (collection, key) = DECLARATIONS.encoded(), LAYOUT.declarations
    assert declared_table(collection, key) == LAYOUT.table
    assert declared_table(collection, b"other") is None
    assert declarations_in("t", stored) == DECLARATIONS
    assert declarations_in("t", b"[1]") is None
    with pytest.raises(InvalidRequest):
        declarations_in("t", stored.replace(b'"format": 1', b'"format": 2'))
