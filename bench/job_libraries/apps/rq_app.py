"""The application for rq, on one node."""

from __future__ import annotations

from datetime import UTC, datetime

import redis
from rq import Queue

from bench.job_libraries.apps.common import URL, main, note, timed

REDIS_URL = URL
"""The worker reads this setting."""


def enqueue(count: int) -> int:
    """Schedule jobs."""
    queue, due = Queue(connection=redis.from_url(URL)), datetime.now(UTC)
    with timed():
        for number in range(count):
            queue.enqueue_at(due, note, number)
    return count


def expire() -> None:
    """Do nothing, because the benchmark kills no node under rq."""


if __name__ == "__main__":
    main(enqueue, expire)
