"""Kills the node under scripts and transactions, and finds those of which only a part was stored.

Every write of a run raises one number that a read can return: a size, a score, a count or a TTL. A
run is torn if its keys then show different numbers. Each client has keys of its own, and takes new
ones after a few runs, so the kill meets both the creation and the change of keys.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.support.clients.resp import Error, RespClient
from tests.support.processes.nodes import until

_RUNS_PER_KEY_MAX = 3
_KILL_DELAY_MAX_S = 0.3
"""The clients move in step, so without a delay each kill would meet them at the same write."""
_TTL_STEP_S = 10_000
_SCRIPT = """
    redis.call('SADD', KEYS[1], ARGV[1])
    redis.call('ZINCRBY', KEYS[2], 1, 'runs')
    return redis.call('HINCRBY', KEYS[3], 'runs', 1)
"""


class Kind(NamedTuple):
    """A script or a transaction."""

    commands: Callable[[str, int], list[Any]]
    """Returns the commands of the nth run on the keys with a prefix."""
    reads: Sequence[tuple[str, int]]
    """Each read, with {} for the prefix, and the amount by which one run raises its reply."""


KINDS = {
    "script with SADD, ZINCRBY, HINCRBY": Kind(
        lambda key, n: [("EVAL", _SCRIPT, 3, f"{key}:set", f"{key}:zset", f"{key}:hash", n)],
        [("SCARD {}:set", 1), ("ZSCORE {}:zset runs", 1), ("HGET {}:hash runs", 1)],
    ),
    "MULTI with INCR, EXPIRE": Kind(
        lambda key, n: ["MULTI", f"INCR {key}", f"EXPIRE {key} {n * _TTL_STEP_S}", "EXEC"],
        [("GET {}", 1), ("TTL {}", _TTL_STEP_S)],
    ),
    "MULTI with RPUSH, HSET": Kind(
        lambda key, n: ["MULTI", f"RPUSH {key}:list {n}", f"HSET {key}:hash {n} v", "EXEC"],
        [("LLEN {}:list", 1), ("HLEN {}:hash", 1)],
    ),
}


@dataclass(frozen=True, slots=True)
class Interrupted:
    """A run that got an error or no reply, after `acknowledged` runs on the same keys."""

    kind: str
    prefix: str
    acknowledged: int

    def stored(self, redis: RespClient) -> list[int]:
        """Return the number of runs that each of the reads finds."""
        reads = KINDS[self.kind].reads
        commands = [read.format(self.prefix) for read, _ in reads]
        replies = until(
            lambda: not errors_in(found := redis.pipeline(commands)) and found, what="the reads"
        )
        return [round(float(x or 0) / step) for x, (_, step) in zip(replies, reads, strict=True)]

    def is_intact(self, stored: Sequence[int]) -> bool:
        """Return whether the keys have all acknowledged runs, and all of this run or nothing."""
        return set(stored) in ({self.acknowledged}, {self.acknowledged + 1})


def errors_in(reply: Any) -> list[Error]:
    """Return the errors in a reply, including those in the reply of an EXEC."""
    if isinstance(reply, list):
        return [error for each in reply for error in errors_in(each)]
    return [reply] if isinstance(reply, Error) else []


def interrupt(
    address: str, kill: Callable[[], None], *, prefix: str, clients: int, rng: random.Random
) -> list[Interrupted]:
    """Run each kind from `clients` connections to a node, and call `kill` once all are running."""
    callers = [*itertools.product(KINDS, range(clients))]
    served: set[int] = set()
    ends = threading.Event()

    def work(number: int, kind: str) -> Iterator[Interrupted]:
        with RespClient(address) as redis:
            for turn in itertools.takewhile(lambda _: not ends.is_set(), itertools.count()):
                key = f"{prefix}:{number}:{turn}"
                for done in range(1 + (number + turn) % _RUNS_PER_KEY_MAX):
                    replies = None
                    with suppress(ConnectionError):
                        replies = redis.pipeline(KINDS[kind].commands(key, done + 1))
                    if replies is None or errors_in(replies):
                        yield Interrupted(kind, key, done)
                        if replies is None:
                            return
                        break
                    served.add(number)

    with ThreadPoolExecutor(len(callers)) as pool:
        workers = [pool.submit(list, work(n, kind)) for n, (kind, _) in enumerate(callers)]
        try:
            until(lambda: len(served) == len(callers), what="a run of every client")
            time.sleep(rng.uniform(0, _KILL_DELAY_MAX_S))
            kill()
        finally:
            ends.set()
        return [run for worker in workers for run in worker.result()]
