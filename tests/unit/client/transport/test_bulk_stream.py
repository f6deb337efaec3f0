"""Tests that large values use the bulk stream, or the main stream if the node refuses one."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

import kvclient
from kvclient._transport import codec
from kvproto import kv_pb2 as pb
from kvproto.transport.stream import ClientEnd
from tests.support.call_table import taps
from tests.support.fakes.cluster import FakeCluster, FakeNode, Hold, Row

LARGE = bytes(100_000)


class Streams:
    """Records which stream each operation arrived on."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.came: list[tuple[bytes, bool, str, int]] = []
        for node in cluster.nodes:
            self._tap(node)

    def _tap(self, node: FakeNode) -> None:
        inner = node._pipeline

        async def pipeline(requests: Any, context: Any) -> None:
            await inner(self._noted(requests), context)

        node._pipeline = pipeline  # type: ignore[method-assign]

    async def _noted(self, requests: Any) -> Any:
        pair, is_bulk = b"", False
        async for data in requests:
            request = pb.PipelineRequest.FromString(data)
            if request.pair:
                pair, is_bulk = request.pair, request.bulk
            self.came += [(pair, is_bulk, "get", 0) for _ in request.gets.id]
            self.came += [(pair, is_bulk, "put", len(value)) for value in request.puts.value]
            yield data


@pytest.fixture
def single() -> Iterator[FakeCluster]:
    cluster = FakeCluster(1)
    yield cluster
    cluster.close()


def test_large_puts_use_the_bulk_stream_and_small_operations_the_main_stream(
    single: FakeCluster,
) -> None:
    streams = Streams(single)
    with kvclient.Client(single.seeds) as db:
        db.put("small", b"v")
        db.put("large", LARGE)
        assert db.get("large") == LARGE
        db.put("large", LARGE + b"2")
    pairs = {pair for pair, _, _, _ in streams.came}
    assert len(pairs) == 1
    assert len(next(iter(pairs))) == 16
    assert [(bulk, kind, size > 1) for _, bulk, kind, size in streams.came] == [
        (False, "put", False),
        (True, "put", True),
        (False, "get", False),
        (True, "put", True),
    ]


class Held(bytes):
    """Bytes that count their live instances."""

    held = 0
    changed = threading.Condition()

    def __init__(self, _: bytes) -> None:
        with self.changed:
            Held.held += 1

    def __del__(self) -> None:
        with self.changed:
            Held.held -= 1
            self.changed.notify_all()


@pytest.mark.parametrize("value", [b"v", LARGE], ids=["small", "large"])
def test_idle_stream_does_not_keep_its_last_frame_in_memory(
    single: FakeCluster, monkeypatch: pytest.MonkeyPatch, value: bytes
) -> None:
    encode, read = codec.encode_frame, ClientEnd.read

    async def read_held(stream: ClientEnd) -> bytes | None:
        data = await read(stream)
        return None if data is None else Held(data)

    monkeypatch.setattr(codec, "encode_frame", lambda *args, **more: Held(encode(*args, **more)))
    monkeypatch.setattr(ClientEnd, "read", read_held)
    with kvclient.Client(single.seeds) as db:
        db.put("k", Held(value))
        with Held.changed:
            assert Held.changed.wait_for(lambda: not Held.held, 10), Held.held


def test_a_client_without_large_values_opens_no_second_stream(single: FakeCluster) -> None:
    streams = Streams(single)
    with kvclient.Client(single.seeds) as db:
        db.put_many({f"k{number}": b"v" for number in range(50)})
    assert {bulk for _, bulk, _, _ in streams.came} == {False}


def test_small_operation_is_not_blocked_by_a_stalled_large_one(single: FakeCluster) -> None:
    def script(row: Row) -> Any:
        return Hold() if len(row.value) > 1 else None

    single.script(script)
    with kvclient.Client(single.seeds) as db:
        db.get("warm")
        held = db.keyspace("default")
        thread = threading.Thread(target=lambda: held.put("large", LARGE))
        thread.start()
        single.wait_for(lambda: single.nodes[0].rows())
        assert db.get("other") is None
        single.nodes[0].release()
        thread.join(10)
        assert not thread.is_alive()


def test_large_values_use_the_main_stream_if_the_bulk_stream_is_refused(
    single: FakeCluster,
) -> None:
    node = single.nodes[0]
    inner = node._pipeline
    refused: list[bytes] = []

    async def pipeline(requests: Any, context: Any) -> None:
        async def checked() -> Any:
            async for data in requests:
                if pb.PipelineRequest.FromString(data).bulk:
                    refused.append(data)
                    await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "no more streams")
                yield data

        await inner(checked(), context)

    node._pipeline = pipeline  # type: ignore[method-assign]
    with kvclient.Client(single.seeds) as db:
        db.put("large", LARGE)
        db.put("large", LARGE + b"2")
        assert db.get("large") == LARGE + b"2"
    assert len(refused) == 1


def test_bulk_stream_is_reopened_after_a_node_restarts(
    single: FakeCluster,
) -> None:
    streams = Streams(single)
    node = single.nodes[0]
    with kvclient.Client(single.seeds) as db:
        single.script(lambda _: Hold())
        with ThreadPoolExecutor() as threads:
            putting = threads.submit(db.put, "large", LARGE)
            single.wait_for(node.rows)
            node.kill()
            single.script(lambda _: None)
            node.start()
            putting.result(30)
        db.put("large", LARGE)
    assert len(streams.came) > 2
    assert {is_bulk for _, is_bulk, _, _ in streams.came} == {True}


def test_a_bulk_stream_that_has_gone_silent_is_replaced(single: FakeCluster) -> None:
    with taps.tapping({"n1": single.seeds}, "n1") as open_tap:
        tap = open_tap()
        with kvclient.Client(tap.url, bounds=kvclient.Bounds(reset_ms=300), timeout=30) as db:
            request = tap.arm(b"stalled", taps.Held.REQUEST)
            db.put("stalled", LARGE)
            assert request.seen.is_set()
            assert not request.delivered.is_set()
            assert db.get("stalled") == LARGE


def test_metrics_report_the_operations_queued_on_nodes(single: FakeCluster) -> None:
    node = single.nodes[0]
    with kvclient.Client(single.seeds) as db:
        node.waiting = 7
        db.put("k", b"v")
        assert db.metrics.waiting == 7
        node.waiting = 2
        db.put("k", b"v")
        assert db.metrics.waiting == 2
        node.kill()
        node.waiting = 0
        node.start()
        db.get("k")
        assert db.metrics.waiting == 0
