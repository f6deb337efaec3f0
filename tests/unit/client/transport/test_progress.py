"""Tests of progress tracking for large messages, and of the pings that accompany it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient._transport.due_writes import DueWrites
from kvclient._transport.node_stream import NodeStream
from kvclient._transport.progress import TransferProgress
from kvclient.bounds import BOUNDS

LARGE = bytes(100_000)


class FakeConnection:
    """A stream whose written bytes stay unaccepted until the test lowers `kept`."""

    def __init__(self) -> None:
        self.received_at = 0.0
        self.kept = 0
        self.nudges = 0

    def unacknowledged_bytes(self) -> int:
        return self.kept

    def ping_nowait(self) -> None:
        self.nudges += 1


def written(stream: FakeConnection, *messages: bytes) -> TransferProgress:
    signs = TransferProgress(stream, large_bytes=1_000)
    for message in messages:
        signs.record(message)
        stream.kept += len(message)
    return signs


def test_accepted_bytes_of_a_large_message_count_as_activity() -> None:
    stream = FakeConnection()
    signs = written(stream, LARGE)
    assert signs.last_at(1.0) == 0.0
    for now, left in ((2.0, 60_000), (3.0, 59_999), (4.0, 0)):
        stream.kept = left
        assert signs.last_at(now) == now
    assert signs.last_at(5.0) == 4.0


def test_stalled_large_message_shows_no_new_activity() -> None:
    stream = FakeConnection()
    signs = written(stream, LARGE)
    stream.kept = 60_000
    assert [signs.last_at(float(now)) for now in range(1, 4)] == [1.0, 1.0, 1.0]


def test_accepted_bytes_of_small_messages_do_not_count_as_activity() -> None:
    stream = FakeConnection()
    signs = written(stream, b"small", b"small")
    stream.kept = 0
    assert signs.last_at(1.0) == 0.0
    signs = written(stream, LARGE, b"small")
    stream.kept = len(b"small")
    assert signs.last_at(2.0) == 2.0
    stream.kept = 0
    assert signs.last_at(3.0) == 2.0


def test_received_bytes_count_as_activity() -> None:
    stream = FakeConnection()
    signs = written(stream)
    stream.received_at = 7.0
    assert signs.last_at(9.0) == 7.0


def test_main_stream_is_pinged_while_only_the_bulk_stream_is_active() -> None:
    async def test() -> None:
        owner: Any = SimpleNamespace(engine=None, writes=DueWrites())
        stream = NodeStream(owner, "n1", number=1, address="n1:1", bounds=BOUNDS)
        connection, first, beside = stream.connection, FakeConnection(), FakeConnection()
        assert connection.listen(1.0) == (0.0, 0.0)
        stream._stream, stream._progress = first, TransferProgress(first, large_bytes=1_000)  # type: ignore[assignment]
        stream._bulk = SimpleNamespace(  # type: ignore[assignment]
            last_activity_at=lambda _: beside.received_at, probe=lambda *_: None
        )
        connection.queue(Operation("default", b"k", kinds.GET), 1.0)
        connection.listen(1.15)
        assert first.nudges == 0  # with a small request outstanding, the node sends heartbeats
        beside.received_at = 1.2
        assert connection.listen(1.21) == (0.0, 1.2)
        connection.listen(1.25)
        assert first.nudges == 1
        connection.listen(1.32)
        assert first.nudges == 2
        first.received_at = 1.33
        connection.listen(1.43)
        assert first.nudges == 2

    asyncio.run(test())


@pytest.mark.parametrize("comes", [True, False])
def test_probe_accepts_the_reply_to_an_earlier_ping(comes: bool) -> None:
    class Slow(FakeConnection):
        async def ping(self) -> None:
            self.received_at += comes
            await asyncio.Event().wait()

    async def test() -> None:
        owner: Any = SimpleNamespace(engine=None, writes=DueWrites())
        stream = NodeStream(owner, "n1", number=1, address="n1:1", bounds=BOUNDS)
        stream._stream = Slow()  # type: ignore[assignment]
        assert await stream._answers(0.01) is comes

    asyncio.run(test())
