"""Tests of the awaitable forms of the test kit's methods."""

import asyncio
import threading

import pytest

from kvclient.testing._real_time import await_in_real_time
from kvclient.testing.awaitables import awaitable


async def test_a_cancelled_call_ends_only_after_its_method():
    may_end = threading.Event()
    call = asyncio.create_task(awaitable(may_end.wait)(10))
    for _ in range(5):
        await asyncio.sleep(0)
        call.cancel()
    assert not call.done()
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await call


def test_cancelled_work_in_a_real_time_loop_has_ended_when_its_caller_continues():
    has_begun, ended = threading.Event(), []

    async def work():
        try:
            has_begun.set()
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.01)
            ended.append(True)

    async def scenario():
        task = asyncio.create_task(await_in_real_time(work()))
        await asyncio.to_thread(has_begun.wait)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert ended

    asyncio.run(scenario())
