"""The application for saq."""

from __future__ import annotations

import time

import redis.asyncio
from saq.queue.redis import RedisQueue

from bench.job_libraries.apps.common import batches, connect, main, note, timed

queue = RedisQueue(connect(redis.asyncio))


async def job(_context: object, *, number: int) -> None:
    """Record the run."""
    note(number)


settings = {"queue": queue, "functions": [job]}


async def enqueue(count: int) -> int:
    """Enqueue scheduled jobs, and return the number that saq accepted."""
    due = int(time.time())
    with timed():
        jobs = [await queue.enqueue("job", number=n, scheduled=due) for n in range(count)]
    return sum(each is not None for each in jobs)


async def expire() -> None:
    """Run the sweep of abandoned jobs, which a worker runs every 60 seconds."""
    await queue.redis.delete(queue.namespace("sweep"))
    await queue.sweep(abort=0.1)


async def hand_over(count: int) -> int:
    """Return the number of jobs that the scheduler moves to the queue."""
    for batch in batches(count):
        ids = {queue.job_id(str(number)): 1 for number in batch}
        await queue.redis.zadd(queue.namespace("incomplete"), ids)
    with timed():
        await queue.schedule()
    return int(await queue.count("queued"))


if __name__ == "__main__":
    main(enqueue, expire, hand_over)
