"""Measures the latency and the nodes' CPU time of the calls of a web request, in two checkouts.

Invariants:
- Each checkout runs its own nodes and client. They run a call back to back, in alternating order.
- Both checkouts make the same number of calls, so their nodes hold the same data, and their memory
  is comparable.
"""

from __future__ import annotations

import itertools
import json
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from bench import compare, operations, usage
from bench.driver import in_turn
from bench.target import BenchError
from kvnode.bench.machine import ROOT
from kvnode.bench.store import TIMEOUT_S

FORMAT = 2
CALLS = {
    "put": "put",
    "get": "get",
    "hash put": "put",
    "hash get": "get",
    "hash items": "get",
    "touch": "put",
    "sorted set put": "put",
    "sorted set incr": "put",
    "append": "put",
    "popleft": "put",
    "shop request": "put",
}
"""Each call, in the order of a round, and the call that its latency is divided by."""
_LOADS = ("load values", "load hashes", "load scores")
_LOADERS = 50
_CALLS_MIN = 10
_CALLS_PER_CALLER_MIN = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of the benchmark. Every number of callers runs on every number of keys."""

    calls: Sequence[str]
    callers: Sequence[int]
    keys: Sequence[int]
    seconds: float
    rounds: int
    parent: Path | None


class _Side(NamedTuple):
    pids: Mapping[str, int]
    run: operations.RunOn


@contextmanager
def _side(checkout: Path, parent: Path | None) -> Iterator[_Side]:
    options = json.dumps({"timeout": TIMEOUT_S})
    with (
        compare.cluster_of(checkout, parent) as target,
        compare.running(checkout, "-P", operations.__file__, target.where, options) as client,
    ):

        def run(name: str, keys: Sequence[str], callers: int) -> list[float]:
            assert client.stdin is not None
            assert client.stdout is not None
            print(json.dumps([name, keys, callers]), file=client.stdin, flush=True)
            if not (line := client.stdout.readline()):
                raise BenchError(f"{name} failed in {checkout}; see its output above")
            latencies: list[float] = json.loads(line)
            return latencies

        yield _Side(target.pids, run)


def _keys(distinct: int, count: int) -> list[str]:
    return [f"key{number % distinct}-of-{distinct}" for number in range(count)]


def _with_required(calls: Sequence[str]) -> list[str]:
    """Return the calls in the order of a round, with their reference calls and popleft's append."""
    required = {*calls, *(CALLS[call] for call in calls)}
    if "popleft" in calls:
        required.add("append")
    return [call for call in CALLS if call in required]


def measure(plan: Plan, baseline: Path | None, report: Callable[[str], None]) -> dict[str, Any]:
    """Return the baseline's commit or None, and each side's p50s, CPU times and memory by round.

    Raises:
        BenchError: A node did not start, or a call failed.
    """
    checkouts = {"own": ROOT} | ({"baseline": baseline} if baseline else {})
    commit = baseline and compare.commit_of(baseline)
    cases = [*itertools.product(plan.callers, plan.keys, _with_required(plan.calls))]
    rows: dict[tuple[int, int, str], dict[str, Any]] = {
        case: dict(zip(("callers", "keys", "call"), case, strict=True))
        | {"p50_ms": defaultdict(list), "cpu_us": defaultdict(list)}
        for case in cases
    }
    memory_mib: dict[str, list[float]] = defaultdict(list)
    rates = dict.fromkeys(cases, 0.0)
    with ExitStack() as stack:
        sides = {
            name: stack.enter_context(_side(checkout, plan.parent))
            for name, checkout in checkouts.items()
        }
        for side, keys, load in itertools.product(sides.values(), plan.keys, _LOADS):
            side.run(load, _keys(keys, keys), _LOADERS)
        for number in range(1 + plan.rounds):
            report(f"round {number}" if number else "warming up")
            for case in cases:
                callers, keys, call = case
                if call != "popleft":  # It removes the items of the appends before it.
                    count = int(plan.seconds * rates[case])
                    used = _keys(keys, max(count, _CALLS_MIN, _CALLS_PER_CALLER_MIN * callers))
                means = []
                for name in in_turn([*sides], number):
                    before = usage.read(sides[name].pids)
                    latencies = sides[name].run(call, used, callers)
                    cpu_s = sum(usage.read(sides[name].pids).since(before).processes.values())
                    means.append(statistics.mean(latencies))
                    if number:
                        rows[case]["p50_ms"][name].append(1e3 * statistics.median(latencies))
                        rows[case]["cpu_us"][name].append(1e6 * cpu_s / len(latencies))
                rates[case] = callers / statistics.mean(means)
            for name, side in sides.items() if number else ():
                memory_mib[name].append(sum(map(usage.resident_mib, side.pids.values())))
    return {"baseline": commit, "rows": [*rows.values()], "memory_mib": memory_mib}


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], measured: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "web-calls", "machine": machine, "settings": settings}
    return {**head, **measured}


def tables(kept: Mapping[str, Any]) -> list[list[list[str]]]:
    """Return the tables of the calls and of the memory, each starting with its header row."""
    rows = {(row["callers"], row["keys"], row["call"]): row for row in kept["rows"]}
    calls = [["call", "callers", "keys", "p50 ms", "cost", "CPU us"]]
    memory = [["memory", "MiB"]]
    if kept["baseline"]:
        calls[0] += ["baseline p50 ms", "baseline cost", "baseline CPU us"]
        calls[0] += ["p50 ratio", "p50 quartiles", "CPU ratio", "CPU quartiles"]
        memory[0] += ["baseline MiB", "ratio"]
    for (callers, keys, call), row in rows.items():
        cells = [call, f"{callers:,}", f"{keys:,}"]
        for side in ("own", "baseline") if kept["baseline"] else ("own",):
            cost = _compared(rows[callers, keys, CALLS[call]]["p50_ms"][side], row["p50_ms"][side])
            cells += [f"{cost.new:.2f}", f"{cost.ratio:.2f} {CALLS[call]}s"]
            cells.append(f"{statistics.median(row['cpu_us'][side]):,.0f}")
        for metric in ("p50_ms", "cpu_us") if kept["baseline"] else ():
            change = _compared(row[metric]["baseline"], row[metric]["own"])
            cells += [f"{change.ratio:.2f}x", "{:.2f}-{:.2f}".format(*change.quartiles)]
        calls.append(cells)
    for title, rounds in (("median of the rounds", slice(None)), ("at the end", slice(-1, None))):
        own = kept["memory_mib"]["own"][rounds]
        memory.append([title, f"{statistics.median(own):,.0f}"])
        if kept["baseline"]:
            change = _compared(kept["memory_mib"]["baseline"][rounds], own)
            memory[-1] += [f"{change.old:,.0f}", f"{change.ratio:.2f}x"]
    return [calls, memory]


def _compared(old: Sequence[float], new: Sequence[float]) -> compare.Row:
    return compare.summarized("", [*zip(old, new, strict=True)])
