"""The `ttl` argument of a write: the default, a duration, no expiry, or an absolute time."""

import asyncio
import math
import pickle
import time
from datetime import UTC, datetime, timedelta, timezone

import pytest

from kvclient import AsyncClient, ExpiresAt, InvalidRequest, UnknownKeyspace
from kvclient._api.counters import Counters
from kvclient._calls import validation
from kvclient._calls.update_loop import put_keeping_ttl
from kvclient.django import KvnodeCache
from kvproto import kv_pb2 as pb
from kvproto.formats.expiry import NEVER, is_unix_time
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
    db.put("k", b"v", ttl=ExpiresAt(59))
    assert {row.expires_ms for row in cluster.received} == {59}
    assert len({row.write_id for row in cluster.received}) == 1


@pytest.mark.parametrize(
    ("value", "error"),
    [(-1, InvalidRequest), (2**64, InvalidRequest), (1.5, TypeError), (True, TypeError)],
)
def test_an_absolute_expiry_must_be_whole_milliseconds(value, error):
    with pytest.raises(error):
        ExpiresAt(value)


def test_an_absolute_expiry_takes_a_datetime_with_a_time_zone():
    when = datetime(2100, 1, 1, 2, 0, 0, 123_999, timezone(timedelta(hours=2)))
    assert ExpiresAt(when) == ExpiresAt(LATER_MS) == pickle.loads(pickle.dumps(ExpiresAt(when)))
    assert ExpiresAt(datetime(1970, 1, 1, tzinfo=UTC)) == ExpiresAt(1)
    with pytest.raises(InvalidRequest):
        ExpiresAt(when.replace(tzinfo=None))


@pytest.mark.parametrize("per_second", [1, 10**6, 10**9])
def test_an_absolute_expiry_in_another_unit_is_refused(per_second):
    with pytest.raises(InvalidRequest):
        ExpiresAt(1_800_000_000 * per_second)


@pytest.mark.parametrize("per_second", [1, 1_000])
@pytest.mark.parametrize("ahead_s", [-3_600, 60, 366 * 86_400])
def test_a_unix_time_is_refused_as_a_ttl(db, cluster, per_second, ahead_s):
    ttl = (time.time() + ahead_s) * per_second
    for call in (
        lambda: db.put("k", b"v", ttl=ttl),
        lambda: db.put_many([("k", b"v", ttl)]),
        lambda: db.put_if("k", b"v", absent=True, ttl=ttl),
        lambda: db.touch("k", ttl=ttl),
        lambda: db.incr("k", ttl=ttl),
        lambda: db.get_or_set("k", bytes, ttl=ttl),
        lambda: db.lock("k", ttl=ttl),
        lambda: db.hash("k").expire(ttl),
        lambda: db.set("k").add("a", ttl=ttl),
        lambda: db.create_keyspace("k", ttl=int(ttl)),
        lambda: KvnodeCache(cluster.seeds, {}).set("k", 1, timeout=ttl),
    ):
        with pytest.raises(InvalidRequest, match="Unix time"):
            call()
    assert not cluster.received


@pytest.mark.parametrize("stored", [1_800_000_000 * 10**6, 1_800_000_000 * 10**9])
def test_keep_ttl_keeps_any_stored_expiry(stored):
    put = validation.put("default", "k", b"v", None)
    steps = put_keeping_ttl(put)
    read = next(steps)
    read.value, read.detail = b"v", pb.Detail(siblings=[pb.Sibling(expires_ms=stored, won=True)])
    assert next(steps).ttl_ms.expires_ms == stored


def test_a_deliberately_long_ttl_is_accepted(db):
    for years in (10, 30, 100):
        db.put("k", b"v", ttl=years * 365 * 86_400)
    db.put("k", b"v", ttl=timedelta(days=60 * 365))


@pytest.mark.parametrize(
    "ttl", [2**31 - 1, 2**31, 2 * 10**9, 60 * 365 * 86_400, 70 * 365.25 * 86_400]
)
def test_a_constant_for_a_long_ttl_stays_valid_when_the_calendar_reaches_it(ttl):
    assert not any(is_unix_time(ttl, now_s) for now_s in range(17 * 10**8, 23 * 10**8, 10**6))
    assert is_unix_time(ttl + 7, ttl)


def test_a_touch_without_a_ttl_needs_a_default_ttl(db, cluster):
    async def touch(keyspace):
        other = AsyncClient(cluster.seeds)  # It has not connected yet.
        try:
            return await other.keyspace(keyspace).touch("k")
        finally:
            await other.close()

    for each in (db, db.as_json(), db.collection("c")):
        with pytest.raises(InvalidRequest, match="ttl="):
            each.touch("k")
    with pytest.raises(InvalidRequest, match="ttl="):
        asyncio.run(touch("default"))
    with pytest.raises(UnknownKeyspace):
        db.keyspace("nowhere").touch("k")
    assert not cluster.received
    assert db.keyspace("brief").touch("k") and asyncio.run(touch("brief"))


def test_a_touch_finds_a_default_ttl_that_another_client_has_just_set(db, cluster):
    cluster.keyspaces["default"] = pb.Keyspace(name="default", n=3, r=2, w=2, ttl_ms=60_000)
    cluster.epoch += 1
    assert db.touch("k")


def test_a_decrement_takes_a_ttl():
    port = FakeConnection(lambda operation: setattr(operation, "shown", b"-2"))
    assert Counters(port, "default", None).decr("k", 2, ttl=60) == -2
    (operation,) = port.seen
    assert (operation.by, operation.ttl_ms) == (-2, 60_000)
