"""Compares redis-benchmark on kvnode with kvclient at the same concurrency, and with Redis.

redis-benchmark connects to one kvnode node, or to a Redis primary that has two replicas and
`appendfsync always`. kvclient gets as many concurrent callers as redis-benchmark has commands in
flight. All three pick keys at random, and take turns in every round.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

import kvclient
from bench import cluster
from bench.driver import in_turn
from bench.own import number, output
from bench.peers.processes import is_listening, processes, program
from bench.target import Wanted
from kvnode.bench.store import TIMEOUT_S

FORMAT = 2
COMMANDS = ("SET", "GET", "INCR")
SHAPES = ((1, 1), (50, 1), (50, 16))
"""The numbers of connections, and of pipelined commands on each."""

_KEYS = 10_000
_VALUE = b"v" * 100
_TOOL_TIMEOUT_S = 300.0
_SIDES = ("kvclient", "resp", "redis")
_HEAD = (
    "command", "connections", "pipeline", "kvclient ops/s", "redis-benchmark ops/s", "ratio",
    "Redis ops/s",
)  # fmt: skip


class Load(NamedTuple):
    """One row of the comparison."""

    command: str
    connections: int
    pipeline: int


@contextmanager
def _replicated_redis(parent: Path | None) -> Iterator[str]:
    """Run a primary and two replicas, and return the primary's address."""
    server, cli = program("redis-server", "redis-server"), program("redis-cli", "redis-tools")
    with processes("redis", parent) as running:
        ports = [str(port) for port in running.ports(3)]
        for place, port in enumerate(ports):
            (running.folder / port).mkdir()
            command = [server, "--port", port, "--bind", "127.0.0.1", "--dir", port, "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always"]
            command += ["--repl-diskless-sync-delay", "0"]
            command += ["--replicaof", "127.0.0.1", ports[0]] if place else []
            running.start(f"redis{place + 1}", command)
        running.wait("Redis to listen", lambda: is_listening("127.0.0.1", int(ports[0])))
        info = [cli, "-p", ports[0], "INFO", "replication"]
        running.wait("the replicas", lambda: output(info, TIMEOUT_S).count("state=online") == 2)
        yield f"127.0.0.1:{ports[0]}"


def tool_values() -> dict[bytes, bytes]:
    """Return a value for every key that the tool's GET can read."""
    return {b"key:%012d" % key: _VALUE for key in range(_KEYS)}


def tool_rate(address: str, load: Load, operations: int) -> float:
    """Run redis-benchmark, and return its operations per second. An error reply fails the run.

    The load's command is the name of one of the tool's tests, or a command with its arguments.
    """
    host, _, port = address.rpartition(":")
    in_flight = load.connections * load.pipeline
    options = {
        "-h": host, "-p": port, "-c": load.connections, "-P": load.pipeline,
        "-n": max(1, operations // in_flight) * in_flight, "-d": len(_VALUE), "-r": _KEYS,
    }  # fmt: skip
    words = [str(word) for pair in options.items() for word in pair]
    words += load.command.split() if " " in load.command else ["-t", load.command]
    printed = output([program("redis-benchmark", "redis-tools"), "--csv", *words], _TOOL_TIMEOUT_S)
    return number(rf'"{load.command}","([\d.]+)"', printed)


async def _client_rate(db: kvclient.AsyncClient, load: Load, seconds: float) -> float:
    """Return kvclient's operations per second, on the keys that redis-benchmark uses."""
    operations: dict[str, Callable[[int], Any]] = {
        "SET": lambda key: db.put(b"key:%012d" % key, _VALUE),
        "GET": lambda key: db.get(b"key:%012d" % key),
        "INCR": lambda key: db.incr(b"counter:%012d" % key),
    }
    operation, began = operations[load.command], time.perf_counter()

    async def call() -> int:
        done = 0
        while time.perf_counter() - began < seconds:
            await operation(int(random.random() * _KEYS))
            done += 1
        return done

    counts = await asyncio.gather(*(call() for _ in range(load.connections * load.pipeline)))
    return sum(counts) / (time.perf_counter() - began)


async def _measure(
    where: str, redis: str, *, seconds: float, rounds: int, report: Callable[[str], None]
) -> list[dict[str, Any]]:
    addresses = {"resp": where.partition(",")[0], "redis": redis}
    loads = [Load(command, *shape) for command in COMMANDS for shape in SHAPES]
    rates: dict[Load, dict[str, list[float]]] = {
        load: {side: [] for side in _SIDES} for load in loads
    }
    async with kvclient.AsyncClient(where, timeout=_TOOL_TIMEOUT_S) as db:
        await db.put_many(tool_values())
        await asyncio.to_thread(tool_rate, redis, Load("SET", 50, 16), 5 * _KEYS)
        # The first round is the warm-up. Its rates size the runs of the tool, which needs a count.
        for round_number in range(1 + rounds):
            for load, of_side in rates.items():
                for side in in_turn(_SIDES, round_number):
                    if side == "kvclient":
                        rate = await _client_rate(db, load, seconds)
                    else:
                        count = int(seconds * (of_side[side] or of_side["kvclient"])[-1])
                        rate = await asyncio.to_thread(tool_rate, addresses[side], load, count)
                    of_side[side].append(rate)
                figures = "  ".join(f"{side} {each[-1]:,.0f}" for side, each in of_side.items())
                report(f"round {round_number}  {' '.join(map(str, load))}  {figures}")
    return [
        {**load._asdict(), **{side: each[1:] for side, each in of_side.items()}}
        for load, of_side in rates.items()
    ]


def measure(
    *, seconds: float, rounds: int, parent: Path | None, report: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Return a row for each load, with each side's operations per second in every round.

    Raises:
        BenchError: A program is missing or did not start, or a command failed.
        KVError: An operation of kvclient failed.
    """
    with cluster.started(Wanted(parent=parent)) as target, _replicated_redis(parent) as redis:
        return uvloop.run(
            _measure(target.where, redis, seconds=seconds, rounds=rounds, report=report)
        )


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "resp", "machine": machine, "settings": settings}
    return {**head, "rows": [*rows]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    lines = [list(_HEAD)]
    for row in kept["rows"]:
        client, resp, redis = (f"{statistics.median(row[side]):,.0f}" for side in _SIDES)
        ratios = [tool / own for tool, own in zip(row["resp"], row["kvclient"], strict=True)]
        load = [str(row[field]) for field in Load._fields]
        lines.append([*load, client, resp, f"{statistics.median(ratios):.2f}x", redis])
    return lines
