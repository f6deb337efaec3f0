"""Waits that end even while an application's test has frozen time.

freezegun stops the clock of `Popen.wait` and of asyncio's timers, so the kit uses these instead.
"""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

from kvclient._transport.loop_thread import RealTimeLoop
from kvproto.process.real_time import monotonic

T = TypeVar("T")

_POLL_S = 0.005


def wait_for_exit(child: subprocess.Popen[bytes], timeout_s: float) -> bool:
    """Wait up to `timeout_s` for a process to exit, and return whether it did."""
    deadline = monotonic() + timeout_s
    while child.poll() is None:
        if monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    return True


def run_in_real_time(work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but in a loop whose timers cannot be frozen."""
    with asyncio.Runner(loop_factory=RealTimeLoop) as runner:
        return runner.run(work)


async def await_in_real_time(work: Coroutine[Any, Any, T]) -> T:
    """Await `work` in another thread's real-time loop. A cancellation is passed on and awaited."""
    loop = RealTimeLoop()
    task = loop.create_task(work)

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(asyncio.wait([task]))

    with ThreadPoolExecutor(1) as thread:
        ended = asyncio.wrap_future(thread.submit(run))
        try:
            await asyncio.shield(ended)
        except asyncio.CancelledError:
            with suppress(RuntimeError):  # The work has just ended, and its loop is closed.
                loop.call_soon_threadsafe(task.cancel)
            await asyncio.shield(ended)
            raise
    return task.result()
