"""The application for arq, which has no setting for the socket timeout."""

from __future__ import annotations

from arq import create_pool
from arq.connections import RedisSettings
from arq.constants import in_progress_key_prefix

from bench.job_libraries.apps.common import IS_SENTINEL, NODES, main, note, timed

_REDIS = RedisSettings(NODES, sentinel=True) if IS_SENTINEL else RedisSettings(*NODES[0])


async def job(_context: object, number: int) -> None:
    """Record the run."""
    note(number)


settings = {"functions": [job], "redis_settings": _REDIS}


async def enqueue(count: int) -> int:
    """Enqueue deferred jobs, and return the number that arq accepted."""
    pool = await create_pool(_REDIS)
    with timed():
        jobs = [await pool.enqueue_job("job", n, _defer_by=0.001) for n in range(count)]
    return count - jobs.count(None)


async def expire() -> None:
    """Delete the keys that mark jobs as running, which would expire after 310 seconds."""
    pool = await create_pool(_REDIS)
    for key in await pool.keys(f"{in_progress_key_prefix}*"):
        await pool.delete(key)


if __name__ == "__main__":
    main(enqueue, expire)
