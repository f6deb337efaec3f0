"""`Uncertain.resolve` completes a plain write or an increment once, under its first identity."""

import asyncio
from dataclasses import dataclass

import pytest

import kvclient
from kvclient import Bounds, ExpiresAt, PartialFailure, Unavailable, Uncertain
from kvclient.testing import Cluster
from kvproto.formats.parts import MARK
from kvproto.formats.reasons import Reason
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

MARKED = MARK + b"?"
LARGE = bytes(range(256)) * 4_000
SHORT_S = 0.5
"""The timeout of a write that gets no response. A busy machine must send the write within it."""


@dataclass
class Order:
    items: list[str]


def union(orders):
    return Order(sorted({item for order in orders for item in order.items}))


def add_figs(order):
    return Order([*(order.items if order else []), "figs"])


WRITES = {
    "put": (lambda db: bool(db.put("k", b"v", ttl=60).context), lambda db: db.ttl("k") <= 61, True),
    "keep_ttl": (
        lambda db: db.put("old", b"w", keep_ttl=True) and b"w",
        lambda db: db["old"],
        b"w",
    ),
    "marked": (lambda db: db.put("k", MARKED) and MARKED, lambda db: db["k"], MARKED),
    "large": (lambda db: bool(db.put("k", LARGE)), lambda db: db["k"] == LARGE, True),
    "json": (lambda db: db.as_json().put("k", [1]) and [1], lambda db: db.as_json()["k"], [1]),
    "delete": (lambda db: bool(db.delete("old").acked_by), lambda db: "old" not in db, True),
    "touch": (lambda db: db.touch("old", ttl=60), lambda db: db.ttl("old") <= 61, True),
    "expire": (lambda db: db.touch("k", ttl=ExpiresAt(1)), lambda db: "k" in db, False),
    "incr": (lambda db: db.incr("k", 5, ttl=60), lambda db: db.ttl("k") <= 61 and int(db["k"]), 5),
    "entry": (
        lambda db: db.collection("c").decr("k"),
        lambda db: db.collection("c").get_count("k"),
        -1,
    ),
    "update": (
        lambda db: db.as_model(Order).update("k", add_figs, merge=union),
        lambda db: db.as_model(Order).get("k", merge=union),
        Order(["figs"]),
    ),
}


@pytest.fixture(scope="module")
def kit():
    with Cluster(3) as started:
        yield started


@pytest.fixture
def db(kit):
    with kit.client(timeout=30) as client:
        yield client


@pytest.fixture
def route(kit):
    yield (route := kit.route())
    route.heal()


@pytest.fixture
def distant(kit, route):
    """A client whose requests or replies a test can drop.

    It suspects no node meanwhile, so it sends every write, and each outcome is uncertain.
    """
    kit.empty()
    bounds = Bounds(silence_ms=10_000, reset_ms=10_000)
    with kvclient.Client(route.url, timeout=30, bounds=bounds) as client:
        client.put_many({f"warm{number}": b"" for number in range(30)})
        yield client


def uncertain(call, *arguments, **options):
    with pytest.raises(Uncertain) as caught:
        call(*arguments, **options)
    return caught.value


@pytest.mark.parametrize("name", long_except(WRITES, "put", "incr", "update"))
def test_resolve_returns_the_result_of_a_write_that_is_applied_once(kit, db, name):
    write, read, expected = WRITES[name]
    for fault in kit.each_fault():
        db.put("old", b"v")
        with fault:
            try:
                result = write(db)
            except Uncertain as error:
                error.resolve()
                result = error.resolve()
                result = expected if isinstance(result, kvclient.WriteResult) else result
            except (Unavailable, kvclient.Timeout):
                result = write(db)
        assert (result, read(db)) == (expected, expected)


def test_the_async_client_resolves_increments_updates_and_the_items_of_a_batch(kit):
    async def completed(call):
        try:
            return await call()
        except Uncertain as error:
            return await error.resolve()
        except PartialFailure as failure:
            if all(type(error) is Uncertain for error in failure.errors.values()):
                return [await error.resolve() for error in failure.errors.values()]
        except (Unavailable, kvclient.Timeout):
            return await call()
        return await call()

    async def check():
        async with kit.async_client(timeout=30) as db:
            orders = db.as_model(Order)
            async for fault in kit.async_each_fault():
                async with fault:
                    assert await completed(lambda: db.incr("n")) == 1
                    await completed(lambda: db.put_many({"a": b"1", "b": b"2"}))
                    order = await completed(lambda: orders.update("o", add_figs, merge=union))
                assert await db.get_many(["n", "a", "b"]) == [b"1", b"1", b"2"]
                assert order == await orders.get("o", merge=union) == Order(["figs"])

    asyncio.run(check())


@pytest.mark.parametrize("fault", long_except(["cut", "drop_replies"], "drop_replies"))
def test_resolved_writes_count_once_and_leave_later_ones_alone(db, route, distant, fault):
    db.put_many(dict.fromkeys(["deleted", "touched"], b"old"))
    getattr(route, fault)()
    errors = [
        uncertain(distant.put, "replaced", b"first", timeout=SHORT_S),
        uncertain(distant.put, "removed", b"first", timeout=SHORT_S),
        uncertain(distant.delete, "deleted", timeout=SHORT_S),
        uncertain(distant.touch, "touched", ttl=60, timeout=SHORT_S),
        increment := uncertain(distant.incr, "count", 5, timeout=SHORT_S),
    ]
    with pytest.raises(PartialFailure) as batch:
        distant.put_many({"a": b"1", "b": b"2"}, timeout=SHORT_S)
    assert not uncertain(increment.resolve, timeout=SHORT_S).retry_safe
    route.heal()
    db.put_many(dict.fromkeys(["replaced", "deleted", "touched"], b"later"))
    distant.delete("removed")
    assert distant.incr("count", 2) == 7
    for error in (*errors, *batch.value.errors.values()):
        error.resolve()
    assert increment.resolve() == distant.incr("count", 0) == 7
    keys = ["replaced", "removed", "deleted", "touched", "a", "b"]
    assert db.get_many(keys, r=3) == [b"later", None, b"later", b"later", b"1", b"2"]
    assert db.ttl("touched") == float("inf")


def test_a_write_is_not_resolved_into_a_keyspace_that_was_emptied_since(kit, db, route, distant):
    route.cut()
    errors = [uncertain(distant.put, "k", b"v", timeout=SHORT_S)]
    errors.append(uncertain(distant.incr, "n", timeout=SHORT_S))
    route.heal()
    kit.empty()
    for error in errors:
        uncertain(error.resolve)
    assert db.get_many(["k", "n"], r=3) == [None, None]


def test_a_late_resolve_says_so_and_changes_nothing(kit, db, route, distant):
    route.cut()
    errors = [uncertain(distant.put, "k", b"v", timeout=SHORT_S)]
    errors.append(uncertain(distant.incr, "n", timeout=SHORT_S))
    route.heal()
    kit.advance(31)
    distant.get("k")  # The client learns the time from the response.
    assert {uncertain(error.resolve).reason for error in errors} == {Reason.TOO_LATE_TO_RESOLVE}
    assert db.get_many(["k", "n"], r=3) == [None, None]
