"""Complete nodes in one process, from startup to shutdown, with real sockets and disks."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    closing,
)
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2

from kvnode.core.base.batch import Family
from kvnode.core.constants import TURN_GAP_MS_MOST
from kvnode.core.jobs.antientropy.schedule import ExchangeSchedule
from kvnode.core.messages.events import PeerClock
from kvnode.runtime.clock import now_us, wall_ms
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.pump import Pump
from kvnode.runtime.settings.toml import HTTP_PORT_OFFSET, ServeError
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.engine import open_read_only
from kvnode.storage.port import StorageFenced, StorageFull
from kvnode.storage.rebuild import rebuild
from kvproto import kv_pb2
from tests.unit.lifecycle.builders import Cluster, Node
from tests.unit.runtime.builders import run, turns

pytestmark = pytest.mark.slow


async def call(node: Node, method: str, request: Any, reply: Any) -> Any:
    async with grpc.aio.insecure_channel(node.address) as channel:
        unary: Any = channel.unary_unary(method)
        return reply.FromString(await unary(request.SerializeToString(), timeout=10))


async def put(node: Node, key: bytes, value: bytes) -> kv_pb2.PutResponse:
    request = kv_pb2.PutRequest(key=key, value=value)
    answer: kv_pb2.PutResponse = await call(node, "/kvnode.v1.KV/Put", request, kv_pb2.PutResponse)
    return answer


async def get(node: Node, key: bytes) -> kv_pb2.GetResponse:
    request = kv_pb2.GetRequest(key=key)
    answer: kv_pb2.GetResponse = await call(node, "/kvnode.v1.KV/Get", request, kv_pb2.GetResponse)
    return answer


async def health(node: Node, service: str = "") -> int:
    request = health_pb2.HealthCheckRequest(service=service)
    reply = health_pb2.HealthCheckResponse
    return int((await call(node, "/grpc.health.v1.Health/Check", request, reply)).status)


async def page(node: Node, path: str) -> str:
    """Return the raw HTTP response for a path."""
    host, _, port = node.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host.strip("[]"), int(port) + HTTP_PORT_OFFSET)
    writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
    text = (await reader.read()).decode()
    writer.close()
    return text


def test_node_starved_of_cpu_spaces_out_its_turns_and_keeps_serving(tmp_path, monkeypatch):
    async def test():
        async with Cluster(tmp_path, 1).node() as node:
            pump = node.server._pump
            while pump.scheduler.gap_us(pump.clock.now_us()) < 1_000 * TURN_GAP_MS_MOST:
                await put(node, b"k", b"old")
            await put(node, b"k", b"new")
            assert (await get(node, b"k")).value == b"new"

    monkeypatch.setattr("kvnode.lifecycle.server.waited_seconds", time.monotonic)
    run(test)


async def test_a_node_serves_and_a_clean_stop_leaves_everything_on_the_disk(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    async with cluster.node() as node:
        assert list((await put(node, b"k", b"v")).acked_by) == ["n1"]
    assert (tmp_path / "n1" / "clean-stop").exists()
    async with cluster.node() as node:
        assert node.server.readiness.state == "up"
        assert (await get(node, b"k")).value == b"v"
        assert node.server.local.identity.start_number == 2


async def test_nodes_find_one_another_and_replicate(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 3).linked() as nodes:
        await put(nodes[0], b"k", b"v")
        for node in nodes:
            assert (await get(node, b"k")).value == b"v"


async def test_large_values_pass_between_nodes(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2).linked() as (one, two):
        await put(one, b"k", bytes(1 << 20))
        assert (await get(two, b"k")).value == bytes(1 << 20)


async def test_grpc_health_reports_the_node_and_each_service(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2)
    starting = Node(cluster, 1, host="127.0.0.1")
    task = asyncio.create_task(starting.live())
    waits = health_pb2.HealthCheckResponse.NOT_SERVING
    async with grpc.aio.insecure_channel(starting.address) as channel:
        check: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
        answer = await check(b"", wait_for_ready=True, timeout=10)
    assert health_pb2.HealthCheckResponse.FromString(answer).status == waits
    async with cluster.node(2):
        await starting.ready()
        async with asyncio.timeout(60):  # The node serves before its peer has confirmed the link.
            while await health(starting, "") == waits:
                await turns()
        for name in ("", "kvnode.v1.KV", "kvnode.v1.Cluster", "kvnode.v1.Peer"):
            status = await health(starting, name)
            assert status == health_pb2.HealthCheckResponse.SERVING
        starting.stop.set()
        await task


async def test_an_ailment_is_exported_by_its_kind(tmp_path, monkeypatch):
    monkeypatch.setattr("kvnode.runtime.admin.diagnosis.SAMPLE_S", 0.01)
    differences = "kvnode.runtime.admin.diagnosis.Diagnosis._clock_differences"
    monkeypatch.setattr(differences, lambda _: {"n2": 40_000})
    async with Cluster(tmp_path, 1).node() as node, asyncio.timeout(60):
        while 'kvnode_ailment{kind="skewed_clock"} 1' not in (text := await page(node, "/metrics")):
            await turns()
        assert 'kvnode_ailment{kind="full_disk"} 0' in text
        said = [each.text for each in node.server._cluster.status().ailments]
        assert "has a clock that is 40 s ahead of n2" in said


async def until(is_so: Callable[[], bool]) -> None:
    while not is_so():
        await turns()


@asynccontextmanager
async def full_disk(node: Node) -> AsyncIterator[str]:
    """Make every write fail with a full disk, while a client sends a put."""
    engine, pump = node.server._engine, node.server._pump
    write = engine.write

    def refuse(batch: Any) -> Any:
        raise StorageFull("no room")

    engine.write = refuse  # type: ignore[method-assign]
    writing = asyncio.create_task(put(node, b"k", b"v"))
    await until(lambda: pump.is_blocked)
    yield "cannot store writes"
    engine.write = write  # type: ignore[method-assign]
    await until(lambda: not pump.is_blocked)
    await asyncio.gather(writing, return_exceptions=True)


@asynccontextmanager
async def wrong_clock(node: Node) -> AsyncIterator[str]:
    """Make the node consider its clock wrong."""
    core = node.server.node
    core.skews.on_members(3)
    for peer in (2, 3):
        core.skews.on_clock(PeerClock(peer, wall_ms() + 120_000, now_us()))
        core.skews.on_up(peer)
    core._follow_clocks()
    yield "clock differs"
    for peer in (2, 3):
        core.skews.on_down(peer)
    core._follow_clocks()


@pytest.mark.parametrize("trouble", [full_disk, wrong_clock])
async def test_unready_node_reports_it_in_health_probes_metrics_and_status(
    tmp_path: Path, trouble: Callable[[Node], AbstractAsyncContextManager[str]]
) -> None:
    async with Cluster(tmp_path, 1).node() as node:
        async with trouble(node) as words:
            assert await health(node) == health_pb2.HealthCheckResponse.NOT_SERVING
            assert words in await page(node, "/ready")
            assert "200 OK" in await page(node, "/live")
            assert "kvnode_up 0.0" in await page(node, "/metrics")
            status = node.server._cluster.status()
            assert (status.state, words in status.why) == ("refusing", True)
        assert await health(node) == health_pb2.HealthCheckResponse.SERVING


def test_node_is_live_but_not_ready_while_it_rebuilds_its_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a liveness probe would kill the node, and the rebuild would start over."""
    pages: list[tuple[int, str]] = []

    async def test() -> None:
        cluster = Cluster(tmp_path, 1)

        def rebuild_slowly(*args: Any, **options: Any) -> Any:
            for path in ("/live", "/ready"):
                connection = HTTPConnection("127.0.0.1", cluster.base + HTTP_PORT_OFFSET)
                with closing(connection):
                    connection.request("GET", path)
                    answer = connection.getresponse()
                    pages.append((answer.status, answer.read().decode()))
            return rebuild(*args, **options)

        monkeypatch.setattr("kvnode.lifecycle.opening.rebuild", rebuild_slowly)
        async with cluster.node() as node:
            node.folder.request_rebuild("a test says so")
        async with cluster.node() as node:
            assert node.server.readiness.state == "up"

    run(test)
    assert pages == [
        (200, "ok\n"),
        (503, "no: the node's store was damaged and is being rebuilt\n"),
    ]


async def test_http_port_serves_probes_and_metrics(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1).node() as node:
        assert "200 OK" in await page(node, "/live")
        assert "200 OK" in await page(node, "/ready")
        text = await page(node, "/metrics")
        assert "kvnode_up 1.0" in text
        assert "200 OK" in await page(node, "/available")


async def test_node_with_a_late_pump_is_not_ready_and_gives_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1).node() as node:
        monkeypatch.setattr(Pump, "why_late", "the disk gives nothing")
        reported = await page(node, "/ready")
        assert "503" in reported
        assert "the disk gives nothing" in reported
        assert node.server._cluster.status().state == "refusing"


@pytest.mark.skipif(not socket.has_ipv6, reason="runs only with IPv6")
async def test_a_node_listens_on_an_ipv6_address(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1).node(host="[::1]") as node:
        await put(node, b"k", b"v")
        assert "200 OK" in await page(node, "/ready")


def refusal(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    assert isinstance(error, ServeError)
    return str(error)


async def test_a_port_in_use_is_named_and_the_store_is_left_clean(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    async with cluster.node():
        pass
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", cluster.base))
        taken.listen()
        with pytest.raises(ExceptionGroup) as failed:
            await Node(cluster, 1, host="127.0.0.1").live()
    text = refusal(failed.value)
    assert f"127.0.0.1:{cluster.base}" in text
    assert "cannot listen on" in text
    assert (tmp_path / "n1" / "clean-stop").exists()
    async with cluster.node() as node:
        assert node.server.readiness.state == "up"


async def test_a_stopping_node_finishes_what_is_in_flight(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    async with cluster.linked() as (one, *_):
        writes = [asyncio.create_task(put(one, b"k%d" % i, b"v")) for i in range(50)]
        while not one.server.node.coordinator.in_flight:
            await turns()
        one.stop.set()
        done = await asyncio.gather(*writes, return_exceptions=True)
    acked = [at for at, each in enumerate(done) if isinstance(each, kv_pb2.PutResponse)]
    failed = [each for each in done if isinstance(each, grpc.aio.AioRpcError)]
    assert acked
    assert len(acked) + len(failed) == 50
    # Calls that gRPC had not dispatched yet are cancelled. They never started either.
    refused = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED}
    assert {each.code() for each in failed} <= refused
    async with cluster.linked() as (one, *_):
        for at in acked:
            assert (await get(one, b"k%d" % at)).value == b"v"


async def test_a_storage_thread_that_fails_ends_the_node_and_leaves_no_clean_mark(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    grpc_server = grpc.aio.server()
    monkeypatch.setattr(grpc.aio, "server", lambda **_: grpc_server)
    cluster = Cluster(tmp_path, 1)
    node = Node(cluster, 1, host="127.0.0.1")
    task = asyncio.create_task(node.live())
    await node.ready()
    engine = node.server._engine

    def fail() -> Any:
        engine.fenced = "injected"
        raise StorageFenced("injected")

    engine.flush = fail  # type: ignore[method-assign]
    writing = asyncio.create_task(put(node, b"k", b"v"))
    with pytest.raises(ExceptionGroup) as failed:
        await task
    writing.cancel()
    assert failed.group_contains(StorageFenced)
    assert not (tmp_path / "n1" / "clean-stop").exists()
    # A failed node leaves this work to the end of its process. If the garbage collector found a
    # running gRPC server, it would block whichever test runs at that time.
    await node.server._listener.close(grace_s=0)
    await grpc_server.stop(None)
    node.server._warm_start.close()
    engine.close(clean=False)


async def test_process_pause_ends_client_streams(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1).node() as node:
        async with grpc.aio.insecure_channel(node.address) as channel:
            opened: Any = channel.stream_stream("/kvnode.v1.KV/Pipeline")
            pipeline = opened()
            frame = kv_pb2.PipelineRequest(format=1)
            frame.gets.id.append(1)
            frame.gets.key.append(b"k")
            await pipeline.write(frame.SerializeToString())
            assert await pipeline.read()
            node.server._watchdog._last -= 60
            node.server._watchdog.beat()
            assert await pipeline.read() is grpc.aio.EOF
        assert not (await get(node, b"k")).found


async def test_installed_topology_survives_a_restart(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1)
    async with cluster.node() as node:
        known = node.server.node.topology
        newer = known.with_members(known.members)
        node.server.local.installer.install(encode_topology(newer))
        assert node.server.node.topology.epoch == 2
    async with cluster.node() as node:
        assert node.server.node.topology == newer
    reader = open_read_only(tmp_path / "n1" / "store")
    assert reader.multi_get(Family.META, [TOPOLOGY]) == [encode_topology(newer).SerializeToString()]
    reader.close()


async def test_a_node_on_a_wiped_disk_is_unproven_until_its_partitions_were_exchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", logger="kvnode.lifecycle.server")
    cluster = Cluster(tmp_path, 2)
    async with cluster.node(2):
        async with cluster.node(1):
            pass
        (tmp_path / "n1").rename(tmp_path / "lost")
        monkeypatch.setattr(ExchangeSchedule, "_next_roots", lambda _, __, peer: peer.left.clear())
        async with cluster.node(1) as node:
            replica = node.server.node.replica
            replica.mark_unproven(replica.proofs.owned())
            assert node.server._cluster.status().state == "unproven"
            caplog.clear()
            monkeypatch.undo()
            async with asyncio.timeout(30):
                while "partitions_proven" not in caplog.messages:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert replica.is_proven
            assert node.server.readiness.state == "up"
