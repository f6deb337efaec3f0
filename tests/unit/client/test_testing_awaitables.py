"""Tests of the awaitable forms of the test kit's methods."""

import asyncio
import threading

import pytest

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
