"""Measures what the data types cost, through the Redis protocol on three real nodes.

Each comparison runs its two sides in alternating rounds, and reports the CPU time of all nodes per
command, which other load on the machine affects less than it affects latency.
"""

from __future__ import annotations

import itertools
import random
import socket
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import hiredis

from bench import calls, cluster, counted, usage
from bench.driver import in_turn
from bench.target import BenchError, Target, Wanted

FORMAT = 2
DEFAULT_PARTS = ("sizes", "writes", "tombstones", "hyperloglog")
PARTS = (*DEFAULT_PARTS, "ranks")
"""The last part fills a stream entry by entry, which takes too long for a million members."""

Command: TypeAlias = Any
"""A tuple of strings and numbers."""
Row: TypeAlias = dict[str, Any]

_SMALL_MEMBERS = 1_000
_FEW_MEMBERS = 100
_LOADED_AT_ONCE = 1_024
_DEPTHS = (1, 32)
"""The numbers of commands in a pipeline."""
_VALUE = b"v" * 100
_WINDOW_MEMBERS = 10
_TIMEOUT_S = 300.0
_DRAIN_S = 0.03
"""The pause after a round, in which the third replica finishes the last write."""
_WRITER_PAUSE_S = 0.01
_HEAD = ("command", "compared with", "CPU us", "its CPU us", "ratio", "calls", "its calls")


class Plan(NamedTuple):
    """The options of the benchmark."""

    parts: Sequence[str]
    members: int
    commands: int
    """The number of commands of each kind in a round."""
    rounds: int
    parent: Path | None
    report: Callable[[str], None]


class Connection:
    """A blocking Redis connection, on which any error reply ends the benchmark."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=_TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = hiredis.Reader(notEnoughData=...)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def send(self, commands: Iterable[Command], depth: int = 1) -> Any:
        """Send commands in pipelines of `depth`, and return the last reply."""
        reply, rest = None, iter(commands)
        while some := [hiredis.pack_command(each) for each in itertools.islice(rest, depth)]:
            self._socket.sendall(b"".join(some))
            for _ in some:
                reply = self._receive()
        return reply

    def _receive(self) -> Any:
        while (reply := self._reader.gets()) is ...:
            if not (data := self._socket.recv(1 << 16)):
                raise BenchError("a node closed the connection")
            self._reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            raise BenchError(f"a command failed: {reply}")
        return reply


def _connect(target: Target, place: int = 0) -> closing[Connection]:
    return closing(Connection(target.where.split(",")[place]))


def _load(target: Target, count: int, command: Callable[[range], Command]) -> None:
    """Send the commands for `count` numbered members, through all nodes at once."""
    starts, nodes = range(0, count, _LOADED_AT_ONCE), len(target.pids)

    def load(place: int) -> None:
        with _connect(target, place) as redis:
            groups = (range(at, min(at + _LOADED_AT_ONCE, count)) for at in starts[place::nodes])
            redis.send(map(command, groups))

    with ThreadPoolExecutor(nodes) as threads:
        list(threads.map(load, range(nodes)))


def _fill(target: Target, key: str, count: int, score: Callable[[int], float]) -> None:
    def command(numbers: range) -> Command:
        return ("ZADD", key, *(word for n in numbers for word in (score(n), f"member:{n}")))

    _load(target, count, command)


def _cpu_us(
    target: Target, plan: Plan, sides: Mapping[str, Callable[[], Sequence[Command]]], depth: int = 1
) -> dict[str, list[float]]:
    """Return the nodes' CPU time per command for each side and round, after a warm-up round."""
    taken: dict[str, list[float]] = {name: [] for name in sides}
    with _connect(target) as redis:
        for number in range(1 + plan.rounds):
            for name in in_turn(list(sides), number):
                commands, before = sides[name](), usage.read(target.pids)
                redis.send(commands, depth)
                time.sleep(_DRAIN_S)
                used = sum(usage.read(target.pids).since(before).processes.values())
                taken[name].append(1e6 * used / len(commands))
    return {name: each[1:] for name, each in taken.items()}


def _row(name: str, base: str, cpu_us: list[float], base_cpu_us: list[float]) -> Row:
    return {"command": name, "base": base, "cpu_us": cpu_us, "base_cpu_us": base_cpu_us}


def _sizes(target: Target, plan: Plan) -> Iterator[Row]:
    """Compare commands on a large sorted set with the same ones on a small one."""
    rng, sizes = random.Random(1), {"large": plan.members, "small": _SMALL_MEMBERS}
    for key, size in sizes.items():
        began, before = time.monotonic(), usage.read(target.pids)
        _fill(target, key, size, lambda number: number * 7_919 % 1_000_003)
        cpu_s = sum(usage.read(target.pids).since(before).processes.values())
        took = f"{time.monotonic() - began:.0f} s, with {cpu_s:.0f} s of the nodes' CPU time"
        plan.report(f"loaded {size:,} members in {took}")
    shapes: dict[str, Callable[[str, str], Command]] = {
        "ZSCORE": lambda key, member: ("ZSCORE", key, member),
        "top ten": lambda key, _: ("ZREVRANGE", key, 0, 9, "WITHSCORES"),
        "ZADD": lambda key, member: ("ZADD", key, rng.randrange(1_000_003), member),
    }
    for name, shape in shapes.items():

        def side(key: str, shape: Callable[[str, str], Command] = shape) -> list[Command]:
            return [shape(key, f"member:{rng.randrange(sizes[key])}") for _ in range(plan.commands)]

        cpu = _cpu_us(
            target, plan, {"large": lambda: side("large"), "small": lambda: side("small")}
        )
        base = f"{_SMALL_MEMBERS:,} members"
        yield _row(f"{name}, {plan.members:,} members", base, cpu["large"], cpu["small"])


ADDS: dict[str, Callable[[str, Sequence[int]], Command]] = {
    "hash": lambda key, some: ("HSET", key, *(word for n in some for word in (n, n))),
    "set": lambda key, some: ("SADD", key, *some),
    "zset": lambda key, some: ("ZADD", key, *(word for n in some for word in (n, n))),
    "list": lambda key, some: ("RPUSH", key, *some),
    "stream": lambda key, some: ("XADD", key, f"{some[0]}-1", "field", "value"),
}
_REMOVALS: dict[str, Callable[[str, int], Command]] = {
    "hash": lambda key, n: ("HDEL", key, n),
    "set": lambda key, n: ("SREM", key, n),
    "zset": lambda key, n: ("ZREM", key, n),
    "list": lambda key, _: ("RPOP", key),
    "stream": lambda key, n: ("XDEL", key, f"{n}-1"),
}
_RANK_READS = {
    "hash": ["HLEN {key}"],
    "set": ["SCARD {key}"],
    "zset": [
        "ZCARD {key}", "ZCOUNT {key} 0 {middle}", "ZRANK {key} {middle}",
        "ZREVRANK {key} {middle}", "ZRANGE {key} {middle} {last}",
    ],
    "list": ["LLEN {key}", "LINDEX {key} {middle}", "LRANGE {key} {middle} {last}"],
    "stream": ["XLEN {key}"],
}  # fmt: skip


@contextmanager
def _writer(target: Target, kind: str, keys: Iterable[str], first: int) -> Iterator[None]:
    """Keep adding a member to each key and removing it again, through another node."""
    is_done = threading.Event()

    def write() -> None:
        # Only a stream needs new members, whose tombstones make the small key slower.
        numbers = itertools.count(first, int(kind == "stream"))
        with _connect(target, 1) as redis:
            for key, n in zip(itertools.cycle(keys), numbers):
                for command in (ADDS[kind](key, [n]), _REMOVALS[kind](key, n)):
                    if is_done.wait(_WRITER_PAUSE_S):
                        return
                    redis.send([command])

    with ThreadPoolExecutor(1) as threads:
        writing = threads.submit(write)
        try:
            yield
        finally:
            is_done.set()
        writing.result()


def _ranks(target: Target, plan: Plan) -> Iterator[Row]:
    """Compare sizes, ranks and middle pages of large keys and small ones, beside a writer."""

    def side(line: str, key: str, size: int) -> Callable[[], list[Command]]:
        command = line.format(key=key, middle=size // 2, last=size // 2 + 9)
        return lambda: [tuple(command.split())] * plan.commands

    for kind, lines in _RANK_READS.items():
        sizes = {f"large:{kind}": plan.members, f"small:{kind}": _FEW_MEMBERS}
        step = 1 if kind == "stream" else _LOADED_AT_ONCE
        with _connect(target) as redis:
            for key, size in sizes.items():
                redis.send(ADDS[kind](key, range(size)[n : n + step]) for n in range(0, size, step))
        with _writer(target, kind, sizes, max(sizes.values())):
            for line in lines:
                sides = {key: side(line, key, size) for key, size in sizes.items()}
                large, small = _cpu_us(target, plan, sides).values()
                name = f"{line.split()[0]}, {plan.members:,} members"
                yield _row(name, f"{_FEW_MEMBERS} members", large, small)


def _write_sides(count: int) -> dict[str, Callable[[], Sequence[Command]]]:
    """Return SET, HSET and SADD of new keys, fields and members. The typed keys soon exist."""
    numbers = itertools.count()

    def side(shape: Callable[[str], Command]) -> Callable[[], Sequence[Command]]:
        return lambda: [shape(f"name:{next(numbers)}") for _ in range(count)]

    return {
        "SET": side(lambda name: ("SET", name, _VALUE)),
        "HSET": side(lambda name: ("HSET", f"hash:{int(name[5:]) % 8}", name, _VALUE)),
        "SADD": side(lambda name: ("SADD", f"set:{int(name[5:]) % 8}", name)),
    }


def _count_write_calls(plan: Plan) -> dict[tuple[str, int], float]:
    """Return the Python calls of all nodes per command, by command and pipeline depth."""
    found = {}
    with calls.counted_cluster() as target, _connect(target) as redis:
        calls.start_counting(target.pids)
        for depth in _DEPTHS:
            count = max(8, depth)
            sides = _write_sides(count)
            taken: dict[str, list[calls.Calls]] = {name: [] for name in sides}
            for _ in range(2 + plan.rounds):
                for name, side in sides.items():
                    redis.send(side(), depth)
                    time.sleep(_DRAIN_S)
                    taken[name].append(_take_calls(target))
            for name, rounds in taken.items():
                found[name, depth] = sum(calls.typical(rounds[2:], count).values())
    return found


def _take_calls(target: Target) -> calls.Calls:
    return Counter(
        {
            (node, function): count
            for node, pid in target.pids.items()
            for function, count in counted.take_from(pid).items()
            if not function.startswith(counted.__name__)
        }
    )


def _writes(target: Target, plan: Plan) -> Iterator[Row]:
    """Compare HSET and SADD with SET."""
    counts = _count_write_calls(plan)
    for depth in _DEPTHS:
        cpu = _cpu_us(target, plan, _write_sides(plan.commands * min(depth, 8)), depth)
        for name in ("HSET", "SADD"):
            row = _row(f"{name}, pipeline of {depth}", "SET", cpu[name], cpu["SET"])
            yield row | {"calls": counts[name, depth], "base_calls": counts["SET", depth]}


def _tombstones(target: Target, plan: Plan) -> Iterator[Row]:
    """Compare a queue and a sliding window behind many removed members with new ones."""
    removed = max(_SMALL_MEMBERS, plan.members // 50)
    needed = (1 + plan.rounds) * plan.commands

    def pops(key: str) -> list[Command]:
        return [("ZPOPMIN", key)] * plan.commands

    def slides(key: str, now: Iterator[int]) -> list[Command]:
        return [
            command
            for at in itertools.islice(now, max(1, plan.commands // 3))
            for command in (
                ("ZREMRANGEBYSCORE", key, "-inf", at - _WINDOW_MEMBERS),
                ("ZCARD", key),
                ("ZADD", key, at, f"member:{at}"),
            )
        ]

    def prepare(key: str, alive: int) -> None:
        _fill(target, f"new {key}", alive, float)
        _fill(target, f"used {key}", removed + alive, lambda number: number - removed)
        with _connect(target) as redis:
            redis.send([("ZREMRANGEBYSCORE", f"used {key}", "-inf", -1)])

    behind = f"behind {removed:,} removals"
    prepare("queue", needed)
    sides = {"used": lambda: pops("used queue"), "new": lambda: pops("new queue")}
    cpu = _cpu_us(target, plan, sides)
    yield _row(f"ZPOPMIN {behind}", "a new key", cpu["used"], cpu["new"])
    prepare("window", _WINDOW_MEMBERS)
    used, new = (itertools.count(removed + _WINDOW_MEMBERS) for _ in range(2))
    sides = {"used": lambda: slides("used window", used), "new": lambda: slides("new window", new)}
    cpu = _cpu_us(target, plan, sides)
    yield _row(f"sliding window {behind}", "a new key", cpu["used"], cpu["new"])


def _estimate(target: Target, visitors: int) -> int:
    """Return a HyperLogLog's count of distinct visitors, whom all nodes have added."""
    _load(target, visitors, lambda some: ("PFADD", "visitors", *(f"visitor:{n}" for n in some)))
    with _connect(target) as redis:
        return int(redis.send([("PFCOUNT", "visitors")]))


def measure(plan: Plan) -> dict[str, Any]:
    """Return the rows of all comparisons, and the HyperLogLog's estimate.

    Raises:
        BenchError: A node did not start, or a command failed.
    """
    measured: dict[str, Any] = {"rows": []}
    with cluster.started(Wanted(parent=plan.parent)) as target:
        # Reaping the tombstones would disturb the other comparisons, so they come last.
        parts = {"writes": _writes, "sizes": _sizes, "ranks": _ranks, "tombstones": _tombstones}
        for name, part in parts.items():
            for row in part(target, plan) if name in plan.parts else ():
                measured["rows"].append(row)
                plan.report("  ".join(_cells(row)))
        if "hyperloglog" in plan.parts:
            measured |= {"visitors": plan.members, "estimate": _estimate(target, plan.members)}
    return measured


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], measured: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    return {"format": FORMAT, "kind": "types", "machine": machine, "settings": settings, **measured}


def tables(kept: Mapping[str, Any]) -> list[list[list[str]]]:
    """Return the tables for a result document, each starting with its header row."""
    made = [[list(_HEAD), *map(_cells, kept["rows"])]] if kept["rows"] else []
    if "estimate" in kept:
        visitors, estimate = kept["visitors"], kept["estimate"]
        cells = [f"{visitors:,}", f"{estimate:,}", f"{estimate / visitors - 1:+.2%}"]
        made.append([["visitors", "PFCOUNT", "error"], cells])
    return made


def _cells(row: Row) -> list[str]:
    cpu_us, base_us = (statistics.median(row[name]) for name in ("cpu_us", "base_cpu_us"))
    ratio = f"{cpu_us / base_us:.2f}x" if base_us else ""
    counts = [f"{row[name]:,.0f}" if name in row else "" for name in ("calls", "base_calls")]
    return [row["command"], row["base"], f"{cpu_us:,.0f}", f"{base_us:,.0f}", ratio, *counts]
