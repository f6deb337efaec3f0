"""Read-modify-write against real nodes loses no acknowledged write.

Each one can be read, was replaced by a client that had read it, or is listed among the conflicts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

import kvclient
from tests.support.processes.nodes import Nodes, until

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_BRISK = "\n[limits]\nsettle_after_ms = 300\nexchange_interval_ms = 500\n"
_WITHIN_S = 60.0


def lost(db: kvclient.Client, state: str | None = None) -> set[bytes | None]:
    """Return the values that the cluster lists as losers of conflicts."""
    found = db.conflicts(state=state)  # type: ignore[arg-type]
    return {one.value for each in found for one in each.siblings if not one.has_won}


def test_sibling_hidden_from_a_reader_is_in_the_conflict_log_after_its_put(
    cluster: Cluster,
) -> None:
    nodes = cluster(settings=_BRISK)
    with nodes.client() as ada, nodes.client() as bob, nodes.client() as eve:
        ada.put("basket", b"eggs")
        before = [(db, db.get_record("basket")) for db in (ada, bob)]
        for (db, read), more in zip(before, (b", milk", b", rye"), strict=True):
            assert read is not None
            assert read.value is not None
            db.put("basket", read.value + more, context=read.context)
        read = eve.get_record("basket")
        assert read is not None
        (hidden,) = {b"eggs, milk", b"eggs, rye"} - {read.value}
        eve.put("basket", b"bread", context=read.context)
        assert [db.get("basket") for db in (ada, bob, eve)] == [b"bread"] * 3
        assert hidden in lost(eve)
        until(lambda: lost(eve, "settled") == {hidden}, within_s=_WITHIN_S)
        assert [db.get("basket") for db in (ada, bob, eve)] == [b"bread"] * 3


def test_put_with_the_merged_context_leaves_no_conflict(cluster: Cluster) -> None:
    nodes = cluster()
    with nodes.client() as db:
        base = db.put("basket", b"eggs").context
        for value in (b"milk", b"rye"):
            db.put("basket", value, context=base)
        read = db.get_record("basket")
        assert read is not None
        both = b", ".join(sorted(one.value for one in read.siblings if one.value is not None))
        db.put("basket", both, context=read.merged)
        assert db.get("basket") == b"milk, rye"
        assert db.conflicts() == []


@pytest.mark.long
def test_concurrent_read_modify_writes_of_one_key_all_succeed_and_none_is_lost(
    cluster: Cluster,
) -> None:
    nodes = cluster()
    acknowledged: set[bytes] = set()
    replaced: set[bytes | None] = set()

    async def change(db: kvclient.AsyncClient, name: str) -> None:
        for number in range(50):
            read = await db.get_record("hot")
            assert read is not None
            value = f"{name}.{number}".encode()
            await db.put("hot", value, context=read.context)
            acknowledged.add(value)
            replaced.add(read.value)

    async def change_together() -> None:
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(kvclient.AsyncClient(nodes.seeds, timeout=60))
                for _ in range(8)
            ]
            await clients[0].put("hot", b"first")
            await asyncio.gather(*(change(db, f"c{at}") for at, db in enumerate(clients)))

    asyncio.run(change_together())
    with nodes.client() as db:
        assert len(acknowledged) == 8 * 50
        assert acknowledged <= replaced | lost(db) | {db.get("hot")}
