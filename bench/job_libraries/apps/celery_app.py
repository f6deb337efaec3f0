"""The application for Celery, on one node and without a result backend."""

from __future__ import annotations

from celery import Celery

from bench.job_libraries.apps.common import URL, main, note, timed

app = Celery("jobs", broker=URL)
job = app.task(note)


def enqueue(count: int) -> int:
    """Send tasks with a countdown."""
    with timed():
        for number in range(count):
            job.apply_async((number,), countdown=0.001)
    return count


def expire() -> None:
    """Do nothing, because the benchmark kills no node under Celery."""


if __name__ == "__main__":
    main(enqueue, expire)
