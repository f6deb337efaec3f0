"""The application for dramatiq."""

from __future__ import annotations

import dramatiq
import redis
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker

from bench.job_libraries.apps.common import (
    batches,
    connect,
    connect_with_retries,
    main,
    note,
    timed,
)

broker = RedisBroker(client=connect_with_retries())
dramatiq.set_broker(broker)
job = dramatiq.actor(note)
_DELAYED = "default.DQ"
_PREFETCH = 8_000
"""The delayed messages that a worker process with the default of eight threads asks for."""


def enqueue(count: int) -> int:
    """Send delayed messages."""
    with timed():
        for number in range(count):
            job.send_with_options(args=(number,), delay=1)
    return count


def expire() -> None:
    """Run the maintenance that requeues the messages of workers without a heartbeat."""
    broker.heartbeat_timeout, broker.maintenance_chance = 1, MAINTENANCE_SCALE
    for queue in ("default", _DELAYED):
        broker.do_qsize(queue)


def hand_over(count: int) -> int:
    """Return the number of delayed messages that workers receive."""
    db, received = connect(redis, socket_timeout=60), 0
    for batch in batches(count):
        messages = {number: job.message(number).encode() for number in batch}
        db.hset(f"dramatiq:{_DELAYED}.msgs", mapping=messages)
        db.rpush(f"dramatiq:{_DELAYED}", *messages)
    with timed():
        while fetched := broker.do_fetch(_DELAYED, _PREFETCH):
            received += sum(message is not None for message in fetched)
    return received


if __name__ == "__main__":
    main(enqueue, expire, hand_over)
