"""Measures what the change feed costs, and how fast it delivers, beside etcd's watch.

A cluster with a feed and one without stay up, and are measured alternately.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import uvloop

import kvclient
from bench import cluster, driver, usage
from bench.target import BenchError, Target, Wanted, starter
from kvnode.bench import workers
from kvnode.bench.workload import Job

SYSTEMS = ("kvnode", "etcd")
_VALUE = b"v" * 100
_PREFIX = b"delay:"
_WATCHERS = 100
_IDLE_S = 4.0
"""Two of the intervals at which an idle call refreshes its cursor."""
_PAUSE_S = 0.01
"""The pause before each timed put, in which the watcher begins to wait again."""
_TIMEOUT_S = 60.0

_PLAIN, _FED, _EVENTS = "puts/s without a feed", "puts/s with a feed", "events/s catching up"
_IDLE = f"% of a core with {_WATCHERS} idle watchers, busiest node"
_CALLS, _OLD_CALLS = "Python calls per put without a feed", "Python calls per put, baseline"
_PUT, _DELAY = "{}: put p50, ms", "{}: acknowledgement to event p50, ms"
_DIVISORS = {
    _CALLS: _OLD_CALLS,
    _FED: _PLAIN,
    _EVENTS: _FED,
    **{_DELAY.format(store): _PUT.format(store) for store in SYSTEMS},
}
"""For some figures, the figure to divide by."""


def measure(
    systems: Sequence[str],
    *,
    baseline: Path | None,
    in_flight: int,
    keys: int,
    seconds: float,
    rounds: int,
    parent: Path | None,
) -> list[dict[str, str]]:
    """Return a row for each figure. `baseline` is a checkout whose Python calls are counted too."""
    samples: dict[str, list[float]] = defaultdict(list)
    job = Job(
        workload="put", draw="uniform", value_bytes=len(_VALUE), keys=keys, seed=1,
        in_flight=in_flight, seconds=seconds,
    )  # fmt: skip
    wanted = Wanted(parent=parent)
    with ExitStack() as stack:
        others = [stack.enter_context(starter(s)(wanted)) for s in systems if s != "kvnode"]
        plain, fed = (stack.enter_context(cluster.started(wanted)) for _ in range(2))
        with kvclient.Client(fed.where) as db:
            db.alter_keyspace("default", feed=3_600)
        loads = {
            name: stack.enter_context(workers.working(workers.Generator(where=target.where)))
            for name, target in ((_PLAIN, plain), (_FED, fed))
        }
        for load in loads.values():
            _rate(load, driver.loading(job))
        for number in range(rounds):
            for name in driver.in_turn([*loads], number):
                samples[name].append(_rate(loads[name], job))
            samples[_EVENTS].append(_catch_up(fed, loads[_FED], job))
            for target in driver.in_turn([fed, *others], number):
                watch = _watch_kvnode if target is fed else _watch_etcd
                put_ms, delay_ms = uvloop.run(watch(target.where, seconds))
                samples[_PUT.format(target.name)].append(put_ms)
                samples[_DELAY.format(target.name)].append(delay_ms)
        samples["% of a core without watchers, busiest node"].append(uvloop.run(_idle(fed, 0)))
        samples[_IDLE].append(uvloop.run(_idle(fed, _WATCHERS)))
    if baseline is not None:
        samples[_OLD_CALLS].append(_calls_per_put("--checkout", str(baseline)))
        samples[_CALLS].append(_calls_per_put())
    return rows(samples)


def rows(samples: Mapping[str, Sequence[float]]) -> list[dict[str, str]]:
    """Return each figure's median, and the median of its ratios within each round."""
    found = []
    for name, values in samples.items():
        other = _DIVISORS.get(name)
        ratios = [a / b for a, b in zip(values, samples[other], strict=True)] if other else []
        ratio = f"{median(ratios):.3f}" if ratios else ""
        value = f"{median(values):,.{0 if '/s' in name else 2}f}"
        found.append({"figure": name, "median": value, "ratio": ratio})
    return found


def _rate(load: driver.Load, job: Job) -> float:
    figures = load.run(job)
    if figures.tally.faults:
        raise BenchError(f"puts failed with {dict(figures.tally.faults)}")
    return figures.rate


def _catch_up(target: Target, load: driver.Load, job: Job) -> float:
    """Write each key once, and return the keys that a consumer then gets per second."""
    with kvclient.Client(target.where) as db:
        cursor = db.changes().cursor
        _rate(load, driver.loading(job))
        seen: set[bytes] = set()
        began = time.perf_counter()
        for page in db.watch(cursor=cursor):
            seen.update(change.key for change in page.changes)
            if page.caught_up:
                break
        took_s = time.perf_counter() - began
    if len(seen) < job.keys:
        raise BenchError(f"the consumer caught up after {len(seen):,} of {job.keys:,} keys")
    return len(seen) / took_s


async def _watch_kvnode(where: str, seconds: float) -> tuple[float, float]:
    async with kvclient.AsyncClient(where) as db:
        pages = db.watch(_PREFIX)
        await anext(pages)
        keys = (change.key async for page in pages for change in page.changes)
        return await delays(db.put, keys, seconds)


async def _watch_etcd(where: str, seconds: float) -> tuple[float, float]:
    from bench.peers import etcd  # noqa: PLC0415 -- its client is an optional dependency

    db = await etcd.connect(where, {})
    try:
        return await delays(db.put, await db.watch(_PREFIX), seconds)
    finally:
        await db.close()


async def delays(
    put: Callable[[bytes, bytes], Awaitable[object]], keys: AsyncIterator[bytes], seconds: float
) -> tuple[float, float]:
    """Put one key at a time. Return the median latency, and that until `keys` yields it, in ms.

    The second counts from the acknowledgement, and is negative if the event comes first.
    """

    async def arrival(wanted: bytes) -> float:
        while await anext(keys) != wanted:
            pass
        return time.perf_counter()

    latencies: list[float] = []
    waits: list[float] = []
    until = time.perf_counter() + seconds
    while not latencies or time.perf_counter() < until:
        key = _PREFIX + b"%d" % len(latencies)
        arriving = asyncio.create_task(arrival(key))
        await asyncio.sleep(_PAUSE_S)
        began = time.perf_counter()
        await put(key, _VALUE)
        acknowledged = time.perf_counter()
        latencies.append(acknowledged - began)
        waits.append(await asyncio.wait_for(arriving, _TIMEOUT_S) - acknowledged)
    return 1e3 * median(latencies), 1e3 * median(waits)


async def _idle(target: Target, watchers: int) -> float:
    """Return the busiest node's CPU use in percent, while each watcher waits on its own prefix."""

    async def follow(db: kvclient.AsyncClient, prefix: str) -> None:
        async for _ in db.watch(prefix):
            pass

    async with kvclient.AsyncClient(target.where) as db, asyncio.TaskGroup() as group:
        tasks = [group.create_task(follow(db, f"idle{number}:")) for number in range(watchers)]
        await asyncio.sleep(1)
        before = usage.read(target.pids)
        await asyncio.sleep(_IDLE_S)
        used = usage.read(target.pids).since(before)
        for task in tasks:
            task.cancel()
    return 100 * max(used.processes.values()) / _IDLE_S


def _calls_per_put(*options: str) -> float:
    command = [sys.executable, "-m", "bench.calls", "--only", "put", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchError(done.stderr.strip())
    _, total, *_ = done.stdout.splitlines()[-1].split()
    return float(total.replace(",", ""))
