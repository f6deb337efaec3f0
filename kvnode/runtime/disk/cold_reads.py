"""Defers operations whose records are not in memory, so that they do not delay the others.

One disk read takes as long as hundreds of in-memory operations, and a node does no network I/O
while it processes a batch of events. An operation that needs an uncached (cold) record is therefore
set aside while reader threads load the record, and is submitted afterwards. An operation with a
large value also waits until most of the value has been written (kvnode.runtime.disk.staging).

Setting an operation aside costs more than a read from the operating system's page cache. If a turn
needs nothing but a few cold records, it therefore first waits a moment for the reader thread.

A digest read of a large record is not deferred if its first bytes (the head) are in memory.

The event loop does not rely on the page cache itself. RocksDB has no read that stops short of the
disk, and the kernel can evict a page at any time, so one hanging read would stop the node.

Invariants:
- Every operation is submitted exactly once.
- An operation is deferred at most once, even if its record is evicted from the cache again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientOps, Event, PeerRequests
from kvnode.core.turns.backlog import Plan
from kvnode.core.turns.event_split import split
from kvnode.runtime.clock import Clock
from kvnode.runtime.disk.readers import DiskReaders
from kvnode.runtime.disk.staging import Staging, ends_of, has_large
from kvnode.runtime.disk.threads import Threads
from kvnode.storage.port import Engine

_BRIEF_KEYS = 4
"""A turn with more cold records than this does not wait for them."""


class ColdReads:
    """Holds the events that are waiting for the disk.

    Args:
        engine: The store.
        plan: Returns the keys that events need.
        clock: The source of time and timers.
        threads: Runs the disk reads. Defaults to a new thread pool.
        submit: Receives the events whose records have been loaded.
        on_crash: Called with any exception that is not a storage error.
        on_heads: Receives the heads for the next turn, which changes what `plan` returns.
        wait_s: How long a turn that needs only a few cold records waits for them.
    """

    def __init__(
        self,
        engine: Engine,
        plan: Plan,
        clock: Clock,
        threads: Threads | None = None,
        *,
        submit: Callable[[list[Event]], None],
        on_crash: Callable[[BaseException], None],
        on_heads: Callable[[dict[bytes, bytes]], None] = lambda _: None,
        wait_s: float = 0.0,
    ) -> None:
        self.readers = DiskReaders(engine, clock, threads, on_crash=on_crash)
        self._staging = Staging(engine, clock, on_crash=on_crash)
        self._engine = engine
        self._plan = plan
        self._wait_s = wait_s
        self._on_heads = on_heads
        self._submit = submit

    def without_cold(self, events: list[Event], keys: list[StorageKey]) -> list[Event]:
        """Return the events that can run now, and defer those with cold records or large values.

        `keys` are the keys that all the events need.
        """
        if has_large(events):
            events, large = split(events, self._is_staged)
            for event in large:
                self._stage(event)
            keys = self._plan(events).records
        if not (keys_on_disk := self._engine.cold(Family.RECORDS, keys)):
            return events
        cold = frozenset(keys_on_disk)
        if (compared := _compared_keys(events, cold)) and (heads := self._engine.heads(compared)):
            self._on_heads(heads)
            events = [*events]  # A new list makes the caller plan again.
            keys = self._plan(events).records
            if not (cold := cold.intersection(keys)):
                return events
        is_alone = len(keys) == len(cold) <= _BRIEF_KEYS
        if self._wait_s and is_alone and self.readers.warm_briefly(keys, self._wait_s):
            return events
        now, later = split(events, lambda event: not cold.isdisjoint(self._plan([event]).records))
        self.readers.warm(sorted(cold), partial(self._submit, later))
        return now

    def _is_staged(self, event: Event) -> bool:
        """Return whether an event carries a large value that this node may store."""
        if not has_large([event]):
            return False
        needs = self._plan([event])
        return bool(needs.records or needs.hints)

    def _stage(self, event: Event) -> None:
        """Submit an event once its large values are written in advance and its records are
        loaded.
        """
        needs = self._plan([event])
        waiting = len(needs.records) or 1  # A write that is stored only as a hint needs no record.
        self.readers.waiting += waiting

        def read() -> None:
            self.readers.waiting -= waiting
            if self.readers.is_closed:
                return
            if needs.records:
                # Read even cached records in a reader thread, because a large one would stall the
                # main loop.
                self.readers.warm(needs.records, partial(self._submit, [event]))
            else:
                self._submit([event])

        self._staging.begin(ends_of(event, needs), read)


def _compared_keys(events: Sequence[Event], cold: frozenset[bytes]) -> list[bytes]:
    """Return the cold keys of which a client or a peer requests only the digest or the metadata."""
    keys: list[bytes] = []
    for event in events:
        if isinstance(event, ClientOps) and event.digests:
            keys += [digest.key for digest in event.digests if digest.key in cold]
        elif isinstance(event, PeerRequests) and event.reads:
            keys += [read.key for read in event.reads if read.metadata_only and read.key in cold]
    return keys
