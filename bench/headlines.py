"""Picks the main comparisons from the result files, for the table in the README.

A comparison with etcd is left out unless one file has measured both stores.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, TypeAlias

from bench.target import BenchError
from kvnode.bench.histogram import Histogram
from kvproto.formatting import listed

Json: TypeAlias = Mapping[str, Any]
Rows: TypeAlias = Iterator[tuple[str, str, str]]
"""Each row has a title, the figure of kvnode and that of etcd."""

_README_HEAD = "| measurement | kvnode | etcd |\n|---|---:|---:|\n"
_PRECISE_MS = 10
"""Shorter latencies are shown with decimals."""
_NOT_MEASURED = "not measured"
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
    shown = _ms if figure in (_p50_ms, _worst_ms) else _count
    if ours and theirs:
        yield title, shown(median(ours)), shown(median(theirs))


def _latencies(run: Json) -> Histogram:
    (counts,) = run["tally"]["latency_ns"].values() if "tally" in run else [run["latency_ns"]]
    return Histogram.from_json(counts)


def _p50_ms(run: Json) -> float:
    return _latencies(run).quantile(0.5) / 1e6


def _rate(run: Json) -> float:
    return float(_latencies(run).total / run["elapsed_s"])


def _worst_ms(run: Json) -> float:
    return float(run["outage"]["worst_ms"])


def _workloads(document: Json) -> Rows:
    def runs(workload: str, in_flight: int) -> list[Json]:
        wanted = {"workload": workload, "in_flight": in_flight, "value_bytes": 100, "rate": None}
        return [run for run in document["runs"] if wanted.items() <= run["job"].items()]

    if document["settings"].get("generator") == "own":
        for in_flight in (16, 1024):
            title = f"puts per second, {in_flight:,} in flight, each store's own benchmark"
            yield from _with_etcd(title, runs("put", in_flight), _rate)
        return
    for name in ("put", "get"):
        yield from _with_etcd(f"median latency of a single {name}", runs(name, 1), _p50_ms)
    for name in ("put", "get"):
        yield from _with_etcd(f"{name}s per second, 128 in flight", runs(name, 128), _rate)


def _compare_and_set(document: Json) -> Rows:
    single, contended = (
        [run for run in document["runs"] if (run["method"], run["callers"]) == ("CAS", callers)]
        for callers in (1, 50)
    )
    yield from _with_etcd("median latency of a single compare-and-set", single, _p50_ms)
    title = "compare-and-sets per second, 50 callers on one key"
    yield from _with_etcd(title, contended, lambda run: run["updates_per_s"])


def _failover(document: Json) -> Rows:
    runs, when = document["runs"], "when a node is killed"
    yield from _with_etcd(f"failed operations {when}", runs, lambda run: run["outage"]["failed"])
    yield from _with_etcd(f"slowest operation {when}", runs, _worst_ms)


def _worst_p99(rows: Sequence[Json]) -> str:
    """Format the highest p99 of any get or put. A run in which all of them failed has none."""
    p99s = [row[f"{call} p99 ms"] for row in rows for call in ("get", "put")]
    worst = max(math.inf if each is None else each for each in p99s)
    return "all failed" if worst == math.inf else _ms(worst)


def _sick_node(document: Json) -> Rows:
    """Compare the stores in the sicknesses that both had, and add kvnode's worst case in all."""
    ours, theirs = ([row for row in document["rows"] if row["store"] == each] for each in _STORES)
    names = [row["sickness"] for row in theirs]
    if alike := [row for row in ours if row["sickness"] in names]:
        when = f"with one sick node ({listed([name.replace('_', ' ') for name in names])})"
        failed = [_count(sum(row["failed"] for row in rows)) for rows in (alike, theirs)]
        yield f"failed operations {when}", failed[0], failed[1]
        yield "worst p99 latency in those runs", _worst_p99(alike), _worst_p99(theirs)
    if len(ours) > len(alike):
        title = f"failed operations and worst p99 latency over {len(ours)} kinds of sick node"
        total = _count(sum(row["failed"] for row in ours))
        yield title, f"{total} and {_worst_p99(ours)}", _NOT_MEASURED


def _scale_out(document: Json) -> Rows:
    nodes = max(row["nodes"] for row in document["rows"])
    ratios = {row["call"]: row["ratio"] for row in document["rows"] if row["nodes"] == nodes}
    title = f"puts and gets per second of {nodes} nodes, against as many in clusters of three"
    yield title, f"{ratios['put']:.2f}x and {ratios['get']:.2f}x", _NOT_MEASURED


_PICKERS = {
    "run": _workloads,
    "cas": _compare_and_set,
    "failover": _failover,
    "sick": _sick_node,
    "scale-out": _scale_out,
}
