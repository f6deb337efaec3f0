"""Runs the table of calls with the client and the nodes of the version that this process imports.

calls.py starts this module once for each version, so it may use only what the release has too.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kvclient
from tests.support.call_table.callers import Caller
from tests.support.call_table.faults import FAULTS, PAUSES, rows_for
from tests.support.call_table.plain_rows import PLAIN_ROWS
from tests.support.call_table.rounds import run_table
from tests.support.call_table.stock_rows import STOCK_ROWS
from tests.support.call_table.typed_rows import TYPED_ROWS
from tests.support.processes.forkserver import forking
from tests.support.processes.releases import Tree

NO_FAULT = "no_fault"
CHECK = "the check"
"""The step that fails if a caller has found a wrong result or wrong data."""
ROWS = {row.name: row for row in (*PLAIN_ROWS, *TYPED_ROWS, *STOCK_ROWS)}


def _no_fault(_cluster, callers):
    with ThreadPoolExecutor(16) as threads:
        [*threads.map(Caller.run, callers)]


COLUMNS = {NO_FAULT: _no_fault} | FAULTS | PAUSES


def _trials(fault, names):
    began, tree = time.monotonic(), Tree(Path(kvclient.__file__).parents[2])
    rows = rows_for(fault, (ROWS[name] for name in names if name in ROWS))
    if not rows:
        return []
    callers, _ = run_table(rows, COLUMNS[fault], bounds=kvclient.Bounds(), command=tree.kvnode())
    failed = sum(bool(each.errors or each.wrong) for each in callers)
    counts = f"{len(callers)} calls, {failed} failed, {time.monotonic() - began:.0f} s"
    print(f"{kvclient.__version__} {fault}: {counts}", flush=True)
    return [
        {
            "fault": fault,
            "row": each.row.name,
            "was_hit": each.was_hit,
            "steps": each.steps | {CHECK: "; ".join(each.wrong) or None},
        }
        for each in callers
    ]


def record(plan_file, trials_file):
    """Run a plan, which names the rows for each fault, and write every trial. Both are JSON."""
    plan = json.loads(Path(plan_file).read_text())
    with forking():
        trials = [each for fault, names in plan.items() for each in _trials(fault, names)]
    Path(trials_file).write_text(json.dumps(trials))
