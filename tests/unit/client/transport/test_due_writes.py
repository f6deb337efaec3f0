"""Tests of when the deferred writes of a client's streams run."""

import asyncio
from unittest.mock import Mock

import pytest

from kvclient._transport.due_writes import DueWrites


def test_a_stream_that_is_added_twice_writes_once_on_the_next_pass():
    async def test():
        writes, write = DueWrites(), Mock()
        for count in (1, 2):
            writes.add(write)
            writes.add(write)
            assert write.call_count == count - 1
            await asyncio.sleep(0)
            assert write.call_count == count

    asyncio.run(test())


def test_run_after_writes_at_once_even_if_the_start_fails_and_later_writes_still_run():
    async def test():
        writes, earlier, own, later = DueWrites(), Mock(), Mock(), Mock()

        def start(write):
            writes.add(write)
            raise LookupError

        writes.add(earlier)
        with pytest.raises(LookupError):
            writes.run_after(start, own)
        assert (earlier.call_count, own.call_count) == (1, 1)
        await asyncio.sleep(0)
        writes.add(later)
        await asyncio.sleep(0)
        assert (earlier.call_count, own.call_count, later.call_count) == (1, 1, 1)

    asyncio.run(test())
