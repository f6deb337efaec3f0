"""`get_or_set` under repeated invalidations: the waiters share the next computation."""

from __future__ import annotations

import asyncio
import gc
import math
import warnings
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

import kvclient
from kvclient._api.async_cache_miss import AsyncCacheMiss, range_marker
from kvclient._routing.kinds import GET
from kvclient._routing.operation import Operation
from kvnode.core.keys import encode_key, is_cache_lock
from kvnode.core.ring.rights import Right, Role, User
from tests.support.fakes.cache_nodes import AsyncCacheConnection, CacheConnection, CacheNodes
from tests.unit.client.api.cache_sources import Source, fetch


@pytest.fixture(params=["", "eu"], ids=["global", "local"])
def nodes(request, monkeypatch):
    made = CacheNodes(monkeypatch, request.param)
    yield made
    made.loop.close()


def client(nodes):
    return kvclient.AsyncKeyspace(AsyncCacheConnection(nodes), "default", None)


def blocking_client(nodes):
    return kvclient.Keyspace(CacheConnection(nodes), "default", None)


def stored(nodes, name=b"k"):
    nodes.apply(get := Operation("default", name, GET))
    return get.value


def test_tasks_share_each_computation_and_none_is_cached(nodes, caplog):
    source, db = Source(nodes), client(nodes)

    async def get():
        value = await db.get_or_set("k", source.compute)
        assert stored(nodes) is None
        return value

    source.run(get)
    source.assert_shared()
    assert not caplog.records


def test_threads_share_each_computation(nodes):
    source = Source(nodes)
    get = partial(blocking_client(nodes).get_or_set, "k", source.compute_blocking)
    source.run(partial(nodes.in_thread, get))
    source.assert_shared()


def test_separate_clients_share_each_computation_of_a_view(nodes):
    source = Source(nodes)

    async def compute():
        return int(await source.compute())

    source.run(lambda: client(nodes).as_json().get_or_set("k", compute))
    source.assert_shared()


def test_waiters_share_each_computation_while_ranges_are_deleted(nodes):
    source, entries = Source(nodes, invalidated=range_marker(b"c")), client(nodes).collection("c")
    source.run(lambda: entries.get_or_set("k", source.compute))
    source.assert_shared()


def test_waiters_get_a_result_that_was_stored_but_deleted_before_they_read_it(nodes):
    source, db = Source(nodes, compute_s=0.2), client(nodes)
    source.run(lambda: db.get_or_set("k", source.compute))
    source.assert_shared(longest_s=0.8)


def test_waiters_share_computations_that_outlast_their_request(nodes):
    source, db = Source(nodes, compute_s=5.01), client(nodes)
    source.run(lambda: db.get_or_set("k", source.compute), seconds=1)
    assert (source.computations, source.most) == (2, 1)


@pytest.mark.parametrize("end", ["fails", "is cancelled", "dies"])
def test_waiters_share_the_computation_after_one_that_ends_without_a_result(nodes, end):
    source, numbers = Source(nodes), count(1)

    async def get():
        async def compute():
            value = await source.compute()
            if next(numbers) != 3:
                return value
            db._connection.is_dead = end == "dies"
            if end == "is cancelled":
                call.cancel()
                await asyncio.sleep(1)
            raise ZeroDivisionError

        db = client(nodes)
        call = asyncio.create_task(db.get_or_set("k", compute, lease=1))
        with suppress(ZeroDivisionError, asyncio.CancelledError):
            return await call
        return source.number

    source.run(get)
    source.assert_shared(longest_s=3 if end == "dies" else 2)


def test_holders_that_share_nothing_cause_no_stale_read_and_no_endless_wait(nodes, monkeypatch):
    share, numbers = AsyncCacheMiss._share, count()

    async def share_sometimes(miss, value):
        if next(numbers) % 3 == 0:
            await share(miss, value)

    monkeypatch.setattr(AsyncCacheMiss, "_share", share_sometimes)
    source, db = Source(nodes), client(nodes)
    source.run(lambda: db.get_or_set("k", source.compute))
    assert max(source.durations) < 2.5


def test_a_holder_that_has_lost_its_lock_shares_nothing(nodes):
    source, late = Source(nodes, compute_s=1), client(nodes)

    async def stall():
        late._connection.is_dead = True
        await asyncio.sleep(1.6)
        late._connection.is_dead = False
        return b"0"

    async def main():
        first = asyncio.create_task(late.get_or_set("k", stall, lease=1))
        await asyncio.sleep(0.5)
        source.invalidate()
        get = partial(client(nodes).get_or_set, "k", source.compute)
        await asyncio.gather(first, *(source.read(get) for _ in range(3)))

    nodes.run(main())
    assert (source.computations, stored(nodes)) == (1, b"1")


def test_a_result_that_nobody_waits_for_is_not_copied(nodes):
    source = Source(nodes)
    nodes.run(client(nodes).get_or_set("k", lambda: source.invalidate() or b"secret"))
    assert not [each for each in nodes.operations if b"secret" in (each.value or b"")]


def test_a_shared_result_is_hidden_needs_the_right_for_its_key_and_expires(nodes):
    source, db = Source(nodes, invalidated=b"shop"), client(nodes)
    source.run(lambda: db.get_or_set("shop", source.compute), seconds=1)
    (name,) = {each.key for each in nodes.operations if (each.value or b"").count(b"\n") == 2
               and each.kind.name == "fill"}  # fmt: skip
    assert is_cache_lock(encode_key("default", name.collection, name.key))
    for prefix, is_allowed in ((b"shop", True), (b"shop:", False)):
        user = User(name="shop", rights=(Right(Role.READ, "default", prefix),))
        assert user.may(Role.READ, "default", name.collection) == is_allowed
    assert stored(nodes, name)
    nodes.loop.now += 6
    assert stored(nodes, name) is None


class Fetcher:
    async def __call__(self):
        return b"v"


@pytest.mark.parametrize("compute", [fetch, partial(fetch), lambda: fetch(), Fetcher()])
def test_the_blocking_client_refuses_an_async_function_and_frees_the_lock(nodes, compute):
    db = blocking_client(nodes)

    def main():
        for keys in (db, db.as_json(), db.collection("c")):
            with pytest.raises(TypeError, match="AsyncClient"):
                keys.get_or_set("k", compute, lease=600)
        return db.get_or_set("k", lambda: b"plain", wait=math.inf)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert nodes.run(nodes.in_thread(main)) == b"plain"
        gc.collect()
    assert nodes.loop.time() < 1
    assert not [each for each in caught if each.category is RuntimeWarning]


@pytest.mark.parametrize("compute", [fetch, partial(fetch)])
def test_the_blocking_client_refuses_an_async_function_before_it_reads(nodes, compute):
    with pytest.raises(TypeError, match="AsyncClient"):
        blocking_client(nodes).get_or_set("k", compute)
    assert not nodes.operations


def test_an_async_function_that_returns_a_coroutine_is_refused(nodes):
    async def forgetful():
        return fetch()

    with pytest.raises(TypeError, match="await"):
        nodes.run(client(nodes).get_or_set("k", forgetful))
