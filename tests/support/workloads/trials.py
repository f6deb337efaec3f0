"""Runs a workload on a test cluster while faults are injected, and checks the result.

Every such trial must show that no acknowledged write was lost, no stale or deleted value was read,
no operation failed, and all replicas converged. Timings are reported, but asserted only in a soak
(tests/support/scale.py).
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

import uvloop

from kvclient.testing import Cluster
from kvclient.testing.checks import Finding
from kvclient.testing.files import HISTORY
from kvclient.testing.history import History, Recorder
from kvclient.testing.run import Outcome, run
from kvclient.testing.schedule import Fault
from kvclient.testing.workloads import Load

_SHOWN = 10
"""The number of findings, and of operations per finding, that a failure prints."""
_CHANGE = re.compile(r"^(\S+) INFO peer_(?:up|down|silent|heard) peer=(\S+)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of one workload under faults."""

    outcome: Outcome
    history: History
    seconds: float

    def figures(self) -> dict[str, object]:
        """Return the measurements to report."""
        verdict, converge_s = self.outcome.verdict, self.outcome.converge_s
        took = self.took_ms()
        return {
            "faults": len(self.outcome.faults),
            "operations": f"{verdict.operations:,}",
            "a_second": round(len(took) / self.seconds),
            "failed": verdict.failed,
            "worst_ms": round(verdict.worst_ms),
            "over_1_s": verdict.slow,
            "p99_ms": round(percentile(took, 0.99), 1),
            "findings": len(verdict.findings),
            "converged_s": None if converge_s is None else round(converge_s, 1),
            "slowest": "; ".join(verdict.slowest),
        }

    def took_ms(self, since_ms: float = 0.0, until_ms: float = math.inf) -> list[float]:
        """Return the latency of each operation, excluding the final verification reads.

        Only operations that began between `since_ms` and `until_ms` of the history are included.
        """
        final = self.history.final_at
        return [
            op.latency_ms or 0.0
            for op in self.history.ops
            if op.invoked < final and since_ms <= op.invoked_ms < until_ms
        ]

    def fault_periods_ms(self) -> list[tuple[float, float]]:
        """Return each fault's start and end, in ms of the history. Faults must not overlap."""
        marks = self.history.faults
        shown = [mark.text.rpartition(" ")[2] for mark in marks]
        assert shown == ["begun", "ended"] * (len(marks) // 2), marks
        times = [mark.time_ms for mark in marks]
        return list(zip(times[::2], times[1::2], strict=True))

    def check(self) -> None:
        """Assert what every trial must show."""
        verdict = self.outcome.verdict
        assert verdict.findings == (), "\n".join(
            line for finding in verdict.findings[:_SHOWN] for line in self._story(finding)
        )
        assert verdict.failed == 0, (verdict.ends, verdict.errors)
        assert self.outcome.converge_s is not None, "the owners of some key still differ"
        assert verdict.unread == 0
        assert self.outcome.faults != ()

    def _story(self, finding: Finding) -> list[str]:
        """Return lines that describe a finding and the preceding operations on its key."""
        before = [
            op
            for op in self.history.ops
            if (op.keyspace, op.key) == (finding.keyspace, finding.key) and op.op <= finding.op
        ]
        shown = (
            before[-_SHOWN:]
            if finding.because < 0
            else [op for op in before if op.op >= finding.because or op.value in before[-1].values][
                -5 * _SHOWN :
            ]
        )
        return [f"{finding.kind}: {finding.text}", *(f"    {op}" for op in shown)]


def run_trial(cluster: Cluster, load: Load, faults: Sequence[Fault]) -> Trial:
    """Run a workload with faults on a running cluster, and return the result.

    If the trial fails, the cluster's directory is kept, with the history and the nodes' logs.
    """
    with (cluster.directory / HISTORY).open("w", encoding="utf-8") as lines:
        recorder = Recorder(lines)
        outcome = uvloop.run(run(cluster, load, faults, recorder))
    if not outcome.is_sound or outcome.verdict.failed:
        cluster.keep()
        print(f"history and logs are kept in {cluster.directory}")
    return Trial(outcome, recorder.history, load.seconds)


def percentile(values: Iterable[float], part: float) -> float:
    """Return a percentile, or 0 if there are no values."""
    ranked = sorted(values)
    return ranked[min(len(ranked) - 1, int(part * len(ranked)))] if ranked else 0.0


def changes(log: str) -> list[tuple[float, str]]:
    """Return the time in seconds and the peer of each peer state change in a node's log."""
    return [(datetime.fromisoformat(at).timestamp(), peer) for at, peer in _CHANGE.findall(log)]


def most_in_a_minute(found: Sequence[tuple[float, str]]) -> int:
    """Return the highest number of state changes of one peer within any minute."""
    most: Counter[str] = Counter()
    for at, peer in found:
        count = sum(peer == other and at <= then < at + 60 for then, other in found)
        most[peer] = max(most[peer], count)
    return max(most.values(), default=0)
