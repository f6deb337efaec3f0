"""Tests of how callers share the first connection attempt, and how long each waits."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvclient import errors
from kvclient._transport import connector
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.connector import Connector
from kvclient.bounds import BOUNDS


class FakeCluster(ClusterConnection):
    """A connection that only records whether it was closed."""

    is_closed = False

    def __init__(self) -> None:
        pass

    async def close(self) -> None:
        self.is_closed = True


class Attempts:
    """Replaces `connect` with attempts whose results the test sets."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.made: list[asyncio.Future[Any]] = []
        self.is_begun = asyncio.Event()
        monkeypatch.setattr(connector, "connect", self._connect)

    async def _connect(self, *_: Any, timeout_s: float, **__: Any) -> Any:
        attempt = asyncio.get_running_loop().create_future()
        self.made.append(attempt)
        self.is_begun.set()
        async with asyncio.timeout(timeout_s):
            return await attempt


def new(*, default_s: float = 60.0) -> Connector:
    return Connector(("seed:1", "seed:2"), session=None, bounds=BOUNDS, default_s=default_s)


def after(seconds: float) -> float:
    return asyncio.get_running_loop().time() + seconds


def test_callers_share_one_attempt_and_each_times_out_separately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        attempts, calls = Attempts(monkeypatch), new()
        patient = asyncio.create_task(calls.until(after(60)))
        hasty = [asyncio.create_task(calls.until(after(0.01))) for _ in range(5)]
        for each in hasty:
            with pytest.raises(errors.Unavailable, match="seed:1: pending; seed:2: pending"):
                await each
        cluster = FakeCluster()
        attempts.made[0].set_result(cluster)
        assert await patient is cluster
        assert await calls.until(after(0)) is cluster
        assert len(attempts.made) == 1

    asyncio.run(test())


def test_attempt_is_cancelled_when_no_caller_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        attempts, calls = Attempts(monkeypatch), new()
        with pytest.raises(errors.Unavailable):
            await calls.until(after(0.01))
        assert attempts.made[0].cancelled()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(test())


def test_failed_attempt_fails_all_callers_and_the_next_call_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        attempts, calls = Attempts(monkeypatch), new()
        waiting = [asyncio.create_task(calls.until(after(60))) for _ in range(3)]
        await attempts.is_begun.wait()
        attempts.made[0].set_exception(errors.Unavailable("refused"))
        met = await asyncio.gather(*waiting, return_exceptions=True)
        assert [str(error) for error in met] == ["refused"] * 3
        again = asyncio.create_task(calls.until(after(60)))
        attempts.is_begun.clear()
        await attempts.is_begun.wait()
        attempts.made[1].set_result(FakeCluster())
        assert await again is calls.cluster

    asyncio.run(test())


def test_caller_with_time_left_starts_a_new_attempt_after_a_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        attempts, calls = Attempts(monkeypatch), new(default_s=0.01)
        first = asyncio.create_task(calls.until(after(0.01)))
        await attempts.is_begun.wait()
        attempts.is_begun.clear()
        second = asyncio.create_task(calls.until(after(60)))
        with pytest.raises((errors.Unavailable, TimeoutError)):
            await first
        await attempts.is_begun.wait()
        attempts.made[1].set_result(FakeCluster())
        assert await second is calls.cluster

    asyncio.run(test())


def test_close_cancels_the_attempt_and_fails_waiting_callers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        attempts, calls = Attempts(monkeypatch), new()
        waiting = asyncio.create_task(calls.until(after(60)))
        await attempts.is_begun.wait()
        await calls.close()
        await calls.close()
        with pytest.raises(errors.Unavailable, match="closed"):
            await waiting
        assert attempts.made[0].cancelled()
        assert calls.cluster is None

    asyncio.run(test())


def test_close_closes_the_connection_and_rejects_later_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        attempts, calls, cluster = Attempts(monkeypatch), new(), FakeCluster()
        waiting = asyncio.create_task(calls.until(after(60)))
        await attempts.is_begun.wait()
        attempts.made[0].set_result(cluster)
        assert await waiting is cluster
        await calls.close()
        assert cluster.is_closed
        with pytest.raises(errors.Unavailable, match="closed"):
            await calls.until(after(60))

    asyncio.run(test())
