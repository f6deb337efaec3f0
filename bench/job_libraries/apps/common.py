"""The job, the connection settings and the command line that all applications share."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from redis.sentinel import SentinelManagedConnection

_SETTINGS = json.loads(os.environ["BENCH_JOB_SETTINGS"])
_BATCH = 500
NODES: list[tuple[str, int]] = [(host, port) for host, port in _SETTINGS["nodes"]]
URL = "redis://{}:{}".format(*NODES[0])
IS_SENTINEL = len(NODES) > 1
OPTIONS: dict[str, float] = _SETTINGS["options"]
_result: dict[str, Any] = {}


def note(number: int) -> None:
    """Record a run of a job outside the store."""
    with Path("runs").open("a") as file:
        file.write(f"{number} {time.time()}\n")


def connect(module: Any, **options: Any) -> Any:
    """Return a client of the module `redis` or `redis.asyncio`."""
    options = OPTIONS | options
    if IS_SENTINEL:
        return module.Sentinel(NODES, sentinel_kwargs={"socket_timeout": 1}).master_for(
            "mymaster", **options
        )
    return module.from_url(URL, **options)


def connect_with_retries() -> Any:
    """Return a client that repeats a failed command at another node, as the recipes advise."""
    if not IS_SENTINEL:
        return connect(redis)
    retry = Retry(ConstantBackoff(0.1), 3, supported_errors=(redis.ConnectionError,))
    return connect(redis, connection_class=_FailoverConnection, retry=retry)


class _FailoverConnection(SentinelManagedConnection):  # type: ignore[misc]
    def send_packed_command(self, command: Any, check_health: bool = True) -> None:
        self.connect()  # After a failure, this asks the sentinels for another node.
        super().send_packed_command(command, check_health)


def batches(count: int) -> Iterator[range]:
    """Split the numbers of the jobs into batches for bulk writes."""
    return (range(first, min(count, first + _BATCH)) for first in range(0, count, _BATCH))


@contextmanager
def timed() -> Iterator[None]:
    """Put the duration of the block into the program's result."""
    began = time.monotonic()
    yield
    _result["seconds"] = time.monotonic() - began


def main(*functions: Callable[..., Any]) -> None:
    """Call the function that the command line names, and print its result as JSON."""
    name, *numbers = sys.argv[1:]
    value = {each.__name__: each for each in functions}[name](*map(int, numbers))
    _result["jobs"] = asyncio.run(value) if inspect.iscoroutine(value) else value
    print(json.dumps(_result))
