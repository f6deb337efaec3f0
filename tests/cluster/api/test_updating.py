"""Concurrent `update` calls on one shopping cart, against real nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import AsyncExitStack

import pytest

import kvclient
from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow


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
        assert db.update("cart", lambda _: None, merge=merged) is None
        assert db.get("cart") is None
