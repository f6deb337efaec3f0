"""Views and `update` raise before they write, instead of losing data."""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import Any

import pytest

import kvclient
from kvclient._calls.formats import JSON
from kvclient._calls.models import model_format
from kvclient.merges import merge_maps, set_fields
from tests.support.fakes.cluster import Siblings
from tests.support.fakes.registers import Registers

Size = IntEnum("Size", "SMALL")
Color = StrEnum("Color", "RED")
VIEWS = {
    "raw": lambda db: db,
    "text": lambda db: db.as_text(),
    "json": lambda db: db.as_json(),
    "model": lambda db: db.as_model(int),
    "codec": lambda db: db.as_codec(str, int),
}
every_view = pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)


def writes(cluster):
    return [row for row in cluster.received if row.kind == "put"]


async def unawaited(value):
    return value


@every_view
@pytest.mark.parametrize("change", [lambda _: None, unawaited])
def test_an_update_whose_function_returns_no_value_writes_nothing(cluster, db, view, change):
    db["k"] = b"7"
    with pytest.raises(TypeError):
        view(db).update("k", change, merge=max)
    assert (db["k"], len(writes(cluster))) == (b"7", 1)


@every_view
def test_an_update_that_leaves_an_absent_key_alone_writes_nothing(cluster, db, view):
    assert view(db).update("k", lambda old: old, merge=max) is None
    assert not writes(cluster)


def test_an_update_that_leaves_a_json_null_alone_keeps_it(db):
    db.as_json()["k"] = None
    assert db.as_json().update("k", lambda old: old, merge=max) is None
    assert db["k"] == b"null"


@every_view
def test_a_coroutine_is_not_stored_as_a_value(cluster, db, view):
    forgotten = unawaited(7)
    with pytest.raises(TypeError):
        view(db).put("k", forgotten)
    forgotten.close()
    assert not writes(cluster)


def test_the_update_of_an_async_client_refuses_an_async_function(cluster):
    async def update():
        async with kvclient.AsyncClient(cluster.seeds) as db:
            await db.as_json().update("k", unawaited, merge=max)

    with pytest.raises(TypeError, match="modify"):
        asyncio.run(update())
    assert not writes(cluster)


@pytest.mark.parametrize("merge", [lambda _: None, unawaited])
def test_a_merge_that_returns_no_value_is_refused(cluster, db, merge):
    for node in cluster.nodes:
        node.script = lambda _: Siblings()
    for view in (db, db.as_codec(str, bytes.decode)):
        with pytest.raises(TypeError):
            view.update("k", lambda old: old, merge=merge)
    assert not writes(cluster)
    with pytest.raises(TypeError):
        JSON.encode_merge("k", merge)([b"1", b"2"])


def test_a_merge_may_choose_a_json_null():
    assert JSON.encode_merge("k", lambda values: values[0])([b"null", b"2"]) == b"null"


CHANGED_KEYS = [
    {7: 3},
    {-1.5: 3},
    {True: 3},
    {False: 3},
    {None: 3},
    {Size.SMALL: 3},
    {(1, 2): 3},
    {"7": 1, 7: 2},
    Counter([7]),
    {"a": [({"b": {7: 3}},)]},
]


@pytest.mark.parametrize("value", CHANGED_KEYS)
def test_a_json_view_refuses_keys_that_would_be_read_back_as_text(cluster, db, value):
    view, conditional = db.as_json(), kvclient.Keyspace(Registers(), "default", None).as_json()
    for write in (
        lambda: view.put("k", value),
        lambda: view.put_many({"j": 1, "k": value}),
        lambda: view.collection("c").put("k", value),
        lambda: view.hash("k").put("field", value),
        lambda: view.list("k").append(value),
        lambda: view.update("k", lambda _: value, merge=max),
        lambda: view.update("k", set_fields({"field": value}), merge=merge_maps),
        lambda: conditional.modify("k", lambda _: value),
        lambda: conditional.put_if("k", value, absent=True),
        lambda: conditional.put_if("k", 1, equals=value),
    ):
        with pytest.raises(TypeError, match=r"str\(key\)"):
            write()
    assert not writes(cluster)
    assert conditional.get_latest("k") is None


def test_a_json_view_accepts_text_keys_that_look_like_other_values(db):
    value = {"7": {"true": {"null": '{"7":1}'}}, Color.RED: ({"-1": 1}, Size.SMALL)}
    db.as_json()["k"] = value
    assert db.as_json()["k"] == json.loads(json.dumps(value))


@dataclass
class Box:
    content: Any


@pytest.mark.parametrize("value", CHANGED_KEYS)
def test_a_model_refuses_such_keys_in_an_untyped_field(cluster, db, value):
    for model, given in ((Box, Box(value)), (dict, value), (dict[Any, Any], value)):
        with pytest.raises((TypeError, kvclient.InvalidRequest)):
            db.as_model(model).put("k", given)
    assert not writes(cluster)


def test_a_model_with_typed_keys_counts_every_addition():
    counts = kvclient.Keyspace(Registers(), "default", None).as_model(dict[int, int])
    for _ in range(3):
        found = counts.modify("k", lambda old: {7: (old or {}).get(7, 0) + 1})
    assert found == {7: 3}


def test_a_merge_that_is_only_read_need_not_keep_unknown_fields():
    siblings = [b'[{"content":1,"new":1}]', b'[{"content":2}]']
    merge = model_format(list[Box]).for_reading().encode_merge("k", lambda _: [Box(3)])
    assert merge(siblings) == b'[{"content":3}]'
