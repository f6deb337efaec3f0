"""A correct call takes its keys, prefixes and bounds literally, whatever they contain."""

import pytest

import kvclient
from kvclient._admin.users import user_settings
from kvclient._calls.feed_pages import changes_request
from kvproto import kv_pb2 as pb

STARRED = ["*", "M*", "user:*", "accept:*/*", "*:a", "user:*:cart"]


@pytest.fixture
def scans(cluster):
    """The scan requests that the nodes have received."""
    received = []
    for node in cluster.nodes:
        node.on_list = lambda request: received.append(request) or pb.ListResponse()
    return received


@pytest.mark.parametrize("prefix", STARRED)
def test_a_named_prefix_is_literal(db, scans, prefix):
    view, room = db.as_text(), db.collection("c")
    plain = db.keys, db.items, db.rows, db.key_types, db.collections, db.collection_rows
    for scan in (*plain, view.keys, view.items, view.collections, room.range, room.as_text().keys):
        assert [*scan(prefix=prefix)] == []
    assert [*room.items(prefix=prefix), *room.as_text().items(prefix=prefix)] == []
    assert db.count(prefix=prefix) == view.count(prefix=prefix) == room.count(prefix=prefix) == 0
    assert room.delete_range(prefix=prefix) == 0
    assert {each.prefix for each in scans} == {prefix.encode()}


@pytest.mark.parametrize("prefix", STARRED)
def test_the_prefix_of_a_feed_or_a_right_is_literal(prefix):
    feed = changes_request(
        "default", None, prefix=prefix, snapshot=False, shard=(0, 1), limit=1, wait=0
    )
    [right] = user_settings("ada", None, [kvclient.Right("read", "carts", prefix)]).rights
    assert feed.prefix == right.prefix == prefix.encode()


@pytest.mark.parametrize("start", STARRED)
def test_a_start_is_literal(db, scans, start):
    room = db.collection("c")
    assert [*room.range(start), *room.keys(start=start), *room.as_text().range(start=start)] == []
    assert {each.start for each in scans} == {start.encode()}


@pytest.mark.parametrize("key", STARRED)
def test_every_key_that_can_be_stored_can_be_deleted(db, key):
    for keys in (db, db.collection("c")):
        for delete in (
            keys.delete,
            keys.__delitem__,
            keys.as_text().delete,
            lambda key, keys=keys: keys.delete_many([key]),
            lambda key, keys=keys: keys.delete_many(iter([key])),
        ):
            keys.put_many({key: b"v", "user:1": b"v"})
            delete(key)
            assert keys.get_many([key, "user:1"]) == [None, b"v"]


@pytest.mark.parametrize("reverse", [False, True])
def test_crossed_bounds_are_an_empty_range(db, reverse):
    room = db.collection("c")
    for scan in (room.range, room.keys, room.as_text().range):
        assert [*scan("z", "a", reverse=reverse), *scan("z", "", reverse=reverse)] == []
