"""Summarizes benchmark runs in one row per workload and store.

Invariants:
- Each figure in a row is the median over the rounds, never the mean.
- Failed operations are always reported with their row.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from bench.driver import CLIENT, Result
from bench.profiler import Line
from kvnode.bench import summary
from kvnode.bench.workload import Job

SHOWN = ("p50", "p99", "p99.9")
RETRY_WARNING_SHARE = 0.001
FORMAT = 2
"""The version of the JSON results."""


def medians(results: Iterable[Result]) -> list[dict[str, Any]]:
    """Return one row for each workload and store, in the order in which they were first run."""
    by_kind: dict[tuple[Job, str], list[Result]] = {}
    for one in results:
        job = dataclasses.replace(one.job, tag="")
        by_kind.setdefault((job, one.system), []).append(one)
    order = {job: place for place, (job, _) in enumerate(by_kind)}
    ordered = sorted(by_kind.items(), key=lambda item: order[item[0][0]])
    return [_row(system, job, runs) for (job, system), runs in ordered]


def _row(system: str, job: Job, runs: Sequence[Result]) -> dict[str, Any]:
    kinds = {row["operation"] for run in runs for row in summary.rows(run.figures)}
    return {
        "system": system,
        "workload": job.workload,
        "draw": job.draw,
        "in_flight": job.in_flight,
        "rate": job.rate,
        "value_bytes": job.value_bytes,
        "keys": job.keys,
        "rounds": len(runs),
        "ops_per_s": statistics.median(run.figures.rate for run in runs),
        "ops_per_s_runs": [run.figures.rate for run in runs],
        "latency_ms": _medians_by_name([_latency_ms(run) for run in runs]),
        "by_operation": {kind: _of_kind(kind, runs) for kind in sorted(kinds - {summary.ALL})},
        "cpu_us_per_op": _medians_by_name([_cpu_us(run) for run in runs]),
        "resident_mib": _medians_by_name([run.resident_mib for run in runs]),
        "others_cpus": statistics.median(run.others_s / run.figures.elapsed_s for run in runs),
        "client_per_op": _medians_by_name([_client_per_op(run) for run in runs]),
        "faults": dict(sum((run.figures.tally.faults for run in runs), Counter())),
    }


def _of_kind(kind: str, runs: Sequence[Result]) -> dict[str, float]:
    """Return the median latency figures for one kind of operation, in milliseconds."""
    told = [
        summary.latency_ms(histogram)
        for run in runs
        for name, histogram in run.figures.tally.latency.items()
        if name == kind
    ]
    return _medians_by_name(told)


def _medians_by_name(figures: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the median of each figure over several runs."""
    return {name: statistics.median(one[name] for one in figures) for name in figures[0]}


def _latency_ms(run: Result) -> dict[str, float]:
    return summary.latency_ms(run.figures.tally.all_latencies())


def _cpu_us(run: Result) -> dict[str, float]:
    return {process: run.cpu_us(process) for process in run.cpu_s}


def _client_per_op(run: Result) -> dict[str, float]:
    operations = max(1, run.figures.tally.operations)
    return {name: count / operations for name, count in run.figures.client.items()}


def table(rows: Sequence[dict[str, Any]], *, cpu: bool) -> str:
    """Format the rows as a text table. With `cpu`, include the CPU time per operation."""
    head = ["store", "workload", "in flight", "bytes", "ops/s", *(f"{name} ms" for name in SHOWN)]
    head += ["nodes us/op", "client us/op", "total us/op", "ops/frame", "other CPU"] if cpu else []
    text = aligned([head, *(_cells(row, cpu=cpu) for row in rows)])
    return "\n".join([text, *_warnings(rows)])


def out_of(count: float, total: float) -> str:
    """Format a count of failures with its total."""
    return f"{count:,.0f} of {total:,.0f}"


def count_in(cell: str) -> int:
    """Return the count of failures in a result of `out_of`."""
    return int(cell.split()[0].replace(",", ""))


def tabulated(rows: Sequence[Mapping[str, object]]) -> list[list[str]]:
    """Return rows with the same keys as a table, whose header row has the keys."""
    cells = (["-" if each is None else str(each) for each in row.values()] for row in rows)
    return [[*rows[0]], *cells]


def aligned(lines: Sequence[Sequence[str]]) -> str:
    """Format rows of cells as right-aligned columns."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(c.rjust(w) for c, w in zip(line, widths, strict=True)) for line in lines
    )


def _cells(row: dict[str, Any], *, cpu: bool) -> list[str]:
    latency = row["latency_ms"]
    cells = [row["system"], row["workload"], f"{row['in_flight']:,}", f"{row['value_bytes']:,}"]
    cells += [f"{row['ops_per_s']:,.0f}", *(f"{latency[name]:.2f}" for name in SHOWN)]
    if cpu:
        client = row["cpu_us_per_op"][CLIENT]
        both = sum(row["cpu_us_per_op"].values())
        frames = row["client_per_op"].get("frames_sent")
        cells += [f"{both - client:.1f}", f"{client:.1f}", f"{both:.1f}"]
        cells += [f"{1 / frames:.1f}" if frames else "-", f"{row['others_cpus']:.2f}"]
    return cells


def _warnings(rows: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yield a warning for each row in which operations failed or were retried."""
    for row in rows:
        where = f"{row['system']}, {row['workload']} at {row['in_flight']} in flight, "
        where += f"{row['value_bytes']} bytes"
        if row["faults"]:
            told = ", ".join(f"{count} {reason}" for reason, count in row["faults"].items())
            yield f"FAILED in {where}: {told}"
        again = _retry_share(row["client_per_op"])
        if again > RETRY_WARNING_SHARE:
            yield f"DISTURBED in {where}: {again:.1%} of operations were retried"


def _retry_share(client: Mapping[str, float]) -> float:
    """Return the number of retries per kvclient operation. A batch call counts once per key."""
    asked = client.get("operations", 0.0)
    return client["attempts"] / asked - 1 if asked else 0.0


def progress(result: Result) -> str:
    """Return a progress line for a finished run."""
    job, latency = result.job, _latency_ms(result)
    name = f"{result.system} {job.workload}-{job.in_flight}-{job.value_bytes}B"
    return (
        f"round {result.round + 1}  {name:<28} {result.figures.rate:>9,.0f} ops/s  "
        f"p50 {latency['p50']:.2f} ms  client {result.cpu_us(CLIENT):.1f} us/op"
    )


def top_table(lines: Sequence[Line], limit: int) -> str:
    """Format the most expensive functions of a profile as a text table."""
    rows = (f"{one.own:>6.1%}  {one.total:>6.1%}  {one.function}" for one in lines[:limit])
    return "\n".join(["   own   total  function", *rows])


def document(
    *,
    machine: dict[str, Any],
    settings: dict[str, Any],
    notes: Mapping[str, Sequence[str]],
    results: Sequence[Result],
) -> dict[str, Any]:
    """Return the JSON document for a benchmark. `notes` maps each store to its caveats."""
    return {
        "format": FORMAT,
        "kind": "run",
        "machine": machine,
        "settings": settings,
        "notes": {name: list(lines) for name, lines in notes.items()},
        "medians": medians(results),
        "runs": [result.to_json() for result in results],
    }
