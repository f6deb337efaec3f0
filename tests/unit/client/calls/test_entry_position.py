"""A listing of many collections returns each entry once, wherever it is resumed."""

from __future__ import annotations

import itertools

from kvclient._calls.entry_position import EntryPosition
from kvproto import kv_pb2 as pb
from kvproto.formats.token import token

NAMES = sorted((b"room%d" % n for n in range(6)), key=lambda name: token("default", name))
ENTRIES = [(name, b"%d" % n) for at, name in enumerate(NAMES) for n in range(1 + 4 * (at % 2))]
PAGE = 3


def answer(requested):
    """Return a page as a node does. A cursor is an index into ENTRIES."""
    rest = list(range(int(requested.cursor or 0), len(ENTRIES)))
    assert requested.with_entries
    rows = [pb.ListEntry(collection=ENTRIES[at][0], key=ENTRIES[at][1]) for at in rest[:PAGE]]
    rest = rest[PAGE:]
    return pb.ListResponse(entries=rows, next=b"%d" % rest[0] if rest else b"")


def begin(cursor=None):
    request = pb.ListRequest(keyspace="default", prefix=b"room", what=pb.LIST_COLLECTIONS)
    return EntryPosition(request, limit=None, cursor=cursor)


def entries(position):
    while True:
        if (entry := position.next_entry()) is not None:
            yield entry.collection, entry.key
        elif (requested := position.next_request()) is not None:
            position.accept_page(answer(requested))
        else:
            return


def test_a_listing_resumed_at_any_entry_returns_each_once():
    for count in range(len(ENTRIES) + 2):
        position = begin()
        first = list(itertools.islice(entries(position), count))
        assert first + list(entries(begin(position.cursor))) == ENTRIES
    assert position.cursor == ""
