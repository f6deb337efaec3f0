"""Reports the scrub's progress in a node's status and in its metrics."""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.core.jobs.integrity.scrub import Scrub
from kvnode.runtime.admin.convergence import Metric
from kvproto import kv_pb2


def scrub_status(scrub: Scrub) -> kv_pb2.ScrubStatus | None:
    """Return the scrub's part of the status, or None if the scrub is disabled."""
    if not scrub.is_enabled:
        return None
    return kv_pb2.ScrubStatus(
        running=scrub.cursor is not None, progress=scrub.progress, last_pass_ms=scrub.last_pass_ms
    )


def scrub_metrics(scrub: Scrub) -> Iterator[Metric]:
    """Yield the scrub's metrics."""
    text = "Estimated fraction of the store that the scrub's current pass has read, or 0."
    yield "gauge", "scrub_progress_ratio", text, scrub.progress
    text = "Unix time at which the scrub last completed a pass, also before a restart, or 0."
    yield "gauge", "scrub_last_pass_timestamp_seconds", text, scrub.last_pass_ms / 1_000
    yield "counter", "scrub_records", "Records that the scrub has checked.", scrub.verified
