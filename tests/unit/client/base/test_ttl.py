"""The `ttl` argument of a write: the default, a duration, no expiry, or an absolute time."""

import math

import pytest

from kvclient import ExpiresAt, InvalidRequest
from kvclient._api.counters import Counters
from kvproto.formats.expiry import NEVER
from tests.support.fakes.connection import FakeConnection

LATER_MS = 4_102_444_800_123


@pytest.mark.parametrize(
    ("ttl", "sent"), [(math.inf, NEVER), (ExpiresAt(0), NEVER), (ExpiresAt(LATER_MS), LATER_MS)]
)
def test_an_explicit_expiry_overrides_the_default_ttl_in_every_write(db, cluster, ttl, sent):
    brief = db.keyspace("brief")
    brief.put("put", b"v", ttl=ttl)
    brief.put_many({"batch": b"v"}, ttl=ttl)
    brief.put_many([("item", b"v", ttl)], ttl=5)
    brief.put_many(iter([("generated", b"v", ttl)]))
    brief.touch("put", ttl=ttl)
    assert {row.expires_ms for row in cluster.received} == {sent}


def test_items_without_a_ttl_get_the_ttl_of_the_batch(db, cluster):
    db.put_many([("a", b"v"), ("b", b"v", None), ("c", b"v", 90)], ttl=30)
    seconds = {row.key: (row.expires_ms - (row.timestamp >> 16)) / 1000 for row in cluster.received}
    assert seconds == pytest.approx({b"a": 30, b"b": 30, b"c": 90}, abs=0.5)


def test_an_invalid_ttl_in_a_list_of_items_sends_nothing(db, cluster):
    with pytest.raises(InvalidRequest, match="ttl"):
        db.put_many([("a", b"v"), ("b", b"v", -1)])
    assert not cluster.received


def test_an_expiry_in_the_past_is_written_once_and_unchanged(db, cluster):
    db.put("k", b"v", ttl=ExpiresAt(1_000))
    assert {row.expires_ms for row in cluster.received} == {1_000}
    assert len({row.write_id for row in cluster.received}) == 1


@pytest.mark.parametrize(
    ("value", "error"),
    [(-1, InvalidRequest), (2**64, InvalidRequest), (1.5, TypeError), (True, TypeError)],
)
def test_an_absolute_expiry_must_be_whole_milliseconds(value, error):
    with pytest.raises(error):
        ExpiresAt(value)


def test_a_decrement_takes_a_ttl():
    port = FakeConnection(lambda operation: setattr(operation, "shown", b"-2"))
    assert Counters(port, "default", None).decr("k", 2, ttl=60) == -2
    (operation,) = port.seen
    assert (operation.by, operation.ttl_ms) == (-2, 60_000)
