"""Latency histograms of client operations, one per operation type and outcome.

Latency runs from when the node reads a request until the result is known. It includes queueing,
disk and replication time, but not the network between client and node.

Every answered operation is counted once, whatever its outcome, at the cost of one dict and one list
update. kvnode.runtime.admin.metrics exports the histograms.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from kvnode.core.messages.events import ErrorCode, Failure, Result
from kvnode.runtime.clock import now_us
from kvnode.runtime.tracing import Tracing, conditional_names
from kvproto import kv_pb2

BOUNDS_US = tuple(
    round(first * 10**power)
    for power in range(2, 8)
    for first in (1, 1.6, 2.5, 4, 6.3)
    if 250 <= first * 10**power <= 10_000_000
)
"""Upper bounds of the latency buckets in microseconds, five per factor of ten.

One more bucket holds all slower operations.
"""
OPERATIONS = (
    "get", "put", "delete", "increment", "touch", "conditional", "get_latest", "list", "restore",
    "redis_read", "redis_write", "redis_other",
)  # fmt: skip
OUTCOMES = ("ok", *(code.name.lower() for code in ErrorCode))
"""Outcome labels, indexed by error code. Index 0 is success."""


class LatencyHistogram:
    """Latencies of one operation with one outcome."""

    __slots__ = ("counts", "total_us")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_US) + 1)
        self.total_us = 0

    def note(self, took_us: int) -> None:
        """Record one latency."""
        self.counts[bisect_left(BOUNDS_US, took_us)] += 1
        self.total_us += took_us


Outcomes = list[LatencyHistogram]
"""The histograms of one operation, by outcome."""


class Latencies:
    """The latency histograms and the tracer of one node. Safe to read from any thread."""

    def __init__(self, tracing: Tracing | None = None) -> None:
        self.tracing = tracing or Tracing(lambda _: None)
        self._of = {name: [LatencyHistogram() for _ in OUTCOMES] for name in OPERATIONS}

    def __getitem__(self, operation: str) -> Outcomes:
        return self._of[operation]

    def note(self, operation: str, since: int, code: int = 0) -> None:
        """Record an operation that arrived at `since` and ends now with error `code` (0 for
        success).
        """
        self._of[operation][code].note(now_us() - since)

    def __iter__(self) -> Iterator[tuple[str, str, LatencyHistogram]]:
        """Yield the histogram of every operation and outcome, including the empty ones.

        Prometheus cannot see the first error of a series that did not exist before that error.
        """
        for operation, outcomes in self._of.items():
            for outcome, histogram in zip(OUTCOMES, outcomes, strict=True):
                yield operation, outcome, histogram


class PendingOperations:
    """The arrival times of the unanswered operations on one client stream."""

    __slots__ = ("_gets", "_latencies", "_puts", "_session", "_since", "_tracing")

    def __init__(self, latencies: Latencies, session: int = 0) -> None:
        self._latencies, self._tracing = latencies, latencies.tracing
        self._gets, self._puts = latencies["get"], latencies["put"]
        self._session = session
        self._since: dict[int, tuple[Outcomes, int]] = {}

    def begin(self, frame: kv_pb2.PipelineRequest) -> None:
        """Record the arrival of a frame's operations."""
        if frame.trace:
            self._tracing.on_client_frame(self._session, frame)
        now = now_us()
        if "gets" in frame:
            self._since.update(dict.fromkeys(frame.gets.id[:], (self._gets, now)))
        if "puts" in frame:
            puts = frame.puts
            self._since.update(dict.fromkeys(puts.id[:], (self._puts, now)))
            if puts.flags:  # without flags, the usual case, all are plain puts
                self._classify_puts(puts, now)

    def end(self, answers: Iterable[Result]) -> None:
        """Record the latencies of answered operations. Results with unknown ids are ignored."""
        if self._tracing.open:
            self._tracing.end(self._session, answers)
        if not (since := self._since):
            return
        now = now_us()
        frame, took_us, place = None, 0, 0
        for answer in answers:
            found = since.pop(answer.id, None)
            if found is None:
                continue
            if found is not frame:  # operations of one frame are usually answered together
                frame, took_us = found, now - found[1]
                place = bisect_left(BOUNDS_US, took_us)
            histogram = found[0][answer.code if type(answer) is Failure else 0]
            histogram.counts[place] += 1
            histogram.total_us += took_us

    def forget(self) -> None:
        """Discard the open trace spans of a client that has disconnected."""
        if self._tracing.open:
            self._tracing.forget(self._session)

    def _classify_puts(self, puts: kv_pb2.Puts, now: int) -> None:
        deletes, increments = self._latencies["delete"], self._latencies["increment"]
        touches = self._latencies["touch"]
        has_conditional = False
        # The lengths need not be checked here: a malformed frame ends its stream anyway.
        for number, flag in zip(puts.id, puts.flags, strict=False):
            if flag & kv_pb2.PUT_DELETE:
                self._since[number] = (deletes, now)
            elif flag & kv_pb2.PUT_INCREMENT:
                self._since[number] = (increments, now)
            elif flag & kv_pb2.PUT_TOUCH:
                self._since[number] = (touches, now)
            elif flag & kv_pb2.PUT_CONDITIONAL:
                has_conditional = True
        if has_conditional:
            for number, name in conditional_names(puts).items():
                self._since[number] = (self._latencies[name], now)
