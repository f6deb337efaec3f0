"""Picks the main comparisons from the result files, for the table in the README.

The table has at most eight rows, and keeps those in which kvnode is behind. A comparison with etcd
is left out unless one file has measured both stores.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, TypeAlias

from bench.target import BenchError
from kvnode.bench.histogram import Histogram

Json: TypeAlias = Mapping[str, Any]
Rows: TypeAlias = Iterator[tuple[str, str, str]]
"""Each row has a title, the figure of kvnode and that of etcd."""

_README_HEAD = "| measurement | kvnode | etcd |\n|---|---:|---:|\n"
_PRECISE_MS = 10
"""Shorter latencies are shown with decimals."""
_LARGE_BYTES = 100_000
"""The size in the row for large puts. kvnode is furthest behind etcd at this size."""
_SMALL_BYTES = 100
"""The size of the values in every row that names no other."""
_STORES = ("kvnode", "etcd")


def updated_readme(text: str, documents: Sequence[Json]) -> str:
    """Replace the rows of the README's comparison with etcd. Raise BenchError if it has none."""
    rows = "".join(
        f"| {' | '.join(row)} |\n"
        for document in documents
        if document["kind"] in _PICKERS
        for row in _PICKERS[document["kind"]](document)
    )
    text, found = re.subn(re.escape(_README_HEAD) + r"(\|.*\n)*", _README_HEAD + rows, text)
    if not found:
        raise BenchError("the README has no table that compares kvnode with etcd")
    return text


def _count(value: float) -> str:
    return f"{value:,.0f}"


def _ms(value: float) -> str:
    return f"{value:,.{2 if value < _PRECISE_MS else 0}f} ms"


def _with_etcd(title: str, runs: Sequence[Json], figure: Callable[[Json], float]) -> Rows:
    """Yield the medians of a figure, if both stores have runs."""
    ours, theirs = ([figure(run) for run in runs if run["system"] == store] for store in _STORES)
    shown = _ms if figure is _p50_ms else _count
    if ours and theirs:
        yield title, shown(median(ours)), shown(median(theirs))


def _latencies(run: Json) -> Histogram:
    (counts,) = run["tally"]["latency_ns"].values() if "tally" in run else [run["latency_ns"]]
    return Histogram.from_json(counts)


def _p50_ms(run: Json) -> float:
    return _latencies(run).quantile(0.5) / 1e6


def _rate(run: Json) -> float:
    return float(_latencies(run).total / run["elapsed_s"])


def _workloads(document: Json) -> Rows:
    def runs(workload: str, in_flight: int, size: int = _SMALL_BYTES) -> list[Json]:
        wanted = {"workload": workload, "in_flight": in_flight, "value_bytes": size, "rate": None}
        return [run for run in document["runs"] if wanted.items() <= run["job"].items()]

    sizes = {run["job"]["value_bytes"] for run in document["runs"]}
    largest = max(sizes)
    if document["settings"].get("generator") == "own":
        yield from _with_etcd("puts per second, 1,024 at a time", runs("put", 1024), _rate)
    elif largest > _SMALL_BYTES:
        size = _LARGE_BYTES if _LARGE_BYTES in sizes else largest
        title = f"puts of {size / 1000:g} kB per second, 16 at a time"
        yield from _with_etcd(title, runs("put", 16, size), _rate)
    else:
        for name in ("put", "get"):
            yield from _with_etcd(f"median latency of a {name}", runs(name, 1), _p50_ms)


def _compare_and_set(document: Json) -> Rows:
    runs = [run for run in document["runs"] if (run["method"], run["callers"]) == ("CAS", 1)]
    yield from _with_etcd("median latency of a compare-and-set", runs, _p50_ms)


def _failover(document: Json) -> Rows:
    title = "failed requests when a node (in etcd, the leader) is killed"
    yield from _with_etcd(title, document["runs"], lambda run: run["outage"]["failed"])


def _worst_p99(rows: Sequence[Json]) -> str:
    """Format the highest p99 of any get or put. A run in which all of them failed has none."""
    p99s = [row[f"{call} p99 ms"] for row in rows for call in ("get", "put")]
    worst = max(math.inf if each is None else each for each in p99s)
    return "all failed" if worst == math.inf else _ms(worst)


def _sick_node(document: Json) -> Rows:
    """Compare the stores in the sicknesses that both had, in which a process or its disk hangs."""
    ours, theirs = ([row for row in document["rows"] if row["store"] == each] for each in _STORES)
    names = [row["sickness"] for row in theirs]

    def cell(rows: Sequence[Json]) -> str:
        return f"{_count(sum(row['failed'] for row in rows))}; {_worst_p99(rows)}"

    if alike := [row for row in ours if row["sickness"] in names]:
        title = "failed requests when that node hangs; p99 latency of successful ones after 2 s"
        yield title, cell(alike), cell(theirs)


def _scale_out(document: Json) -> Rows:
    puts = (row for row in document["rows"] if row["call"] == "put")
    row = max(puts, key=lambda each: each["nodes"])
    title = f"put throughput of {row['nodes']} nodes, as a share of linear scaling"
    yield title, f"{row['ratio']:.0%}", "not measured"


_PICKERS = {
    "run": _workloads,
    "cas": _compare_and_set,
    "failover": _failover,
    "sick": _sick_node,
    "scale-out": _scale_out,
}
