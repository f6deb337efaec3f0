"""The application for huey."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import redis
from huey import RedisHuey

from bench.job_libraries.apps.common import (
    batches,
    connect,
    connect_with_retries,
    main,
    note,
    timed,
)

huey = RedisHuey("jobs", connection_pool=connect_with_retries().connection_pool)
job = huey.task()(note)
_DUE = datetime(2020, 1, 1)  # noqa: DTZ001 (huey uses naive times)


def _task(number: int) -> Any:
    task = job.s(number)
    task.eta = _DUE
    return task


def enqueue(count: int) -> int:
    """Put tasks into the schedule, as a worker does with those that are not due yet."""
    with timed():
        for number in range(count):
            huey.add_schedule(_task(number))
    return count


def expire() -> None:
    """Do nothing, because by default huey keeps no record of a task that a worker has taken."""


def hand_over(count: int) -> int:
    """Return the number of tasks that the scheduler receives."""
    db, score = connect(redis, socket_timeout=60), huey.storage.convert_ts(_DUE)
    for batch in batches(count):
        db.zadd(huey.storage.schedule_key, {huey.serialize_task(_task(n)): score for n in batch})
    with timed():
        return len(huey.read_schedule())


if __name__ == "__main__":
    main(enqueue, expire, hand_over)
