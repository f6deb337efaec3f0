"""Measures the latency and the Python calls of each kind of unpipelined operation.

Each round runs every operation with both clients, so that a temporary slowdown of the machine
affects all of them. The calls are counted afterwards on another cluster (see bench/calls.py),
because counting slows the nodes down.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from bench import calls, cluster
from bench.driver import in_turn
from bench.operations import CLIENTS, OPERATIONS
from bench.target import Wanted
from kvnode.bench.store import TIMEOUT_S

FORMAT = 2
_HEAD = ("client", "operation", "p50 ms", "p50 / put", "Python calls", "in the client")


def measure(*, keys: int, rounds: int, parent: Path | None) -> list[dict[str, Any]]:
    """Return a row for each client and operation, with each round's p50 and the call counts.

    Raises:
        BenchError: A node did not start.
        KVError: An operation failed.
    """
    names = [f"key{number}" for number in range(keys)]
    p50_ms: dict[tuple[str, str], list[float]] = {
        (client, name): [] for client in CLIENTS for name in OPERATIONS
    }
    with ExitStack() as stack:
        where = stack.enter_context(cluster.started(Wanted(parent=parent))).where
        runs = {
            client: stack.enter_context(connect(where, names, {"timeout": TIMEOUT_S}))
            for client, connect in CLIENTS.items()
        }
        for number in range(1 + rounds):  # The first round is the warm-up.
            for client, run in runs.items():
                for name in in_turn(OPERATIONS, number):
                    p50_ms[client, name].append(1e3 * statistics.median(run(name)))
    counts = {
        client: calls.measure(OPERATIONS, rounds=calls.ROUNDS, client=client) for client in CLIENTS
    }
    return [
        {
            "client": client,
            "operation": name,
            "p50_ms": each[1:],
            "calls": calls.by_process(counts[client][name]),
        }
        for (client, name), each in p50_ms.items()
    ]


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "single", "machine": machine, "settings": settings}
    return {**head, "rows": [*rows]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    puts = {row["client"]: row["p50_ms"] for row in kept["rows"] if row["operation"] == "put"}
    lines = [list(_HEAD)]
    for row in kept["rows"]:
        ratios = [own / put for own, put in zip(row["p50_ms"], puts[row["client"]], strict=True)]
        cells = [row["client"], row["operation"], f"{statistics.median(row['p50_ms']):.2f}"]
        cells += [f"{statistics.median(ratios):.2f}x", f"{sum(row['calls'].values()):,.0f}"]
        lines.append([*cells, f"{row['calls']['client']:,.0f}"])
    return lines
