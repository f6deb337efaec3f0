"""Reads of the disk beside the loop: who hears of them, and when they end."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence

import pytest

from kvnode.core.batch import Family
from kvnode.core.constants import COLD_READERS
from kvnode.runtime.disk.readers import DiskReaders
from kvnode.storage.port import OnRead
from tests.support.memory_engine import MemoryEngine
from tests.unit.runtime.builders import run


class SlowEngine(MemoryEngine):
    """Reads once it is let; notes what it was asked for."""

    def __init__(self) -> None:
        super().__init__()
        self.may_read = threading.Event()
        self.asked: list[list[bytes]] = []
        self.error: Exception | None = None

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        self.asked.append(list(keys))
        assert self.may_read.wait(10)
        if self.error is not None:
            raise self.error


KEYS = [bytes([number]) for number in range(10)]


def test_several_threads_read_and_the_asker_hears_once_all_is_there() -> None:
    async def test() -> None:
        engine, heard = SlowEngine(), threading.Event()
        readers = DiskReaders(engine, on_crash=unexpected)
        loop_thread = threading.current_thread()
        on_loop: list[bool] = []

        def then() -> None:
            on_loop.append(threading.current_thread() is loop_thread)
            heard.set()

        readers.warm(KEYS, then)
        assert (readers.waiting, readers.read) == (10, 0)
        assert not heard.is_set()
        engine.may_read.set()
        while not heard.is_set():
            await turn()
        assert on_loop == [True]
        assert (readers.waiting, readers.read) == (0, 10)
        assert sorted(key for part in engine.asked for key in part) == KEYS
        assert len(engine.asked) == COLD_READERS
        readers.close()

    run(test)


def test_one_key_needs_one_thread() -> None:
    async def test() -> None:
        engine = SlowEngine()
        engine.may_read.set()
        readers = DiskReaders(engine, on_crash=unexpected)
        readers.warm(KEYS[:1], lambda: None)
        readers.close()
        assert engine.asked == [KEYS[:1]]

    run(test)


def test_after_closing_no_thread_is_left_to_touch_the_store() -> None:
    async def test() -> None:
        engine = SlowEngine()
        readers = DiskReaders(engine, on_crash=unexpected)
        for _ in range(3):
            readers.warm(KEYS, lambda: None)
        assert [one for one in threading.enumerate() if one.name.startswith("reader")]
        engine.may_read.set()
        readers.close()
        assert not [one for one in threading.enumerate() if one.name.startswith("reader")]

    run(test)


def test_a_crash_that_is_no_fault_of_the_disk_is_told() -> None:
    async def test() -> None:
        engine, crashes = SlowEngine(), list[BaseException]()
        engine.error = ZeroDivisionError()
        engine.may_read.set()
        readers = DiskReaders(engine, on_crash=crashes.append)
        readers.warm(KEYS[:1], unexpected)
        while not crashes:
            await turn()
        assert crashes == [engine.error]
        readers.close()

    run(test)


def unexpected(*told: object) -> None:
    """Fail: nobody was to hear anything."""
    pytest.fail(f"told {told}")


async def turn() -> None:
    """Let the loop hear what other threads have told it."""
    await asyncio.sleep(0)
