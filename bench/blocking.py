"""Measures processes that each make one blocking call at a time, as the workers of a web server do.

It compares this checkout with etcd and with other checkouts. Each has its own cluster and worker
processes (bench/blocking_callers.py). All stay up, and each round measures a case on all of them,
back to back, in alternating order.
"""

from __future__ import annotations

import itertools
import json
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from bench import blocking_callers, compare, usage
from bench.driver import in_turn
from bench.report import FORMAT
from bench.target import BenchError, Target, Wanted, starter
from kvnode.bench.machine import ROOT

CALLS = ("put", "get", "modify")
OURS, ETCD = "kvnode", "etcd"
_WARM_SHARE = 0.25


class Plan(NamedTuple):
    """The cases to measure, and for how long."""

    calls: Sequence[str]
    processes: Sequence[int]
    keys: int
    rounds: int
    seconds: float


_Measure = Callable[[str, int, float], dict[str, float]]
"""Runs a call with a number of processes for some seconds, and returns its rate and CPU time."""


@contextmanager
def _workers(checkout: Path, target: Target, plan: Plan) -> Iterator[_Measure]:
    arguments = target.name, target.where, str(max(plan.processes)), str(plan.keys)
    with compare.running(checkout, "-P", blocking_callers.__file__, *arguments) as workers:

        def reply() -> Any:
            assert workers.stdout is not None
            if not (line := workers.stdout.readline()):
                raise BenchError("a worker failed; see its output above")
            return json.loads(line)

        def measure(call: str, processes: int, seconds: float) -> dict[str, float]:
            before, began = usage.read(target.pids), time.monotonic()
            print(json.dumps([call, processes, seconds]), file=workers.stdin, flush=True)
            rate, client_s = reply()
            nodes_s = sum(usage.read(target.pids).since(before).processes.values())
            nodes_s /= rate * (time.monotonic() - began)
            return {"rate": rate, "client_us": 1e6 * client_s, "nodes_us": 1e6 * nodes_s}

        reply()
        yield measure


def measure(
    plan: Plan,
    *,
    baselines: Sequence[Path],
    with_etcd: bool,
    parent: Path | None,
    report: Callable[[str], None],
) -> list[dict[str, Any]]:
    """Return a row for each run. A baseline's rows have its commit as their store.

    Raises:
        BenchError: A node did not start, or a call failed.
    """
    runs = []
    with ExitStack() as stack:
        sides = {}
        checkouts = {OURS: ROOT} | {compare.commit_of(each): each for each in baselines}
        for name, checkout in checkouts.items():
            target = stack.enter_context(compare.cluster_of(checkout, parent))
            sides[name] = stack.enter_context(_workers(checkout, target, plan))
        if with_etcd:
            target = stack.enter_context(starter(ETCD)(Wanted(parent=parent)))
            sides[ETCD] = stack.enter_context(_workers(ROOT, target, plan))
        cases = itertools.product(range(plan.rounds), plan.calls, plan.processes)
        for number, call, processes in cases:
            for store, run in in_turn([*sides.items()], number):
                run(call, processes, _WARM_SHARE * plan.seconds)
                figures = run(call, processes, plan.seconds)
                runs.append({"call": call, "processes": processes, "store": store, **figures})
                report(f"round {number + 1}  {call}  {processes}  {store}  {figures['rate']:,.0f}")
    return runs


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], runs: Sequence[Mapping[str, Any]]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "blocking", "machine": machine, "settings": settings}
    return {**head, "runs": [*runs]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    rounds: dict[tuple[str, int, str], list[Mapping[str, Any]]] = {}
    for run in kept["runs"]:
        rounds.setdefault((run["call"], run["processes"], run["store"]), []).append(run)
    head = ["call", "processes", "store", "calls/s", "client us", "nodes us"]
    lines = [[*head, f"{OURS} / store", "quartiles"]]
    for (call, processes, store), runs in rounds.items():
        ours = rounds[call, processes, OURS]
        pairs = [(run["rate"], our["rate"]) for run, our in zip(runs, ours, strict=True)]
        _, rate, _, ratio, (low, high) = compare.summarized(store, pairs)
        times = (statistics.median(run[name] for run in runs) for name in ("client_us", "nodes_us"))
        ratios = ("", "") if store == OURS else (f"{ratio:.2f}", f"{low:.2f}-{high:.2f}")
        lines.append([call, str(processes), store, *(f"{x:,.0f}" for x in (rate, *times)), *ratios])
    return lines
