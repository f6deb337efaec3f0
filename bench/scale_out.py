"""Compares one large cluster with separate clusters of three nodes, which share nothing.

Both sides have the same number of nodes and the same load, and compete for the same cores. The
ratio therefore shows the overhead of a large cluster, and not how it scales on more machines.

Invariants:
- One process drives each side, with one client for each cluster.
- Only one side runs at a time, and the sides alternate.
- The kernel counts TCP segments for the whole machine, which must therefore be otherwise idle.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import uvloop

from bench import cluster, driver, report, usage
from bench.target import BenchError, Target, Wanted
from kvclient import AsyncClient, Overloaded

SMALL = 3
_KEYS_PER_NODE = 1_000
_VALUE = bytes(100)
_WARM_S = 1.5
SHED_PAUSE_S = 0.5
_CALLS = ("put", "get")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of the benchmark."""

    in_flight: int
    """The operations in flight for each node."""
    seconds: float
    rounds: int
    parent: Path | None


class Rates(NamedTuple):
    """The result of one run. The CPU times are in microseconds."""

    per_s: float
    segments_per_op: float
    nodes_us_per_op: float
    client_us_per_op: float
    done: int
    overloaded: int
    """The calls that raised `Overloaded`. They are not among those that are done."""


class _Load:
    """Keeps a fixed number of calls in flight, and counts those that succeed or are refused."""

    def __init__(self, call: str) -> None:
        self._call = call
        self.done = self.overloaded = 0
        self.on_return = asyncio.Event()
        self.is_over = False

    async def repeat(self, db: AsyncClient, keys: Sequence[bytes], seed: int) -> None:
        """Make one call after another, on random keys."""
        choose = random.Random(seed).choice
        while not self.is_over:
            key = choose(keys)
            try:
                await (db.put(key, _VALUE) if self._call == "put" else db.get(key))
            except Overloaded:
                self.overloaded += 1
                await asyncio.sleep(SHED_PAUSE_S)
                continue
            self.done += 1
            self.on_return.set()


async def _rates(load: _Load, pids: dict[str, int], seconds: float) -> Rates:
    await asyncio.sleep(min(_WARM_S, seconds))
    before, segments, done = usage.read(pids), usage.data_segments(), load.done
    began, client_s, overloaded = time.monotonic(), time.process_time(), load.overloaded
    await asyncio.sleep(seconds)
    load.on_return.clear()
    await load.on_return.wait()
    done = load.done - done
    return Rates(
        per_s=done / (time.monotonic() - began),
        segments_per_op=(usage.data_segments() - segments) / done,
        nodes_us_per_op=1e6 * sum(usage.read(pids).since(before).processes.values()) / done,
        client_us_per_op=1e6 * (time.process_time() - client_s) / done,
        done=done,
        overloaded=load.overloaded - overloaded,
    )


async def _drive(plan: Plan, targets: Sequence[Target]) -> dict[str, Rates]:
    nodes = len(targets[0].pids)
    keys = [b"key%d" % number for number in range(nodes * _KEYS_PER_NODE)]
    pids = {str(pid): pid for target in targets for pid in target.pids.values()}
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(target.where, timeout=60))
            for target in targets
        ]
        for db in clients:
            await db.put_many(dict.fromkeys(keys, _VALUE))
        results = {}
        for call in _CALLS:
            load = _Load(call)
            async with asyncio.TaskGroup() as tasks:
                for seed, db in enumerate(clients * nodes * plan.in_flight):
                    tasks.create_task(load.repeat(db, keys, seed))
                results[call] = await _rates(load, pids, plan.seconds)
                load.is_over = True
        return results


def run(plan: Plan, *, clusters: int, nodes: int) -> dict[str, Rates]:
    """Start some clusters of the same size, and return their combined rates by call."""
    wanted = Wanted(nodes=nodes, parent=plan.parent)
    with ExitStack() as stack:
        targets = [stack.enter_context(cluster.started(wanted)) for _ in range(clusters)]
        return uvloop.run(_drive(plan, targets))


def _rounds(
    plan: Plan, sizes: Sequence[int]
) -> Iterator[tuple[int, str, list[tuple[Rates, Rates]]]]:
    """Yield each size and call, with every round's rates of one cluster and of separate ones.

    Raises:
        BenchError: A size is not a multiple of three, or a node did not start.
    """
    if uneven := [size for size in sizes if size % SMALL]:
        raise BenchError(f"{uneven[0]} nodes cannot be divided into clusters of {SMALL}")
    for size in sizes:
        one: list[dict[str, Rates]] = []
        separate: list[dict[str, Rates]] = []
        for number in range(plan.rounds):
            for results, nodes in driver.in_turn([(one, size), (separate, SMALL)], number):
                results.append(run(plan, clusters=size // nodes, nodes=nodes))
        for call in _CALLS:
            yield size, call, [(a[call], b[call]) for a, b in zip(one, separate, strict=True)]


def _overloaded(pairs: Sequence[tuple[Rates, Rates]]) -> dict[str, str]:
    """Return each side's refused calls in all rounds, because a median would hide rare ones."""

    def share(runs: Sequence[Rates]) -> str:
        refused = sum(each.overloaded for each in runs)
        return report.out_of(refused, refused + sum(each.done for each in runs))

    one, separate = zip(*pairs, strict=True)
    return {"Overloaded": share(one), "separate Overloaded": share(separate)}


def measure(plan: Plan, sizes: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Yield the median throughput for each size and call, or raise BenchError."""
    for size, call, pairs in _rounds(plan, sizes):
        yield {
            "nodes": size,
            "call": call,
            "ops/s": round(median(a.per_s for a, _ in pairs)),
            "separate ops/s": round(median(b.per_s for _, b in pairs)),
            "ratio": round(median(a.per_s / b.per_s for a, b in pairs), 2),
            "segments/op": round(median(a.segments_per_op for a, _ in pairs), 2),
            "separate segments/op": round(median(b.segments_per_op for _, b in pairs), 2),
            "nodes us/op": round(median(a.nodes_us_per_op for a, _ in pairs)),
            "client us/op": round(median(a.client_us_per_op for a, _ in pairs)),
            **_overloaded(pairs),
        }


def measure_cpu(plan: Plan, sizes: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Yield the nodes' median CPU time for each size and call, or raise BenchError."""
    for size, call, pairs in _rounds(plan, sizes):
        yield {
            "nodes": size,
            "call": call,
            "nodes us/op": round(median(a.nodes_us_per_op for a, _ in pairs)),
            "separate nodes us/op": round(median(b.nodes_us_per_op for _, b in pairs)),
            "ratio": round(
                median(a.nodes_us_per_op / max(1, b.nodes_us_per_op) for a, b in pairs), 2
            ),
            "ops/s": round(median(a.per_s for a, _ in pairs)),
            "separate ops/s": round(median(b.per_s for _, b in pairs)),
            **_overloaded(pairs),
        }
