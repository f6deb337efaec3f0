"""The behaviour of AsyncClient, against fake nodes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext, suppress
from typing import Any

import pytest

import kvclient
from kvclient._transport.connector import connect
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster, Hold, Refuse, context_of

Body = Callable[[kvclient.AsyncClient], Awaitable[None]]


def run(cluster: FakeCluster, body: Body, *, bounds: Bounds | None = None) -> None:
    async def main() -> None:
        async with kvclient.AsyncClient(cluster.seeds, bounds=bounds or Bounds()) as db:
            await body(db)
        # gRPC's own task for a cancelled call ends with an event from its poller, a moment later.
        if left := asyncio.all_tasks() - {asyncio.current_task()}:
            _, left = await asyncio.wait(left, timeout=5)
        assert not left

    asyncio.run(main())


def test_async_client_reads_writes_and_reports_status(cluster: FakeCluster) -> None:
    async def body(db: kvclient.AsyncClient) -> None:
        await db.put("k", b"v")
        assert await db.get("k") == b"v"
        record = await db.get_record("k")
        assert record is not None
        assert record.value == b"v"
        await db.put_many({"a": b"1", "b": b"2"})
        assert await db.get_many(["b", "a", "c"]) == [b"2", b"1", None]
        await db.delete("k")
        assert await db.get("k") is None
        assert list(await db.status()) == ["n1", "n2", "n3"]
        assert await db.conflicts("default")
        carts = db.keyspace("carts")
        await carts.put("k", b"cart")
        assert await carts.get("k") == b"cart"

    run(cluster, body)


def test_concurrent_calls_share_a_few_frames(cluster: FakeCluster) -> None:
    async def body(db: kvclient.AsyncClient) -> None:
        await asyncio.gather(*(db.put(f"k{number}", b"v") for number in range(1000)))
        assert db.metrics.frames_sent < 100

    run(cluster, body)


def test_a_close_that_is_cancelled_leaves_no_stream_behind(cluster: FakeCluster) -> None:
    async def main() -> None:
        connected = await connect(
            (cluster.node("n1").address,), session=None, bounds=Bounds(), timeout_s=5
        )
        is_freed = asyncio.Event()

        async def linger() -> None:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await is_freed.wait()

        connected.spawn(linger())
        await asyncio.sleep(0)
        closing = asyncio.create_task(connected.close())
        await asyncio.sleep(0)
        closing.cancel()
        is_freed.set()
        left = asyncio.all_tasks() - {asyncio.current_task()}
        _, left = await asyncio.wait(left, timeout=5)
        assert not left

    asyncio.run(main())


def test_it_connects_with_the_first_call(cluster: FakeCluster) -> None:
    async def main() -> None:
        db = kvclient.AsyncClient(cluster.seeds)
        with pytest.raises(RuntimeError, match="not connected"):
            _ = db.topology
        answers = await asyncio.gather(*(db.get("k") for _ in range(5)))
        assert answers == [None] * 5
        await db.close()
        await db.close()
        with pytest.raises(RuntimeError, match="closed"):
            await db.get("k")

    asyncio.run(main())


def test_a_session_can_be_started_before_the_client_connects(cluster: FakeCluster) -> None:
    async def main() -> None:
        db = kvclient.AsyncClient(cluster.seeds)
        ada, bob = db.start_session(), db.start_session()
        await ada.put("k", b"v")
        assert await bob.get("k") == b"v"
        assert [row.context for row in cluster.received[-2:]] == [b"", b""]
        await ada.put_many({"k": b"w"})
        assert cluster.received[-1].context == context_of((7, 1))
        await db.start_session(ada.session.export()).keyspace("default").get("k")
        assert cluster.received[-1].context == context_of((7, 2))
        foreign = kvclient.Session()
        foreign.bind(b"x" * 16, 8)
        lost = db.start_session(foreign.export())
        for call in (lost.get("k"), lost.get_many(["k"])):
            with pytest.raises(kvclient.InvalidRequest, match="another cluster"):
                await call
        await db.close()

    asyncio.run(main())


def test_a_cancelled_put_leaves_no_pending_operation(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Hold())

    async def body(db: kvclient.AsyncClient) -> None:
        task = asyncio.create_task(db.put("k", b"v", timeout=60))
        await asyncio.to_thread(cluster.wait_for, lambda: cluster.received)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        engine = db._connection.cluster.engine  # type: ignore[union-attr]
        assert not engine.pending
        assert engine.bytes_in_flight == 0
        engine._check()

    run(cluster, body)


def test_a_cancelled_batch_leaves_no_pending_operation(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Hold())

    async def body(db: kvclient.AsyncClient) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await db.put_many([(f"k{number}", b"v") for number in range(5000)], timeout=60)
        assert not db._connection.cluster.engine.pending  # type: ignore[union-attr]

    run(cluster, body)


def test_calls_beyond_the_in_flight_limit_raise_overloaded_at_once(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Hold())

    async def body(db: kvclient.AsyncClient) -> None:
        calls = (db.get(f"k{number}", timeout=0.3) for number in range(12))
        results = await asyncio.gather(*calls, return_exceptions=True)
        kinds = [type(result) for result in results]
        assert kinds.count(kvclient.Overloaded) == 2
        assert kinds.count(kvclient.Timeout) == 10

    run(cluster, body, bounds=Bounds(operations_in_flight=10))


def test_a_batch_larger_than_the_in_flight_limit_succeeds(cluster: FakeCluster) -> None:
    async def body(db: kvclient.AsyncClient) -> None:
        pairs = [(f"k{number}", b"v" * 100) for number in range(500)]
        assert len(await db.put_many(pairs)) == 500
        assert db.metrics.overloaded == 0

    run(cluster, body, bounds=Bounds(operations_in_flight=20, batch_in_flight=20))


@pytest.mark.slow
def test_every_operation_of_a_batch_ends_by_the_deadline(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Hold())

    async def body(db: kvclient.AsyncClient) -> None:
        pairs = [(f"k{number}", b"v") for number in range(100)]
        with pytest.raises(kvclient.PartialFailure) as caught:
            await db.put_many(pairs, timeout=1.0)
        outcomes = {error.outcome for error in caught.value.errors.values()}
        assert len(caught.value.errors) == 100
        assert outcomes == {"uncertain", "not applied"}

    run(cluster, body, bounds=Bounds(batch_in_flight=10))


@pytest.mark.slow
def test_retries_against_an_overloaded_cluster_stay_within_the_budget(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Refuse(pb.OVERLOADED))

    async def body(db: kvclient.AsyncClient) -> None:
        calls = (db.put(f"k{number}", b"v") for number in range(2000))
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(result, kvclient.Overloaded) for result in results)
        assert db.metrics.retries <= 2000 * 0.1 + Bounds().retry_burst

    run(cluster, body)


@pytest.mark.parametrize("is_entered", [False, True])
def test_a_client_serves_one_event_loop_after_another(cluster, is_entered):
    db = kvclient.AsyncClient(cluster.seeds)
    texts = db.as_text()

    async def swap(value):
        async with db if is_entered else nullcontext():
            earlier = await texts.get("k")
            await texts.put("k", value)
        return earlier

    assert [asyncio.run(swap(value)) for value in "abc"] == [None, "a", "b"]


def test_closing_the_client_in_one_event_loop_closes_it_in_all(cluster: FakeCluster) -> None:
    async def first() -> kvclient.AsyncClient:
        db = kvclient.AsyncClient(cluster.seeds)
        await db.get("k")
        return db

    loop = asyncio.new_event_loop()
    db = loop.run_until_complete(first())

    async def second() -> None:
        assert await db.get("k") is None
        await db.close()

    asyncio.run(second())
    with pytest.raises(RuntimeError, match="closed"):
        loop.run_until_complete(db.get("k"))
    loop.run_until_complete(db.close())
    loop.close()


def test_a_client_cancelled_just_as_it_connects_is_closed(
    cluster: FakeCluster,
) -> None:
    async def main() -> None:
        db = kvclient.AsyncClient(cluster.seeds)
        entering = asyncio.create_task(db.__aenter__())
        await asyncio.sleep(0)  # Let the task start connecting.
        attempt = db._connection._state().connector._attempt
        assert attempt is not None
        attempt.add_done_callback(lambda _: entering.cancel())
        with pytest.raises(asyncio.CancelledError):
            await entering
        connected = db._connection.cluster
        assert connected is not None
        assert connected.is_closed

    asyncio.run(main())


def test_a_garbage_collected_client_disconnects_and_warns(cluster: FakeCluster) -> None:
    async def main() -> None:
        db = kvclient.AsyncClient(cluster.seeds)
        await db.get("k")
        with pytest.warns(ResourceWarning, match="without being closed"):
            del db
        left = asyncio.all_tasks() - {asyncio.current_task()}
        _, left = await asyncio.wait(left, timeout=5)
        assert not left

    asyncio.run(main())


PROGRAM = """
import asyncio, os, sys
import kvclient

async def use(value):
    async with db:
        await db.put("k", value)

loop = asyncio.new_event_loop()
db = kvclient.AsyncClient({seeds!r})
loop.run_until_complete(db.put("k", b"v"))
child = os.fork()
if child == 0:
    for value in {values!r}:
        asyncio.run(use(value))
    sys.exit()
_, status = os.waitpid(child, 0)
assert status == 0
loop.run_until_complete(db.put("k", b"w"))
loop.run_until_complete(db.close())
"""


@pytest.mark.slow
@pytest.mark.parametrize("values", [[], [b"child's"]], ids=["ends", "reconnects"])
def test_a_forked_child_leaves_the_connection_to_its_parent(values: list[bytes]) -> None:
    with closing(FakeCluster(1)) as cluster:
        node = cluster.nodes[0]
        answer, streams = node._pipeline, list[object]()

        async def pipeline(requests: Any, context: Any) -> None:
            streams.append(context)
            await answer(requests, context)

        node._pipeline = pipeline  # type: ignore[method-assign]
        subprocess.run(
            [sys.executable, "-c", PROGRAM.format(seeds=cluster.seeds, values=values)],
            # Python warns there about the tasks that the child inherited.
            stderr=subprocess.DEVNULL,
            timeout=60,
            env={"PYTHONPATH": ":".join(sys.path)},
            check=True,
        )
    assert [row.value for row in node.rows()] == [b"v", *values, b"w"]
    assert len(streams) == 1 + len(values)


def test_concurrent_first_calls_share_one_attempt_to_connect() -> None:
    async def main() -> None:
        met: list[object] = []

        def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            met.append(writer)

        async with await asyncio.start_server(greet, "127.0.0.1", 0) as seed:
            db = kvclient.AsyncClient("{}:{}".format(*seed.sockets[0].getsockname()))
            calls = (db.get("k", timeout=1.0) for _ in range(6))
            errors = await asyncio.gather(*calls, return_exceptions=True)
            assert {type(error) for error in errors} == {kvclient.Unavailable}
            assert len(met) == 2  # One connection requests the topology, and one the time.
            await db.close()
            for writer in met:
                writer.close()  # type: ignore[attr-defined]

    asyncio.run(main())


def test_closing_fails_both_the_sent_and_the_queued_operations_of_a_batch(
    cluster: FakeCluster,
) -> None:
    cluster.script(lambda row: Hold())

    async def main() -> None:
        db = kvclient.AsyncClient(cluster.seeds, bounds=Bounds(batch_in_flight=10))
        pairs = [(f"k{number}", b"v") for number in range(100)]
        putting = asyncio.create_task(db.put_many(pairs, timeout=60))
        await asyncio.to_thread(cluster.wait_for, lambda: len(cluster.received) == 10)
        await db.close()
        with pytest.raises(kvclient.PartialFailure) as caught:
            await putting
        errors = caught.value.errors.values()
        outcomes = [error.outcome for error in errors]
        assert (outcomes.count("uncertain"), outcomes.count("not applied")) == (10, 90)
        assert {str(error) for error in errors} == {"the client was closed"}

    asyncio.run(main())
