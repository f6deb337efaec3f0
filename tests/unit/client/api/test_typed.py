"""Text and JSON views, batches of deletes and timedelta TTLs, against fake nodes."""

from __future__ import annotations

import asyncio
import inspect
import math
from datetime import timedelta

import pytest

import kvclient
from kvclient._calls import validation
from tests.support.fakes.cluster import Hold


def test_a_text_view_stores_utf8(db):
    text = db.as_text()
    text["name"] = "Zoë"
    text.put_many((key, "") for key in "ab")
    assert db["name"] == "Zoë".encode()
    assert text.get_many(["name", "a", "absent"]) == ["Zoë", "", None]
    del text["a"]
    assert ("a" in text, "b" in text) == (False, True)


def test_a_json_view_stores_equal_objects_as_equal_bytes(db):
    view = db.as_json()
    view.put_many({"one": {"b": 1, "a": "é"}, "two": {"a": "é", "b": 1}})
    assert db["one"] == db["two"] == '{"a":"é","b":1}'.encode()


def test_a_json_null_can_be_distinguished_from_an_absent_key(db):
    view = db.as_json()
    view["null"] = None
    assert view["null"] is view.get("null", default=7) is None
    assert view.get_many(iter(["null", "absent"]), default=7) == [None, 7]
    with pytest.raises(KeyError):
        view["absent"]


@pytest.mark.parametrize(
    ("view", "value", "error"),
    [
        ("as_text", b"bytes", TypeError),
        ("as_text", "\ud800", kvclient.InvalidRequest),
        ("as_json", {1, 2}, TypeError),
        ("as_json", math.nan, kvclient.InvalidRequest),
    ],
)
def test_a_list_with_a_value_that_cannot_be_encoded_is_not_sent(db, cluster, view, value, error):
    with pytest.raises(error):
        getattr(db, view)().put_many([*((f"k{n}", "v") for n in range(2_000)), ("bad", value)])
    assert not cluster.received


def test_a_value_in_another_format_is_an_error_that_names_its_key(db):
    db.put_many({"good": b"1", "bad": b"{"})
    view = db.as_json()
    with pytest.raises(kvclient.DecodeError, match="'bad' is not JSON"):
        view.get("bad")
    with pytest.raises(kvclient.DecodeError):
        view.update("bad", lambda _: 1, merge=max)
    with pytest.raises(kvclient.PartialFailure) as raised:
        view.get_many(["good", "bad", "absent"])
    failure = raised.value
    assert (failure.results["good"], failure.results["absent"]) == (1, None)
    assert failure.errors["bad"].key == b"bad"
    assert db["bad"] == b"{"


def test_an_async_json_view_encodes_and_decodes_values(cluster):
    async def main():
        async with kvclient.AsyncClient(cluster.seeds) as db:
            view = db.as_json().collection("room")
            await view.put("a", [1])
            await view.put_many([("b", {}, timedelta(minutes=1)), ("c", 0)])
            assert await view.update("c", lambda old: old + 1, merge=max) == 1
            assert len(await view.delete_many(["b"])) == 1
            assert await view.get_many(["a", "b", "c"]) == [[1], None, 1]
            assert await view.raw.get("a") == b"[1]"

    asyncio.run(main())


@pytest.mark.parametrize("name", ["Keyspace", "Collection", "AsyncKeyspace", "AsyncCollection"])
def test_a_view_accepts_every_argument_of_the_method_that_it_wraps(name):
    raw = getattr(kvclient, name)
    view = getattr(kvclient, name.replace("Key", "TypedKey").replace("Coll", "TypedColl"))
    for method in (each for each in dir(view) if not each.startswith("_")):
        wrapped, own = (inspect.signature(getattr(x, method)).parameters for x in (raw, view))
        assert [each for each in own if each != "default" or each in wrapped] == list(wrapped)


def test_delete_many_deletes_each_key_and_accepts_absent_ones(db):
    db.put_many(dict.fromkeys("abc", b"v"))
    assert len(db.delete_many(key for key in ("a", b"b", "absent"))) == 3
    assert db.get_many(["a", "b", "c"]) == [None, None, b"v"]


@pytest.mark.parametrize("keys", ["abc", b"xyz", [*map(str, range(2_000)), 7]])
def test_delete_many_sends_nothing_for_a_single_key_or_a_list_with_a_wrong_one(db, cluster, keys):
    with pytest.raises(TypeError):
        db.delete_many(keys)
    assert not cluster.received


def test_a_timedelta_is_checked_like_its_number_of_seconds():
    assert validation.ttl_milliseconds(timedelta(days=1, milliseconds=5)) == 86_400_005
    for wrong in (timedelta(0), timedelta(seconds=-1), timedelta.max):
        with pytest.raises(kvclient.InvalidRequest, match="above 0"):
            validation.ttl_milliseconds(wrong)


def test_an_uncertain_update_is_not_safe_to_repeat(db, cluster):
    def stop_nodes(_):
        for node in cluster.nodes:
            node.script = lambda row: Hold() if row.value else None
        return 1

    with pytest.raises(kvclient.Uncertain) as raised:
        db.as_json().update("k", stop_nodes, merge=max, timeout=1)
    assert not raised.value.retry_safe
