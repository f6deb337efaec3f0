"""How long clients' operations take at this node: a histogram for each operation and outcome.

From when the request was read here until its answer is known. So waiting for a turn, for the disk
and for other nodes counts, and the way to the client does not.
Laws: each operation that is answered counts once, whatever became of it; one costs a step in a
table and one in a list. Tests: tests/unit/runtime/clients/test_latencies.py. Left out: how they are
shown (kvnode.runtime.admin.metrics).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from kvnode.core.messages import ErrorCode, Failure, Result
from kvnode.runtime.clock import now_us
from kvnode.runtime.tracing import Tracing
from kvproto import kv_pb2

BOUNDS_US = tuple(
    round(first * 10**power)
    for power in range(2, 8)
    for first in (1, 1.6, 2.5, 4, 6.3)
    if 250 <= first * 10**power <= 10_000_000
)
"""The upper bounds of the buckets, five a decade; what takes longer is in one more."""
OPERATIONS = ("get", "put", "delete", "increment", "touch", "list", "restore")
OUTCOMES = ("ok", *(code.name.lower() for code in ErrorCode))
"""By an error's code, and 0 for none."""


class LatencyHistogram:
    """Latencies of one operation with one outcome."""

    __slots__ = ("counts", "total_us")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_US) + 1)
        self.total_us = 0

    def note(self, took_us: int) -> None:
        """Count one."""
        self.counts[bisect_left(BOUNDS_US, took_us)] += 1
        self.total_us += took_us


Outcomes = list[LatencyHistogram]
"""The histograms of one operation, by outcome."""


class Latencies:
    """Those of all clients of a node, and who traces them. May be read from any thread."""

    def __init__(self, tracing: Tracing | None = None) -> None:
        self.tracing = tracing or Tracing(lambda _: None)
        self._of = {name: [LatencyHistogram() for _ in OUTCOMES] for name in OPERATIONS}

    def __getitem__(self, operation: str) -> Outcomes:
        return self._of[operation]

    def note(self, operation: str, since: int, code: int = 0) -> None:
        """Count one that was read at `since` and answered now, with this error."""
        self._of[operation][code].note(now_us() - since)

    def __iter__(self) -> Iterator[tuple[str, str, LatencyHistogram]]:
        """Yield the histogram of every operation and outcome, including the empty ones.

        Prometheus cannot see the first error of a series that did not exist before that error.
        """
        for operation, outcomes in self._of.items():
            for outcome, histogram in zip(OUTCOMES, outcomes, strict=True):
                yield operation, outcome, histogram


class PendingOperations:
    """Since when the operations of one client's stream wait for their answers."""

    __slots__ = ("_latencies", "_session", "_since", "_tracing")

    def __init__(self, latencies: Latencies, session: int = 0) -> None:
        self._latencies, self._tracing = latencies, latencies.tracing
        self._session = session
        self._since: dict[int, tuple[Outcomes, int]] = {}

    def begin(self, frame: kv_pb2.PipelineRequest) -> None:
        """The operations of a frame were read."""
        if frame.trace:
            self._tracing.hear_client(self._session, frame)
        now, gets, puts = now_us(), frame.gets.id, frame.puts.id
        if gets:
            self._since.update(dict.fromkeys(gets, (self._latencies["get"], now)))
        if puts:
            self._since.update(dict.fromkeys(puts, (self._latencies["put"], now)))
        if frame.puts.flags:  # else, as nearly always, they are nothing but puts
            self._tell_apart(puts, frame.puts.flags, now)

    def end(self, answers: Iterable[Result]) -> None:
        """Operations were answered; one that nobody asked for counts for nothing."""
        if self._tracing.open:
            self._tracing.end(self._session, answers)
        now, since = now_us(), self._since
        frame, took_us, place = None, 0, 0
        for answer in answers:
            found = since.pop(answer.id, None)
            if found is None:
                continue
            if found is not frame:  # what was asked together is mostly answered together
                frame, took_us = found, now - found[1]
                place = bisect_left(BOUNDS_US, took_us)
            histogram = found[0][answer.code if type(answer) is Failure else 0]
            histogram.counts[place] += 1
            histogram.total_us += took_us

    def forget(self) -> None:
        """Nobody is there to be answered any more."""
        if self._tracing.open:
            self._tracing.forget(self._session)

    def _tell_apart(self, ids: Iterable[int], flags: Iterable[int], now: int) -> None:
        deletes, increments = self._latencies["delete"], self._latencies["increment"]
        touches = self._latencies["touch"]
        for number, flag in zip(ids, flags, strict=False):  # a frame that is wrong ends its stream
            if flag & kv_pb2.PUT_DELETE:
                self._since[number] = (deletes, now)
            elif flag & kv_pb2.PUT_INCREMENT:
                self._since[number] = (increments, now)
            elif flag & kv_pb2.PUT_TOUCH:
                self._since[number] = (touches, now)
