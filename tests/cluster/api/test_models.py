"""A view of a model on real nodes, with every kind of call."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from decimal import Decimal

import pytest

import kvclient
from tests.support.processes.nodes import wait_for_topology
from tests.support.scale import scaled

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Cart:
    items: frozenset[str] = frozenset()
    total: Decimal = Decimal(0)


CART = Cart(frozenset({"tea", "milk"}), Decimal("2.50"))
IMPORTED = b'{"total": 2.5, "items": ["milk", "tea"]}'


def merge(carts):
    return Cart(frozenset().union(*(each.items for each in carts)))


@pytest.fixture(scope="module")
def carts(trio):
    with trio.client(timeout=30) as db:
        db.create_keyspace("models", feed=600)
        wait_for_topology(db)
        yield db.keyspace("models").as_model(Cart)


def test_caching_collections_and_large_values_use_the_model(carts):
    assert carts.get_or_set("cached", lambda: CART, ttl=600) == carts["cached"] == CART
    history = carts.raw.collection("history").as_model(Cart)
    history.put("1", CART)
    assert [*carts.collection("history").range()] == [("1", CART)]
    assert [*history] == ["1"] and "cached" in [*carts]
    assert history.claim().value == CART
    carts["large"] = large = Cart(frozenset({"x" * 900_000}))
    assert carts["large"] == large


def test_the_feed_decodes_the_model(carts):
    carts["fed"] = CART
    page = carts.changes(snapshot=True, prefix="fed")
    while not page.changes:
        page = carts.changes(page.cursor, prefix="fed", wait=1)
    assert page.changes[0].value == CART


def test_a_list_finds_an_item_in_any_encoding(carts):
    carts.raw.list("list").extend([b"{}", IMPORTED, b"not JSON"])
    items = carts.list("list")
    items.append(CART)
    assert (items.index(CART), items.count(CART), Cart() in items) == (1, 2, True)
    assert replace(CART, total=Decimal(3)) not in items


def test_one_of_the_callers_that_have_read_an_imported_value_replaces_it(carts, trio):
    carts.raw.put("imported", IMPORTED)

    async def race():
        async with kvclient.AsyncClient(trio.seeds, timeout=30) as db:
            view = db.keyspace("models").as_model(Cart)
            seen = await view.get("imported")
            calls = [view.put_if("imported", Cart(total=Decimal(n)), equals=seen) for n in range(8)]
            return await asyncio.gather(*calls, return_exceptions=True)

    kinds = [*map(type, asyncio.run(race()))]
    assert (kinds.count(int), kinds.count(kvclient.ConditionFailed)) == (1, 7)


def test_concurrent_updates_of_a_model_lose_nothing(carts, trio):
    rounds = scaled(10, soak=100)

    def add(shopper):
        with trio.client(timeout=30) as db:
            view = db.keyspace("models").as_model(Cart)
            for number in range(rounds):
                new = Cart(frozenset({f"{shopper}:{number}"}))
                view.update("shared", lambda cart, new=new: merge([cart or new, new]), merge=merge)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(4)))
    assert len(carts.get("shared", merge=merge).items) == 4 * rounds
