"""Threads that wait for the disk, so that the loop does not.

Laws: a few threads read at a time; whoever asked hears of it on the loop, once all of it is in
memory or cannot be; after `close` no thread touches the store. A store whose records are all in
memory has no such thread. Tests: tests/unit/runtime/disk/test_readers.py. Left out: what waits
meanwhile (kvnode.core.event_split), and which records a start should begin with
(kvnode.runtime.lifecycle.warm_start).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from kvnode.core.batch import Family
from kvnode.core.constants import COLD_READERS
from kvnode.core.messages import Instant
from kvnode.runtime.clock import now_us
from kvnode.storage.port import Engine, OnRead


class DiskReaders:
    """Has records read into the memory of one engine."""

    def __init__(self, engine: Engine, *, on_crash: Callable[[BaseException], None]) -> None:
        """Read for the loop that runs now; `on_crash` hears what is no fault of the disk."""
        self._engine = engine
        self._on_crash = on_crash
        self._loop = asyncio.get_running_loop()
        self._threads = ThreadPoolExecutor(COLD_READERS, thread_name_prefix="reader")
        self._asked: dict[int, Instant] = {}
        """When each request that is under way was made."""
        self._requests = 0
        self.since = Instant(0)
        """When the first of these was; 0: there is none."""
        self.waiting = 0
        """Keys that are being read."""
        self.is_closed = False
        self.read = 0
        """Keys that were read, in this life."""

    def warm(
        self, keys: Sequence[bytes], then: Callable[[], None], on_read: OnRead | None = None
    ) -> None:
        """Read these records into memory, and call `then` on the loop. `on_read` is told of each,
        by the thread that has read it."""
        share = -(-len(keys) // COLD_READERS)
        parts = [keys[at : at + share] for at in range(0, len(keys), share)]
        left = len(parts)
        self.waiting += len(keys)
        self._requests += 1
        number = self._requests
        self._asked[number] = now_us()
        self.since = next(iter(self._asked.values()))

        def on_part(done: Future[None]) -> None:
            nonlocal left
            left -= 1
            if (crash := done.exception()) is not None:
                self._on_crash(crash)
                return
            if not left:
                self.waiting -= len(keys)
                self.read += len(keys)
                del self._asked[number]
                self.since = next(iter(self._asked.values()), Instant(0))
                then()

        for part in parts:
            future = self._threads.submit(self._engine.warm, Family.RECORDS, part, on_read)
            future.add_done_callback(partial(self._tell, on_part))

    def close(self) -> None:
        """Wait for the reads that are under way and begin no other."""
        self.is_closed = True
        self._threads.shutdown(cancel_futures=True)

    def _tell(self, on_part: Callable[[Future[None]], None], done: Future[None]) -> None:
        if not done.cancelled():
            self._loop.call_soon_threadsafe(on_part, done)
