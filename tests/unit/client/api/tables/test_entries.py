"""Which index entries a write adds, and which ones a cleanup may remove."""

import pytest

from kvclient._api.tables.entries import (
    ABANDONED_MS,
    MARGIN_MS,
    EntryList,
    EntryPlan,
    IndexEntry,
    RecordState,
    WriteId,
    parse_entries,
    removable,
)
from kvclient._api.tables.layout import Slot

A, B, C = (Slot(name, b"!\0\0id\0\0") for name in (b"a", b"b", b"c"))
NOW_MS, VERSION = 1_000_000, 10


def write(base, age_ms=0):
    return WriteId(base, NOW_MS - age_ms, 0, bytes(8))


LISTED = WriteId(0, NOW_MS, 0, b"12345678")
WITH_LIST = RecordState(b"{}", VERSION, 0, EntryList(VERSION, 0, {"i": [LISTED]}))
WITH_OLD_LIST = RecordState(b"{}", VERSION, 0, EntryList(VERSION - 1, 0, {"i": [LISTED]}))
ABSENT = RecordState()

CASES = {
    "the record's own entry": (WITH_LIST, A, LISTED, False),
    "a duplicate of an overtaken write": (WITH_LIST, A, write(9), True),
    "a duplicate of a running write": (WITH_LIST, A, write(10), False),
    "any entry that matches, without a list": (WITH_OLD_LIST, A, write(9, 10**6), False),
    "another value of an overtaken write": (WITH_LIST, B, write(9), True),
    "another value of a running write": (WITH_LIST, B, write(10, ABANDONED_MS), False),
    "another value of an abandoned write": (WITH_LIST, B, write(10, ABANDONED_MS + 1), True),
    "another value of a later write": (WITH_LIST, B, write(11), False),
    "a creation that a delete could still let in": (WITH_LIST, B, write(0), False),
    "a creation that is known to be committed": (WITH_OLD_LIST, B, LISTED, True),
    "a running creation": (ABSENT, A, write(0), False),
    "a write of a version that came after the read": (ABSENT, A, write(11), False),
    "an abandoned creation": (ABSENT, A, write(0, ABANDONED_MS + 1), True),
}


@pytest.mark.parametrize("case", CASES)
def test_an_entry_is_removable_only_if_no_version_can_rely_on_it(case):
    state, slot, write_id, is_removable = CASES[case]
    entry, slots = IndexEntry(slot, write_id), {"i": [A]} if state.value else {}
    assert removable([entry], state, slots, NOW_MS) == [entry] * is_removable


def test_a_write_keeps_the_entries_of_unchanged_values_and_replaces_the_others():
    plan = EntryPlan(VERSION, {A: LISTED, B: LISTED})
    (added,) = plan.cover({"i": [B, C]}, 0, NOW_MS)
    assert (added.slot, added.write.base) == (C, VERSION)
    assert plan.replaced() == [IndexEntry(A, LISTED)]
    (fresh,) = plan.cover({"i": [B, C]}, 0, NOW_MS)
    assert fresh.key != added.key
    assert plan.replaced() == [IndexEntry(A, LISTED), added]
    assert plan.entry_list(11) == EntryList(11, 0, {"i": [LISTED, fresh.write]})


@pytest.mark.parametrize(
    ("expires_ms", "is_kept"),
    [(NOW_MS, True), (NOW_MS + 1_000, True), (NOW_MS + MARGIN_MS, False), (1, False), (0, False)],
)
def test_an_entry_is_kept_only_if_it_expires_shortly_after_the_new_version(expires_ms, is_kept):
    plan = EntryPlan(VERSION, {A: LISTED._replace(expires_ms=NOW_MS + MARGIN_MS)})
    assert len(plan.cover({"i": [A]}, expires_ms, NOW_MS)) == (not is_kept)


def test_the_stored_formats_are_fixed_and_foreign_data_is_ignored():
    entry = IndexEntry(A, WriteId(1, 2, 3, bytes(8)))
    text = b"".join(b"%016x" % each for each in (1, 2, 3, 0))
    names = [(b"a", key) for key in (A.key + text, b"other", A.key, A.key + b"\xff")]
    assert parse_entries(names) == [entry]
    entry_list = EntryList(5, 6, {"i": [entry.write] * 2})
    assert entry_list.encoded() == b'[5,6,["%s"],{"i":[0,0]}]' % text
    assert EntryList.decoded(entry_list.encoded()) == entry_list
    assert not any(map(EntryList.decoded, [None, b"7", b'[5,6,[],{"i":[0]}]', b"[5,6,[1],[]]"]))
