"""Samples a node's recent activity: operations, latencies, load and hot keys.

The node's counters only ever grow. This module copies them once a second, so that a single request
can return current rates and the charts of the last minute and hour.

Invariants:
- Taking a sample costs well under a millisecond, whether or not the web UI is open.
- Rates are divided by the time that actually passed, so they stay correct after a node stalls.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvnode.core.keys import decode_key, is_member, is_plain
from kvnode.core.messages.events import Instant
from kvnode.runtime.admin.web_ui.timeline import HOUR_STEP_S, Timeline
from kvnode.runtime.clients.hot_keys import HotKeys
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.free_memory import free_memory_bytes
from kvnode.runtime.load import busy_seconds, memory_bytes
from kvproto import kv_pb2, page_pb2

_SPAN = 10
"""The length of the window that rates are computed over, in seconds."""
_HISTORY = 60
_KEYS = 10

Counts = dict[tuple[str, str], tuple[int, ...]]
"""Latency histogram buckets, by operation and outcome."""


class Sample(NamedTuple):
    """The counters at one instant."""

    at: Instant
    busy_s: float
    counts: Counts


class ActivitySampler:
    """Keeps the recent samples of one node's counters."""

    def __init__(
        self,
        latencies: Latencies,
        keys: HotKeys,
        now_us: Callable[[], Instant],
        busy: Callable[[], float] = busy_seconds,
    ) -> None:
        self._latencies = latencies
        self._keys = keys
        self._now_us = now_us
        self._busy = busy
        self._samples = deque([self._sample()], _SPAN + 1)
        self._history: deque[int] = deque(maxlen=_HISTORY)
        self._minute = Timeline(step_s=1, span_s=_HISTORY)
        self._hour = Timeline(step_s=HOUR_STEP_S, span_s=3_600)
        self._samples_taken = 0
        self._spans = deque([self._samples[0].at], 2)
        """The start times of the two periods that the hot key counts cover."""

    def take_sample(self) -> None:
        """Record the counters, and start a new period for hot keys when one is due."""
        last, now = self._samples[-1], self._sample()
        elapsed_us = max(1, now.at - last.at)
        added = _between(last.counts, now.counts).values()
        counts = [sum(bucket) for bucket in zip(*added, strict=True)]
        self._history.append(round(sum(counts) * 1e6 / elapsed_us))
        self._minute.add(elapsed_us, counts)
        self._hour.add(elapsed_us, counts)
        self._samples.append(now)
        self._samples_taken += 1
        if self._samples_taken % (_SPAN // 2) == 0:
            self._keys.begin_span()
            self._spans.append(now.at)

    def work(self, status: kv_pb2.Status) -> page_pb2.Work:
        """Return the node's recent activity, together with the given status."""
        first, now = self._samples[0], self._sample()
        seconds = max(1, now.at - first.at) / 1e6
        return page_pb2.Work(
            status=status,
            seconds=seconds,
            busy=min(1.0, (now.busy_s - first.busy_s) / seconds),
            operations=[
                page_pb2.OperationWork(operation=operation, outcome=outcome, counts=counts)
                for (operation, outcome), counts in _between(first.counts, now.counts).items()
            ],
            history=self._history,
            minute=self._minute.intervals(),
            hour=self._hour.intervals(),
            keys=self._busiest(max(1, now.at - self._spans[0]) / 1e6),
            memory_bytes=memory_bytes(),
            free_memory_bytes=free_memory_bytes(),
        )

    def _sample(self) -> Sample:
        counts = {
            (what, outcome): tuple(one.counts)
            for what, outcome, one in self._latencies
            if any(one.counts)
        }
        return Sample(self._now_us(), self._busy(), counts)

    def _busiest(self, seconds: float) -> list[page_pb2.BusyKey]:
        counts: dict[tuple[str, bytes, bytes], float] = {}
        for key, times in self._keys.busiest(_KEYS):
            keyspace, collection, name = decode_key(key)
            if is_plain(key) or is_member(key):
                collection, name = b"", collection
            elif not name:
                continue  # A part of a large value has no user-visible key.
            # A command on a typed key reads the header and the members, so they are not added up.
            counts.setdefault((keyspace, collection, name), times)
        return [
            page_pb2.BusyKey(
                keyspace=keyspace, collection=collection, key=name, per_s=times / seconds
            )
            for (keyspace, collection, name), times in counts.items()
        ]


def _between(first: Counts, now: Counts) -> Counts:
    """Return the growth of each histogram between two samples, omitting unchanged ones."""
    added = {}
    for name, counts in now.items():
        before = first.get(name)
        if before == counts:
            continue
        more = counts if before is None else tuple(map(int.__sub__, counts, before))
        if any(more):
            added[name] = more
    return added
