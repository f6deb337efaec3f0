"""Counters on real nodes: no increment is lost or counted twice when a node is killed."""

from __future__ import annotations

import asyncio

import pytest

import kvclient
from kvclient.testing import Cluster
from tests.support.processes.nodes import Nodes
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


_WORKERS = 40
_EACH = 60


def test_each_increment_counts_once_while_nodes_are_killed(survivors: Nodes) -> None:
    counted = asyncio.run(counting(survivors))
    with kvclient.Client(survivors.seeds, timeout=10) as db:
        assert db.get_count("visits") == counted == _WORKERS * _EACH
        assert db.get("visits") == b"%d" % counted
        db.put("visits", b"100")
        assert db.decr("visits") == 99
        assert db.collection("room:7").incr("guests") == 1
        db.delete("visits")
        assert db.get("visits") is None
        assert db.incr("visits", 3) == 3
        assert [db.incr("calls", ttl=60) for _ in range(2)] == [1, 2]
        assert 0 < (db.ttl("calls") or 0) <= 60
        db.incr("window", ttl=0.2)
        while db.get_count("window"):  # Wait for the counter to expire.
            pass
        assert db.incr("window", ttl=60) == 1


async def counting(nodes: Nodes) -> int:
    """Increment from several clients while a node is killed, and return the total added."""
    done = 0

    async def work(db: kvclient.AsyncClient) -> None:
        nonlocal done
        for _ in range(_EACH):
            number = await db.incr("visits")
            assert 0 < number <= _WORKERS * _EACH
            done += 1
            if done == _WORKERS * _EACH // 4:
                nodes.kill("n2")  # The other workers' increments are in flight.

    async def read(db: kvclient.AsyncClient) -> None:
        while done < _WORKERS * _EACH // 4:
            assert 0 <= await db.get_count("visits") <= _WORKERS * _EACH

    async with (
        kvclient.AsyncClient(nodes.seeds, timeout=20) as one,
        kvclient.AsyncClient(nodes.seeds, timeout=20) as other,
    ):
        await asyncio.gather(read(one), *(work((one, other)[at % 2]) for at in range(_WORKERS)))
    return done


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, links=False) as started:
        yield started


def test_concurrent_increments_each_get_their_own_number(cluster) -> None:
    async def numbers():
        async with kvclient.AsyncClient(cluster.seeds, timeout=30) as db:
            calls = [db.incr("calls", ttl=60) for _ in range(150)]
            calls += [db.hash("totals").incr("calls", ttl=60 + at % 2) for at in range(150)]
            return await asyncio.gather(*calls)

    assert asyncio.run(numbers()) == [*range(1, 151)] * 2


def test_only_the_increments_of_a_field_that_overflow_fail(cluster) -> None:
    async def results():
        async with kvclient.AsyncClient(cluster.seeds, timeout=30) as db:
            await db.hash("large").put("n", b"%d" % (top - 3))
            calls = [db.hash("large").incr("n") for _ in range(6)]
            return await asyncio.gather(*calls, return_exceptions=True)

    top = (1 << 63) - 1
    found = asyncio.run(results())
    assert found[:3] == [top - 2, top - 1, top]
    assert [type(each) for each in found[3:]] == [kvclient.InvalidRequest] * 3


@pytest.mark.long
def test_short_lived_clients_do_not_make_a_counter_larger(cluster) -> None:
    def count():
        with kvclient.Client(cluster.node("n1").address, timeout=30) as db:
            numbers = db.incr("short"), db.hash("shorts").incr("n")
            return numbers, len(db.get_record("short").context)

    (first, size), *_, (last, later_size) = [count() for _ in range(40)]
    assert (first, last) == ((1, 1), (40, 40))
    assert later_size < 3 * size


@pytest.mark.parametrize("ttl", long_except([None, 60], 60))
def test_concurrent_clients_of_a_healthy_cluster_get_distinct_numbers(trio: Nodes, ttl) -> None:
    """Each client is new, so it has no connection yet to the first replica of most keys."""
    keys = [f"ticket:{ttl}:{number}" for number in range(4)]
    patient = kvclient.Bounds(silence_ms=5_000, hedge_least_ms=0.01, hedge_share=1)

    async def take(seed: str) -> list[list[int]]:
        async with kvclient.AsyncClient(seed, bounds=patient, timeout=30) as db:
            return [await asyncio.gather(*[db.incr(x, ttl=ttl) for x in keys]) for _ in range(50)]

    async def main() -> list[list[int]]:
        seeds = [trio.node(name).address for name in ("n1", "n2", "n3")]
        return [row for rows in await asyncio.gather(*map(take, 2 * seeds)) for row in rows]

    for numbers in zip(*asyncio.run(main()), strict=True):
        assert sorted(numbers) == list(range(1, 301))
