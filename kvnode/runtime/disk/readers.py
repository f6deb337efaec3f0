"""A thread pool that loads records into memory, so that the disk cannot stall the event loop.

Invariants:
- At most `COLD_READERS` reads run at a time.
- The callback runs on the event loop, after every key has been loaded or has failed to load.
- The event loop waits for a read only in `warm_briefly`, and never beyond its time limit.
- No thread accesses the store after `close`.

Threads start on demand, so a store that fits in memory has none.
"""

from __future__ import annotations

import resource
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue

from kvnode.core.base.batch import Family
from kvnode.core.constants import COLD_READERS
from kvnode.core.messages.events import Instant
from kvnode.runtime.clock import Clock
from kvnode.runtime.disk.threads import Done, ThreadPool, Threads
from kvnode.storage.port import Engine

BRIEF_WAIT_S = 0.0004
"""How long a node waits for a read that it expects from the page cache, which takes 0.05 to 0.2 ms
including the thread switches. A turn under load takes longer than this.
"""
_SKIPS_MAX = 255
"""While reads need the disk, the event loop waits again only after this many of them."""
_THREAD = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)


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
        threads: Threads | None = None,
        *,
        on_crash: Callable[[BaseException], None],
    ) -> None:
        self._engine = engine
        self._on_crash = on_crash
        self._clock = clock
        self._threads = threads or ThreadPool(COLD_READERS, "reader")
        self._started: dict[int, Instant] = {}
        """The start time of each request in flight, oldest first."""
        self._requests = 0
        self._skips = self._backoff = 0
        """How many calls of `warm_briefly` do not wait: now, and after the next slow read."""
        self.since = Instant(0)
        """The start time of the oldest request in flight, or 0 if there is none."""
        self.waiting = 0
        """The number of keys that are being read."""
        self.is_closed = False
        self.read = 0
        """The number of keys read since the node started."""

    def warm(self, keys: Sequence[bytes], then: Callable[[], None]) -> None:
        """Load these records into memory, and then call `then` on the event loop."""
        share = -(-len(keys) // COLD_READERS)
        parts = [keys[at : at + share] for at in range(0, len(keys), share)]
        left = len(parts)
        self.waiting += len(keys)
        self._requests += 1
        number = self._requests
        self._started[number] = self._clock.now_us()
        self.since = next(iter(self._started.values()))

        def on_part(crash: BaseException | None) -> None:
            nonlocal left
            left -= 1
            if crash is not None:
                self._on_crash(crash)
                return
            if not left:
                self.waiting -= len(keys)
                self.read += len(keys)
                del self._started[number]
                self.since = next(iter(self._started.values()), Instant(0))
                then()

        done = partial(self._call_on_loop, on_part)
        for part in parts:
            self._threads.run(partial(self._engine.warm, Family.RECORDS, part), done)

    def warm_briefly(self, keys: Sequence[bytes], wait_s: float) -> bool:
        """Load a few records into memory, and return whether that has succeeded within `wait_s`.

        This blocks the event loop, so it is meant for reads from the page cache. It returns False
        at once while other reads are pending, and for some calls after a read has needed the disk.
        """
        if self.waiting or self.is_closed:
            return False
        if self._skips:
            self._skips -= 1
            return False
        results: SimpleQueue[bool] = SimpleQueue()
        self._threads.run(partial(self._warm_and_report, keys, results.put), self._on_brief_done)
        try:
            has_used_disk = results.get(timeout=wait_s)
        except Empty:
            has_used_disk = None
        if has_used_disk is False:
            self._backoff //= 2
        else:
            self._skips, self._backoff = self._backoff, min(2 * self._backoff + 1, _SKIPS_MAX)
        if has_used_disk is None:
            return False
        self.read += len(keys)
        return True

    def close(self) -> None:
        """Wait for the running reads, and cancel the queued ones."""
        self.is_closed = True
        self._threads.close()

    def _warm_and_report(self, keys: Sequence[bytes], report: Callable[[bool], None]) -> None:
        """Load records in a reader thread, and report whether that has needed the disk."""
        blocks = resource.getrusage(_THREAD).ru_inblock
        self._engine.warm(Family.RECORDS, keys)
        report(resource.getrusage(_THREAD).ru_inblock != blocks)

    def _on_brief_done(self, crash: BaseException | None) -> None:
        if crash is not None:
            self._clock.call_soon_threadsafe(partial(self._on_crash, crash))

    def _call_on_loop(self, on_part: Done, crash: BaseException | None) -> None:
        self._clock.call_soon_threadsafe(partial(on_part, crash))
