"""Tests of how the client treats a node that applies backpressure, or ends its streams."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient._transport.due_writes import DueWrites
from kvclient._transport.node_stream import PIPELINE, NodeStream
from kvclient.bounds import BOUNDS
from kvclient.results import Metrics
from kvproto import kv_pb2
from kvproto.transport.frames import Kind, frame
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.stream import ClientEnd


async def run_callbacks() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize("full", ["socket", "window"])
def test_operations_stay_queued_under_backpressure_and_leave_together_after_it(full: str) -> None:
    async def test() -> None:
        engine = SimpleNamespace(
            router=SimpleNamespace(epoch=1, keyspace_epoch=lambda _: 0), metrics=Metrics()
        )
        owner: Any = SimpleNamespace(engine=engine, writes=DueWrites())
        node = NodeStream(owner, "n1", number=1, address="n1:1", bounds=BOUNDS)
        end = ClientEnd(PIPELINE, "n1:1", quiet_s=3_600, is_single=True)
        end.connection_made(Mock())
        end.data_received(frame(Kind.SETTINGS, 0, 0))
        node._stream, node._progress = end, Mock()
        if full == "socket":
            end.pause_writing()
        else:
            end.write_nowait(bytes(100_000))
        for _ in range(2):
            node.connection.queue(Operation("default", b"k", kinds.GET), 0.0)
            await run_callbacks()
        assert (len(node.connection.outbox), engine.metrics.frames_sent) == (2, 0)

        if full == "socket":
            end.resume_writing()
        else:
            for stream_id in (0, 1):  # The first update alone leaves the stream blocked.
                await run_callbacks()
                end.data_received(frame(Kind.WINDOW_UPDATE, 0, stream_id, (1 << 20).to_bytes(4)))
        await run_callbacks()
        assert (len(node.connection.outbox), engine.metrics.frames_sent) == (0, 1)

    asyncio.run(test())


def test_a_node_that_turns_streams_away_is_ready_again_only_once_it_has_sent_a_message() -> None:
    async def test() -> None:
        engine = Mock(
            router=SimpleNamespace(epoch=1, keyspace_epoch=lambda _: 0), metrics=Metrics()
        )
        owner = Mock(engine=engine, cluster_id=b"")
        node = NodeStream(owner, "n1", number=1, address="n1:1", bounds=BOUNDS)
        stream = Mock(read_each=AsyncMock(side_effect=StreamEnded(Code.UNAVAILABLE, "stalled")))
        node._open = AsyncMock(return_value=stream)
        for _ in range(3):
            await node._connect_and_serve()
        assert engine.on_connected.call_count == 1

        stream.read_each.side_effect = lambda take: take(
            kv_pb2.PipelineResponse(epoch=1).SerializeToString()
        )
        await node._connect_and_serve()
        assert engine.on_connected.call_count == 2

    asyncio.run(test())
