"""Collects the latencies and failures of a run, and merges those of several processes.

Invariants:
- A failed operation is counted by its reason and never enters the latency histograms.
- Every operation is counted in the time window in which it finished.
- Merging two results equals recording all their operations in one.
- Results survive a round trip through JSON.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from kvnode.bench.histogram import Histogram
from kvnode.bench.workload import Kind

WINDOW_MS = 100
"""The length of the time windows that are used to detect outages and to plot a run over time."""
_WINDOW_NS = WINDOW_MS * 1_000_000


@dataclass(slots=True)
class Window:
    """The operations that finished in one time window."""

    done: int = 0
    failed: int = 0
    worst_ns: int = 0
    """The highest latency in the window, including failed operations."""

    def add(self, other: Window) -> None:
        """Add another process's counts for the same window."""
        self.done += other.done
        self.failed += other.failed
        self.worst_ns = max(self.worst_ns, other.worst_ns)


@dataclass(slots=True)
class RunResults:
    """The latencies and failures of one run."""

    latency: dict[Kind, Histogram] = field(default_factory=dict)
    """Nanoseconds from the scheduled start to the response, by kind of operation."""
    late: Histogram = field(default_factory=Histogram)
    """How many nanoseconds after their scheduled time operations started, in a fixed-rate run."""
    faults: Counter[str] = field(default_factory=Counter)
    windows: list[Window] = field(default_factory=list)

    def record(self, kind: Kind, since_ns: int, took_ns: int, fault: str | None) -> None:
        """Record an operation that took `took_ns` and finished `since_ns` after the run began."""
        windows = self.windows
        while len(windows) * _WINDOW_NS <= since_ns:
            windows.append(Window())
        window = windows[since_ns // _WINDOW_NS]
        if took_ns > window.worst_ns:
            window.worst_ns = took_ns
        if fault is not None:
            window.failed += 1
            self.faults[fault] += 1
            return
        window.done += 1
        histogram = self.latency.get(kind)
        if histogram is None:
            histogram = self.latency[kind] = Histogram()
        histogram.record(took_ns)

    @property
    def operations(self) -> int:
        """The number of successful operations."""
        return sum(one.total for one in self.latency.values())

    def all_latencies(self) -> Histogram:
        """Return one histogram with the latencies of all kinds of operation."""
        made = Histogram()
        for one in self.latency.values():
            made.merge(one)
        return made

    def add(self, other: RunResults) -> None:
        """Add another process's results for the same run."""
        for kind, histogram in other.latency.items():
            self.latency.setdefault(kind, Histogram()).merge(histogram)
        self.late.merge(other.late)
        self.faults.update(other.faults)
        both = zip_longest(self.windows, other.windows)
        merged = []
        for mine, theirs in both:
            window = Window()
            for one in (mine, theirs):
                if one is not None:
                    window.add(one)
            merged.append(window)
        self.windows = merged

    def to_json(self) -> dict[str, Any]:
        """Return the results as a JSON object. Each window is a list [done, failed, worst_ns]."""
        return {
            "latency_ns": {kind: one.to_json() for kind, one in self.latency.items()},
            "late_ns": self.late.to_json(),
            "faults": dict(self.faults),
            "window_ms": WINDOW_MS,
            "windows": [[one.done, one.failed, one.worst_ns] for one in self.windows],
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> RunResults:
        """Rebuild the results from the output of `to_json`."""
        latencies = document["latency_ns"].items()
        return cls(
            latency={kind: Histogram.from_json(counts) for kind, counts in latencies},
            late=Histogram.from_json(document["late_ns"]),
            faults=Counter(document["faults"]),
            windows=[Window(*one) for one in document["windows"]],
        )
