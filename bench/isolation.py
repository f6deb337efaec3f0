"""Measures what isolation costs Redis commands, with 50 connections of redis-benchmark.

Every round measures this checkout with and without `isolate_commands`, and optionally another
installation as a baseline.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from bench.driver import in_turn
from bench.own import output
from bench.peers.processes import program
from bench.resp import Load, tool_rate, tool_values
from kvclient import Client
from kvclient.testing.ports import Ports

FORMAT = 2
_QUEUE = "LPUSH with BRPOP"
COMMANDS = ("SET", "GET", "INCR", "LPUSH", "RPOP", "HSET", "ZADD", "HINCRBY hash field 1", _QUEUE)
_OWN = str(Path(sys.executable).with_name("kvnode"))
_TIMEOUT_S = 120.0
_CONNECTIONS = 50
_WARM_UP_OPERATIONS_PER_S = 500


@contextmanager
def _cluster(kvnode: str, parent: Path | None, *, isolates: bool = True) -> Iterator[str]:
    """Run three nodes with a `kvnode` command, and return the address of the second."""
    with tempfile.TemporaryDirectory(dir=parent) as folder, closing(Ports(3)) as ports:

        def run(words: str) -> None:
            output([kvnode, *words.split(), "--data", f"{folder}/cluster"], _TIMEOUT_S)

        try:
            run(f"up --detach --nodes 3 --base-port {ports.numbers[0]}")
            if not isolates:
                run("keyspace alter default --no-isolate-commands")
            address = f"127.0.0.1:{ports.numbers[1]}"
            with Client(address, timeout=_TIMEOUT_S) as db:
                db.put_many(tool_values())  # Otherwise a slower side's GETs would miss more often.
            yield address
        finally:
            run("down")


def _rate(address: str, command: str, operations: int) -> float:
    if command == _QUEUE:
        lines = "LPUSH queue item", "BRPOP queue 0"
        loads = [Load(line, _CONNECTIONS // 2, pipeline=1) for line in lines]
        with ThreadPoolExecutor() as pool:
            return min(pool.map(lambda load: tool_rate(address, load, operations), loads))
    if command == "RPOP":  # A pop from an empty list would be only a read.
        host, _, port = address.rpartition(":")
        cli = [program("redis-cli", "redis-tools"), "-e", "-h", host, "-p", port]
        while int(output([*cli, "LLEN", "mylist"], _TIMEOUT_S)) < operations + _CONNECTIONS:
            tool_rate(address, Load("LPUSH", _CONNECTIONS, pipeline=1), operations)
    return tool_rate(address, Load(command, _CONNECTIONS, pipeline=1), operations)


def measure(
    baseline: str | None,
    commands: Sequence[str],
    *,
    seconds: float,
    rounds: int,
    parent: Path | None,
) -> dict[str, Any]:
    """Return the baseline's version or None, and for each command each side's rate in every round.

    Raises:
        BenchError: A program is missing or did not start, or a command failed.
    """
    rows = []
    version = baseline and " ".join(output([baseline, "--version"], _TIMEOUT_S).split()[:2])
    with ExitStack() as stack:
        sides = {
            "isolated": stack.enter_context(_cluster(_OWN, parent)),
            "not isolated": stack.enter_context(_cluster(_OWN, parent, isolates=False)),
        }
        if baseline:
            sides["baseline"] = stack.enter_context(_cluster(baseline, parent))
        for command in commands:
            # The tool needs a count, so each run is sized by the rate of the side's previous run.
            rates = {
                side: [_rate(address, command, int(seconds * _WARM_UP_OPERATIONS_PER_S))]
                for side, address in sides.items()
            }
            for number in range(rounds):
                for side in in_turn([*sides], number):
                    rates[side].append(_rate(sides[side], command, int(seconds * rates[side][-1])))
            rows.append({"command": command, **{side: each[1:] for side, each in rates.items()}})
    return {"baseline": version, "rows": rows}


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], measured: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "isolation", "machine": machine, "settings": settings}
    return {**head, **measured}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    others = {"not isolated": "not isolated"}
    if kept["baseline"]:
        others["baseline"] = kept["baseline"]
    lines = [["command", "isolated ops/s"]]
    for title in others.values():
        lines[0] += [f"{title} ops/s", "ratio"]
    for row in kept["rows"]:
        lines.append([row["command"], f"{statistics.median(row['isolated']):,.0f}"])
        for side in others:
            ratios = [own / other for own, other in zip(row["isolated"], row[side], strict=True)]
            lines[-1] += [
                f"{statistics.median(row[side]):,.0f}",
                f"{statistics.median(ratios):.2f}x",
            ]
    return lines
