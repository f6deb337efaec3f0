"""The reader threads: their callbacks, errors and shutdown."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import COLD_READERS
from kvnode.runtime.clock import LoopClock
from kvnode.runtime.disk.readers import DiskReaders
from tests.support.fakes.faulty_engine import FaultyEngine


class SlowEngine(FaultyEngine):
    """An engine whose `warm` records its keys and blocks until the test releases it."""

    def __init__(self) -> None:
        super().__init__()
        self.may_read = threading.Event()
        self.asked: list[list[bytes]] = []
        self.error: Exception | None = None

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        self.asked.append(list(keys))
        assert self.may_read.wait(10)
        if self.error is not None:
            raise self.error


KEYS = [bytes([number]) for number in range(10)]


async def test_reads_are_spread_over_threads_and_the_callback_runs_after_all() -> None:
    engine, received = SlowEngine(), threading.Event()
    readers = DiskReaders(engine, LoopClock(), on_crash=unexpected)
    loop_thread = threading.current_thread()
    on_loop: list[bool] = []

    def then() -> None:
        on_loop.append(threading.current_thread() is loop_thread)
        received.set()

    readers.warm(KEYS, then)
    assert (readers.waiting, readers.read) == (10, 0)
    assert not received.is_set()
    engine.may_read.set()
    while not received.is_set():
        await turn()
    assert on_loop == [True]
    assert (readers.waiting, readers.read) == (0, 10)
    assert sorted(key for part in engine.asked for key in part) == KEYS
    assert len(engine.asked) == COLD_READERS
    readers.close()


async def test_one_key_needs_one_thread() -> None:
    engine = SlowEngine()
    engine.may_read.set()
    readers = DiskReaders(engine, LoopClock(), on_crash=unexpected)
    readers.warm(KEYS[:1], lambda: None)
    readers.close()
    assert engine.asked == [KEYS[:1]]


async def test_after_closing_no_thread_is_left_to_touch_the_store() -> None:
    engine = SlowEngine()
    readers = DiskReaders(engine, LoopClock(), on_crash=unexpected)
    for _ in range(3):
        readers.warm(KEYS, lambda: None)
    assert [one for one in threading.enumerate() if one.name.startswith("reader")]
    engine.may_read.set()
    readers.close()
    assert not [one for one in threading.enumerate() if one.name.startswith("reader")]


async def test_unexpected_exception_in_a_reader_is_reported() -> None:
    engine, crashes = SlowEngine(), list[BaseException]()
    engine.error = ZeroDivisionError()
    engine.may_read.set()
    readers = DiskReaders(engine, LoopClock(), on_crash=crashes.append)
    readers.warm(KEYS[:1], unexpected)
    while not crashes:
        await turn()
    assert crashes == [engine.error]
    readers.close()


def unexpected(*reported: object) -> None:
    """Fail the test, because this callback must not be called."""
    pytest.fail(f"told {reported}")


async def turn() -> None:
    """Let the event loop run the callbacks from other threads."""
    await asyncio.sleep(0)


async def test_a_quick_read_is_awaited_without_a_callback() -> None:
    engine = SlowEngine()
    engine.may_read.set()
    readers = DiskReaders(engine, LoopClock(), on_crash=unexpected)
    assert readers.warm_briefly(KEYS[:2], 10)
    assert (engine.asked, readers.waiting, readers.read) == ([KEYS[:2]], 0, 2)
    readers.close()


async def test_reads_that_hang_are_given_up_and_then_rarely_awaited() -> None:
    engine = SlowEngine()
    readers = DiskReaders(engine, LoopClock(), on_crash=unexpected)
    assert not any(readers.warm_briefly(KEYS[:1], 0.001) for _ in range(1_000))
    engine.may_read.set()
    while not readers.warm_briefly(KEYS[1:2], 10):
        pass
    readers.close()
    assert engine.asked.count(KEYS[:1]) < 15


async def test_no_read_is_awaited_while_another_is_pending() -> None:
    engine = SlowEngine()
    readers = DiskReaders(engine, LoopClock(), on_crash=unexpected)
    readers.warm(KEYS[:1], lambda: None)
    assert not readers.warm_briefly(KEYS[1:2], 10)
    engine.may_read.set()
    readers.close()
    assert engine.asked == [KEYS[:1]]
