"""Counters on real nodes: no increment is lost or counted twice when a node is killed."""

from __future__ import annotations

import asyncio

import pytest

import kvclient
from tests.support.processes.nodes import Nodes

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
