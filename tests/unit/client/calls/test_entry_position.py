"""A listing of many collections returns each entry once, whichever nodes answer its pages."""

from __future__ import annotations

import itertools

import pytest

from kvclient._calls.entry_position import EntryPosition
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token

NAMES = sorted((b"room%d" % n for n in range(6)), key=lambda name: token("default", name))
ENTRIES = [(name, b"%d" % n) for at, name in enumerate(NAMES) for n in range(1 + 4 * (at % 2))]
PAGE = 3


def answer(requested, *, is_old):
    """Return a page as a node does. A cursor is an index into ENTRIES."""
    rest = list(range(int(requested.cursor or 0), len(ENTRIES)))
    if requested.collection:
        assert (requested.what, requested.prefix, requested.with_entries) == (
            pb.LIST_ITEMS,
            b"",
            False,
        )
        rest = [at for at in rest if ENTRIES[at][0] == requested.collection]
        rows = [pb.ListEntry(key=ENTRIES[at][1]) for at in rest[:PAGE]]
        rest = rest[PAGE:]
    elif is_old:
        names = dict.fromkeys(ENTRIES[at][0] for at in rest[:PAGE])
        rows = [pb.ListEntry(key=name) for name in names]
        rest = [at for at in rest if ENTRIES[at][0] not in names]
    else:
        assert requested.with_entries
        rows = [pb.ListEntry(collection=ENTRIES[at][0], key=ENTRIES[at][1]) for at in rest[:PAGE]]
        rest = rest[PAGE:]
    return pb.ListResponse(entries=rows, next=b"%d" % rest[0] if rest else b"")


def begin(cursor=None):
    request = pb.ListRequest(keyspace="default", prefix=b"room", what=pb.LIST_COLLECTIONS)
    return EntryPosition(request, cursor=cursor)


def entries(position, ages):
    while True:
        if (entry := position.next_entry()) is not None:
            yield entry.collection, entry.key
        elif (requested := position.next_request()) is not None:
            position.accept_page(answer(requested, is_old=next(ages)))
        else:
            return


@pytest.mark.parametrize("pattern", list(itertools.product([False, True], repeat=3)))
def test_a_listing_resumed_at_any_entry_returns_each_once_from_old_and_new_nodes(pattern):
    ages = itertools.cycle(pattern)
    for count in range(len(ENTRIES) + 2):
        position = begin()
        first = list(itertools.islice(entries(position, ages), count))
        assert first + list(entries(begin(position.cursor), ages)) == ENTRIES
    assert position.cursor == ""


def test_new_nodes_need_one_request_per_page():
    assert list(entries(begin(), iter([False] * (len(ENTRIES) // PAGE)))) == ENTRIES
