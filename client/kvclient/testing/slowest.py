"""Describes the slowest operations of a history, and the faults that may explain them.

Each operation is shown with the last start or end of a fault before the operation finished. The
history records which nodes acknowledged a write, but not which node coordinated an operation.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import Final

from kvclient.testing.history import History, Mark, Op

SLOW_MS: Final = 1_000.0
"""The latency above which an operation counts as slow."""
TOLD = 3


def slow(history: History) -> int:
    """Return the number of operations that took longer than a second, successful or not."""
    return sum((op.latency_ms or 0.0) > SLOW_MS for op in history.ops)


def slowest(history: History) -> tuple[str, ...]:
    """Return one line for each of the slowest few operations, slowest first."""
    ended = [op for op in history.ops if op.latency_ms is not None]
    found = heapq.nlargest(TOLD, ended, key=lambda op: op.latency_ms or 0.0)
    return tuple(_describe(op, history.faults) for op in found)


def _describe(op: Op, faults: Sequence[Mark]) -> str:
    how = op.error or ("condition failed" if op.end == "condition_failed" else "ok")
    parts = [f"{op.latency_ms:,.0f} ms: {op.f}, {how}"]
    if op.nodes:
        parts.append(f"held by {' '.join(op.nodes)}")
    seen = [mark for mark in faults if mark.time_ms <= op.ended_ms]
    if seen:
        since_s = (op.invoked_ms - seen[-1].time_ms) / 1_000
        when = "after" if since_s >= 0 else "before"
        parts.append(f"begun {abs(since_s):.2f} s {when} {seen[-1].text}")
    return ", ".join(parts)
