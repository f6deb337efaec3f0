"""`update`, alone and with concurrent calls on its key, against real nodes."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

import pytest

import kvclient
from kvclient._api import async_update_queue
from kvclient.merges import add_members, members_of, merge_sets
from tests.support.clients.listings import plain_rows
from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow


@dataclass
class User:
    name: str


def merged(carts: Sequence[bytes]) -> bytes:
    return json.dumps(sorted({item for cart in carts for item in json.loads(cart)})).encode()


def test_concurrent_updates_with_a_merge_function_lose_no_item(trio: Nodes) -> None:
    async def add(db: kvclient.AsyncClient, name: str) -> None:
        for number in range(10):
            item = json.dumps([f"{name}.{number}"]).encode()
            await db.update(
                "cart", lambda cart, item=item: merged([cart or b"[]", item]), merge=merged
            )

    async def add_together() -> None:
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(kvclient.AsyncClient(trio.seeds, timeout=60))
                for _ in range(6)
            ]
            await asyncio.gather(*(add(db, f"c{at}") for at, db in enumerate(clients)))

    asyncio.run(add_together())

    with trio.client() as db:
        cart = db.get("cart")
        assert cart is not None
        assert len(json.loads(cart)) == 60
        assert db.update("cart", lambda _: kvclient.DELETE, merge=merged) is None
        assert db.get("cart") is None


def test_simultaneous_updates_of_one_client_need_no_more_requests_than_a_loop(trio, monkeypatch):
    monkeypatch.setattr(async_update_queue, "STALL_S", 60)

    async def add_together():
        async with kvclient.AsyncClient(trio.seeds, timeout=60) as db:
            add = partial(db.as_json().update, "crowd", merge=merge_sets)
            results = await asyncio.gather(*(add(add_members(f"m{at}")) for at in range(200)))
            assert len(members_of(results[-1])) == 200
            assert db.metrics.operations < 4 * 200

    asyncio.run(add_together())


@pytest.mark.long
def test_simultaneous_updates_of_many_threads_all_succeed(trio):
    with trio.client(timeout=60) as db, ThreadPoolExecutor(200) as pool:
        add = partial(db.as_json().update, "threads", merge=merge_sets)
        list(pool.map(add, [add_members(f"m{at}") for at in range(200)]))
        assert len(members_of(db.as_json().get("threads", merge=merge_sets))) == 200


def test_an_update_inside_an_update_of_the_same_key_does_not_wait_for_itself(trio):
    with trio.client(timeout=60) as db:

        def outer(_):
            db.update("nested", lambda _: b'["inner"]', merge=merged)
            return b'["outer"]'

        assert json.loads(db.update("nested", outer, merge=merged)) == ["inner", "outer"]


def test_an_update_deletes_only_if_its_function_returns_delete(trio):
    with trio.client() as db:
        for view in (db, db.as_text(), db.as_json(), db.as_model(User)):
            db["bob"] = b'{ "name": "Bob", "age": 7 }'
            with pytest.raises(TypeError):
                view.update("bob", lambda _: None, merge=max)
            assert "bob" in db
            assert view.update("bob", lambda _: kvclient.DELETE, merge=max) is None
            assert "bob" not in db


def test_an_update_keeps_the_fields_that_its_model_lacks_and_a_put_does_not(trio):
    with trio.client() as db:
        db.as_json()["eve"] = {"name": "Eve", "city": "Rome"}
        user = db.as_model(User).update("eve", lambda _: User("Eva"), merge=max)
        assert db.as_json()["eve"] == {"name": "Eva", "city": "Rome"}
        db.as_model(User).put("eve", user)
        assert db.as_json()["eve"] == {"name": "Eva"}


def test_an_update_keeps_the_expiry_and_a_put_replaces_it(trio):
    with trio.client() as db:
        db.put("session", b"1", ttl=600)
        db.as_json().update("session", lambda visits: visits + 1, merge=max)
        assert 0 < db.ttl("session") <= 601
        db.put("session", b"1")
        assert db.ttl("session") == math.inf


def test_a_copy_by_rows_stops_at_a_typed_key(trio):
    with trio.client() as db:
        db.put("copied:value", b"1")
        db.hash("copied:hash").put("field", b"2")
        with pytest.raises(kvclient.WrongType) as raised:
            list(db.rows("copied:"))
        assert raised.value.key == b"copied:hash"
        assert plain_rows(db.rows("copied:")) == [(b"copied:value", b"1", 0)]
