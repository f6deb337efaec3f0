"""Reports failed background jobs in a node's status and in its metrics."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from kvnode.core.messages.events import Instant
from kvnode.core.tasks.failures import JobFailures, JobName
from kvnode.runtime.clock import now_us
from kvproto import kv_pb2


def failed_jobs(failures: JobFailures, now: Instant) -> list[kv_pb2.FailedJob]:
    """Return the background jobs that are paused after a failure, or have only recently resumed."""
    return [
        kv_pb2.FailedJob(
            job=name,
            failures=failure.failures,
            paused_ms=max(0, failure.resumes_at - now) // 1_000,
            error=failure.error,
        )
        for name, failure in failures.items()
        if failure.is_recent(now)
    ]


class JobMetrics(Collector):
    """Two gauges for every background job. Both are 0 for a healthy job."""

    def __init__(self, failures: JobFailures) -> None:
        self._failures = failures

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges for one scrape."""
        failures = GaugeMetricFamily(
            "kvnode_background_job_failures",
            "Consecutive failures of a background job. Reset once the job has run for an hour.",
            labels=("task",),
        )
        paused = GaugeMetricFamily(
            "kvnode_background_job_paused",
            "1 while a background job is paused after a failure.",
            labels=("task",),
        )
        # The label is `task` because Prometheus reserves `job` for the scrape configuration.
        failed = {each.job: each for each in failed_jobs(self._failures, now_us())}
        for name in JobName:
            state = failed.get(name, kv_pb2.FailedJob())
            failures.add_metric((name,), state.failures)
            paused.add_metric((name,), float(state.paused_ms > 0))
        yield failures
        yield paused
