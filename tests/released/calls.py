"""Checks that no call which succeeds on the latest release fails with today's code.

The table of calls runs through each fault with the default settings: once with the client and the
nodes of the release, and once with today's. KVNODE_ROWS selects rows by a regular expression.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
import textwrap
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.released.recording import CHECK, COLUMNS, NO_FAULT, ROWS
from tests.support.call_table.rounds import selected
from tests.support.processes.releases import LATEST, ROOT, TODAY, Tree, unpack

REPEATS, COPIES = 2, 4
"""A call that races with a fault can succeed on the release by chance. Before a difference counts,
the release therefore suffers that fault `REPEATS` more times, each with `COPIES` of the call.
Today's code gets no second chance.
"""
_RECORD = "from tests.released.recording import record; record(*sys.argv[1:])"


class Trial(NamedTuple):
    """One run of a row through a fault. `steps` has the error of each step that ran, or None."""

    fault: str
    row: str
    was_hit: bool
    steps: Mapping[str, str | None]


class Failure(NamedTuple):
    """A step of a row that has failed with today's code."""

    fault: str
    row: str
    step: str
    error: str


class Comparison(NamedTuple):
    """The result of a comparison.

    Attributes:
        compared: The number of cells, each a row and a fault, whose call succeeds on the release.
        breaks: The failures of steps that have always succeeded on the release.
        races: The failures of steps that have succeeded there at first, but not in a repetition.
        missed: The compared cells in which the fault has never hit today's call.
    """

    compared: int
    breaks: list[Failure]
    races: list[Failure]
    missed: list[tuple[str, str]]


Plan = Mapping[str, Sequence[str]]
"""The names of the rows to run through each fault."""


def _run(tree: Tree, plan: Plan) -> list[Trial]:
    with tempfile.TemporaryDirectory(prefix="kvnode-calls-") as directory:
        plan_file, trials_file = Path(directory, "plan.json"), Path(directory, "trials.json")
        plan_file.write_text(json.dumps(plan))
        if subprocess.call(tree.python(_RECORD, plan_file, trials_file), cwd=ROOT):
            sys.exit(f"the table of calls could not run with the code in {tree.path}; see above")
        return [Trial(**each) for each in json.loads(trials_file.read_text())]


def _reliable_steps(trials: Iterable[Trial]) -> dict[tuple[str, str], set[str]]:
    """Return the steps of each cell that have succeeded whenever the fault has hit the call.

    No step counts if a result or the data was wrong.
    """
    cells = defaultdict(list)
    for trial in trials:
        if trial.was_hit:
            cells[trial.fault, trial.row].append(trial)
    return {
        cell: set.intersection(*({x for x in t.steps if t.steps[x] is None} for t in some))
        for cell, some in cells.items()
        if not any(t.steps[CHECK] for t in some)
    }


def compare(
    run_release: Callable[[Plan], list[Trial]],
    today: Sequence[Trial],
    faults: Iterable[str],
    rows: Sequence[str],
) -> Comparison:
    """Run the rows that a release has through the faults, and compare them with today's trials."""
    trials = run_release({NO_FAULT: rows})
    if working := [each.row for each in trials if not any(each.steps.values())]:
        trials += run_release(dict.fromkeys(faults, working))

    def still_broken(failures: Iterable[Failure]) -> list[Failure]:
        reliable = _reliable_steps(trials)
        return [x for x in failures if x.step in reliable.get((x.fault, x.row), ())]

    failures = {
        (each.fault, each.row, step): Failure(each.fault, each.row, step, error)
        for each in today
        for step, error in each.steps.items()
        # If the fault has missed a call, the error can be due to the traffic that a tap has held.
        if error and (each.was_hit or step == CHECK)
    }
    breaks = differences = still_broken(failures.values())
    for _ in range(REPEATS):
        plan = defaultdict(list)
        for fault, row in dict.fromkeys((each.fault, each.row) for each in breaks):
            plan[fault] += [row] * COPIES
        if plan:
            trials += run_release(plan)
            breaks = still_broken(breaks)

    compared = [cell for cell, steps in _reliable_steps(trials).items() if steps > {CHECK}]
    hit = {(each.fault, each.row) for each in today if each.was_hit}
    races = [each for each in differences if each not in breaks]
    return Comparison(len(compared), breaks, races, [x for x in compared if x not in hit])


def _describe(failures: Iterable[Failure]) -> list[str]:
    """Return lines that list the rows under their fault, step and error."""
    groups = defaultdict(list)
    for each in failures:
        groups[each.fault, each.step, re.sub(r"\d+", "", each.error)].append(each)
    indent = " " * 6
    names = textwrap.TextWrapper(100, indent, indent, break_on_hyphens=False)
    return [
        line
        for some in groups.values()
        for line in (
            f"  {some[0].fault}, {some[0].step} ({len(some)}): {some[0].error}",
            names.fill(", ".join(each.row for each in some)),
        )
    ]


def report(release: str, found: Comparison) -> str:
    """Return the text that shows a comparison."""
    broken = len({(each.fault, each.row) for each in found.breaks})
    lines = [f"{found.compared} calls succeed on {release}, and {broken} of them fail today."]
    lines += _describe(found.breaks)
    if found.races:
        lines += [f"These fail today, and sometimes on {release} too:", *_describe(found.races)]
    if found.missed:
        lines += ["The fault has missed these calls of today's code, so they are not compared:"]
        lines += [f"  {fault}: {row}" for fault, row in found.missed]
    return "\n".join(lines)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python3 dev.py released calls", description=__doc__)
    faults = [name for name in COLUMNS if name != NO_FAULT]
    parser.add_argument(
        "--faults", nargs="+", choices=faults, default=faults, metavar="FAULT",
        help="%(choices)s (default: all)",
    )  # fmt: skip
    return parser


def main(arguments: Sequence[str]) -> int:
    """Compare today's code with the latest release, and return the exit status."""
    parser, began = _parser(), time.monotonic()
    options = parser.parse_args(arguments)
    if not (rows := [row.name for row in selected(ROWS.values())]):
        parser.error("KVNODE_ROWS matches no row")
    with tempfile.TemporaryDirectory(prefix="kvnode-released-") as directory:
        tree = unpack(LATEST, Path(directory))
        today = _run(TODAY, dict.fromkeys([NO_FAULT, *options.faults], rows))
        found = compare(partial(_run, tree), today, options.faults, rows)
    print(f"\n{report(LATEST.name, found)}")
    print(f"\nThe comparison took {time.monotonic() - began:.0f} s.")
    return int(bool(found.breaks or found.missed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
