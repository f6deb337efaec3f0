"""Measures what isolation costs Redis commands, with 50 connections of redis-benchmark.

Three clusters take turns in every round: a baseline, which can be another installation, and this
checkout with and without `isolate_commands`.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.driver import in_turn
from bench.own import output
from bench.resp import Load, tool_rate
from kvclient.testing.ports import Ports

COMMANDS = ("SET", "GET", "INCR", "LPUSH", "RPOP", "HSET", "ZADD")
_OWN = str(Path(sys.executable).with_name("kvnode"))
_TIMEOUT_S = 120.0
_WARM_UP_OPERATIONS = 1_000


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
            yield f"127.0.0.1:{ports.numbers[1]}"
        finally:
            run("down")


def measure(
    baseline: str | None, *, seconds: float, rounds: int, parent: Path | None
) -> list[dict[str, str | float]]:
    """Return for each command the baseline's median rate, and the other sides' median ratios.

    Raises:
        BenchError: A program is missing or did not start, or a command failed.
    """
    rows: list[dict[str, str | float]] = []
    with ExitStack() as stack:
        sides = {
            "baseline": stack.enter_context(_cluster(baseline or _OWN, parent)),
            "isolated": stack.enter_context(_cluster(_OWN, parent)),
            "not isolated": stack.enter_context(_cluster(_OWN, parent, isolates=False)),
        }
        for command in COMMANDS:
            load = Load(command, connections=50, pipeline=1)
            warm = [tool_rate(address, load, _WARM_UP_OPERATIONS) for address in sides.values()]
            rates: dict[str, list[float]] = {side: [] for side in sides}
            for number in range(rounds):
                for side in in_turn([*sides], number):
                    rates[side].append(tool_rate(sides[side], load, int(seconds * warm[0])))
            base = rates.pop("baseline")
            rows.append({"command": command, "baseline ops/s": round(statistics.median(base))})
            for side, own in rates.items():
                ratios = [rate / other for rate, other in zip(own, base, strict=True)]
                rows[-1][side] = round(statistics.median(ratios), 2)
    return rows
