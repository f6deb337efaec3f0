"""Keeps the latency histograms behind the web UI's charts, and merges those of several nodes.

Invariants:
- A timeline holds a fixed number of intervals of equal length, also after the node has stalled.
- Timelines are aligned at their newest interval, so the nodes' clocks need not agree.
- Quantiles come from the merged histograms, because the nodes' own quantiles cannot be combined.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Any

from kvnode.runtime.admin.web_ui.snapshot import OperationRates
from kvnode.runtime.clients.latencies import BOUNDS_US
from kvproto import page_pb2

HOUR_STEP_S = 30


class Timeline:
    """One node's operations in each recent interval, by latency bucket."""

    def __init__(self, *, step_s: int, span_s: int) -> None:
        self._step_us = step_s * 1_000_000
        self._span_us = span_s * 1_000_000
        self._intervals: deque[list[float]] = deque(maxlen=span_s // step_s)
        """The counts of each interval. The list of an idle interval is empty."""
        self._filled_us = self._step_us
        """The time that the newest interval covers so far."""

    def add(self, elapsed_us: int, counts: Sequence[int]) -> None:
        """Advance by `elapsed_us`, and spread the operations in `counts` evenly over that time."""
        left_us = min(elapsed_us, self._span_us)
        while left_us:
            if self._filled_us == self._step_us:
                self._intervals.append([])
                self._filled_us = 0
            part_us = min(left_us, self._step_us - self._filled_us)
            if any(counts):
                pairs = zip_longest(self._intervals[-1], counts, fillvalue=0)
                self._intervals[-1] = [old + new * part_us / elapsed_us for old, new in pairs]
            self._filled_us += part_us
            left_us -= part_us

    def intervals(self) -> list[page_pb2.WorkInterval]:
        """Return the intervals, the newest first."""
        return [
            page_pb2.WorkInterval(
                seconds=(self._step_us if back else self._filled_us) / 1e6, counts=counts
            )
            for back, counts in enumerate(reversed(self._intervals))
        ]


def chart(timelines: Iterable[Sequence[page_pb2.WorkInterval]], step_s: int) -> dict[str, Any]:
    """Return the cluster's series as JSON, oldest first. An idle interval has no latency."""
    merged = []
    for intervals in zip_longest(*timelines):
        rates = OperationRates()
        for each in intervals:
            # Skip idle intervals, and histograms from a version that uses different buckets.
            if each is not None and len(each.counts) == len(BOUNDS_US) + 1:
                seconds = max(each.seconds, 1e-6)
                pairs = zip(rates.buckets, each.counts[:], strict=True)
                rates.buckets = [rate + count / seconds for rate, count in pairs]
        merged.append(rates)
    merged.reverse()
    return {
        "step_s": step_s,
        "per_s": [round(each.per_s, 2) for each in merged],
        "p50_ms": [round(each.quantile_ms(0.5), 2) or None for each in merged],
        "p99_ms": [round(each.quantile_ms(0.99), 2) or None for each in merged],
    }
