"""Touch on real nodes: through both clients, the CLI and gRPC, and while a node is dead."""

from __future__ import annotations

import asyncio
import math
from functools import partial

import pytest

import kvclient
from kvproto import kv_pb2, kv_pb2_grpc
from tests.support.processes.nodes import Nodes

pytestmark = pytest.mark.slow


def test_touch_changes_the_ttl_and_keeps_the_value(survivors: Nodes) -> None:
    survivors.kill("n2")
    with kvclient.Client(survivors.seeds, timeout=10) as db:
        db.put("session:1", b"ada", ttl=60)
        record = db.get_record("session:1")
        assert record is not None
        assert db.touch("session:1", ttl=3_600)
        assert 3_500 < (db.ttl("session:1") or 0) <= 3_600
        assert db.get("session:1") == b"ada"
        # A put with a context that was read before the touch replaces both value and TTL.
        db.put("session:1", b"lovelace", context=record.context, ttl=60)
        after = db.get_record("session:1", explain=True)
        assert after is not None
        assert [each.value for each in after.siblings] == [b"lovelace"]
        assert 0 < (db.ttl("session:1") or 0) <= 60
        assert db.touch("session:1", ttl=math.inf)
        assert db.ttl("session:1") == math.inf
        assert not db.touch("nobody", ttl=60)
        assert db.ttl("nobody") is None
        room = db.collection("room:7")
        room.put("guest", b"bob")
        assert room.touch("guest", ttl=0.05)
        while room.ttl("guest") is not None:  # Wait for the key to expire.
            pass


def test_touch_works_through_the_async_client_and_grpc(survivors: Nodes) -> None:
    async def calls() -> None:
        async with kvclient.AsyncClient(survivors.seeds, timeout=10) as db:
            await db.put("k", b"v", ttl=60)
            assert await db.touch("k", ttl=600)
            assert 500 < (await db.ttl("k") or 0) <= 600

    asyncio.run(calls())
    with survivors.channel("n1") as channel:
        touch = kv_pb2_grpc.KVStub(channel).Touch
        assert touch(kv_pb2.TouchRequest(key=b"k", ttl_ms=9_000_000), timeout=10).found
        assert not touch(kv_pb2.TouchRequest(key=b"nobody"), timeout=10).found
    status, printed = survivors.run("ttl", "k")
    assert (status, 8_000 < int(printed) <= 9_000) == (0, True)


@pytest.mark.parametrize("ttl", [3_600, 30, math.inf])
def test_a_touch_outlasts_a_change_whose_function_was_running(survivors: Nodes, ttl: float) -> None:
    with kvclient.Client(survivors.seeds, timeout=10) as db:

        def change(key: str, old: bytes) -> bytes:
            assert db.touch(key, ttl=ttl)
            return old + b"!"

        for key, call in (("updated", partial(db.update, merge=max)), ("modified", db.modify)):
            db.put(key, b"v", ttl=600)
            assert call(key, partial(change, key)) == b"v!"
            assert db.ttl(key) == pytest.approx(ttl, abs=20)
