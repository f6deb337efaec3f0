"""A thread pool that loads records into memory, so that the event loop never waits for the disk.

Invariants:
- At most `COLD_READERS` reads run at a time.
- The callback runs on the event loop, after every key has been loaded or has failed to load.
- No thread accesses the store after `close`.

Threads start on demand, so a store that fits in memory has none.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial

from kvnode.core.batch import Family
from kvnode.core.constants import COLD_READERS
from kvnode.core.messages import Instant
from kvnode.runtime.clock import Clock
from kvnode.storage.port import Engine, OnRead


class DiskReaders:
    """Loads records into the cache of one engine.

    Args:
        engine: The store.
        clock: Runs the callbacks on the main loop.
        threads: Runs the reads. Defaults to a new thread pool.
        on_crash: Called with any exception from a reader.
    """

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        threads: Executor | None = None,
        *,
        on_crash: Callable[[BaseException], None],
    ) -> None:
        self._engine = engine
        self._on_crash = on_crash
        self._clock = clock
        self._threads = threads or ThreadPoolExecutor(COLD_READERS, thread_name_prefix="reader")
        self._started: dict[int, Instant] = {}
        """The start time of each request in flight, oldest first."""
        self._requests = 0
        self.since = Instant(0)
        """The start time of the oldest request in flight, or 0 if there is none."""
        self.waiting = 0
        """The number of keys that are being read."""
        self.is_closed = False
        self.read = 0
        """The number of keys read since the node started."""

    def warm(
        self, keys: Sequence[bytes], then: Callable[[], None], on_read: OnRead | None = None
    ) -> None:
        """Load these records into memory, and then call `then` on the event loop.

        `on_read` is called for each record, in the thread that read it.
        """
        share = -(-len(keys) // COLD_READERS)
        parts = [keys[at : at + share] for at in range(0, len(keys), share)]
        left = len(parts)
        self.waiting += len(keys)
        self._requests += 1
        number = self._requests
        self._started[number] = self._clock.now_us()
        self.since = next(iter(self._started.values()))

        def on_part(done: Future[None]) -> None:
            nonlocal left
            left -= 1
            if (crash := done.exception()) is not None:
                self._on_crash(crash)
                return
            if not left:
                self.waiting -= len(keys)
                self.read += len(keys)
                del self._started[number]
                self.since = next(iter(self._started.values()), Instant(0))
                then()

        for part in parts:
            future = self._threads.submit(self._engine.warm, Family.RECORDS, part, on_read)
            future.add_done_callback(partial(self._call_on_loop, on_part))

    def close(self) -> None:
        """Wait for the running reads, and cancel the queued ones."""
        self.is_closed = True
        self._threads.shutdown(cancel_futures=True)

    def _call_on_loop(self, on_part: Callable[[Future[None]], None], done: Future[None]) -> None:
        if not done.cancelled():
            self._clock.call_soon_threadsafe(partial(on_part, done))
