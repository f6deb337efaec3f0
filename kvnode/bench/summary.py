"""Derives throughput, latency quantiles and outage figures from the results of a run.

Latency quantiles cover all successful operations, by kind and in total. Failures are always
reported with them.
"""

from __future__ import annotations

import json
import math
from typing import Any

from kvnode.bench.histogram import Histogram
from kvnode.bench.results import WINDOW_MS, Window
from kvnode.bench.workers import RunMetrics

QUANTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999}
ALL = "all"
_PER_S = 1000 // WINDOW_MS


def latency_ms(histogram: Histogram) -> dict[str, float]:
    """Return the mean, quantiles and maximum in milliseconds, or NaNs for an empty histogram."""
    if not histogram.total:
        return dict.fromkeys(("mean", *QUANTILES, "max"), math.nan)
    quantiles = {name: histogram.quantile(share) / 1e6 for name, share in QUANTILES.items()}
    return {"mean": histogram.mean / 1e6, **quantiles, "max": histogram.highest / 1e6}


def rows(metrics: RunMetrics) -> list[dict[str, Any]]:
    """Return a row for each kind of operation, plus a total unless there is exactly one kind."""
    kinds = {str(kind): one for kind, one in sorted(metrics.tally.latency.items())}
    if len(kinds) != 1:
        kinds[ALL] = metrics.tally.all_latencies()
    return [_row(kind, histogram, metrics) for kind, histogram in kinds.items()]


def _row(kind: str, histogram: Histogram, metrics: RunMetrics) -> dict[str, Any]:
    return {
        "operation": kind,
        "operations": histogram.total,
        "ops_per_s": histogram.total / max(metrics.elapsed_s, 1e-9),
        "latency_ms": latency_ms(histogram),
    }


def outage(windows: list[Window]) -> dict[str, float]:
    """Summarize an outage as clients saw it, in a fixed-rate run.

    Returns:
        `failed`, the number of failed operations; `error_s`, the number of seconds with a failure;
        `silent_s`, the longest time without a successful operation, to 0.1 s; and `worst_ms`, the
        highest latency.
    """
    seconds = [windows[at : at + _PER_S] for at in range(0, len(windows), _PER_S)]
    empty_windows = longest = 0
    for window in windows:
        empty_windows = 0 if window.done else empty_windows + 1
        longest = max(longest, empty_windows)
    return {
        "failed": sum(one.failed for one in windows),
        "error_s": sum(any(one.failed for one in second) for second in seconds),
        "silent_s": longest * WINDOW_MS / 1e3,
        "worst_ms": max((one.worst_ns for one in windows), default=0) / 1e6,
    }


def text(document: Any) -> str:
    """Serialize a document as JSON, with null for NaN and infinite values."""
    return json.dumps(_with_nulls(document), default=str, indent=1, allow_nan=False) + "\n"


def _with_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_nulls(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_with_nulls(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def to_json(metrics: RunMetrics) -> dict[str, Any]:
    """Return the full results of a run as a JSON object."""
    return {
        "job": metrics.job.to_json(),
        "elapsed_s": metrics.elapsed_s,
        "is_whole": metrics.is_whole,
        "rows": rows(metrics),
        "outage": outage(metrics.tally.windows),
        "late_ms": latency_ms(metrics.tally.late) if metrics.tally.late.total else None,
        "generator_cpu_s": metrics.cpu_s,
        "client": metrics.client,
        "tally": metrics.tally.to_json(),
    }
