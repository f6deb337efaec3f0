"""Compares the rates of the basic calls in two checkouts, for each way of calling them.

Each checkout runs its own nodes and clients (bench/rate_caller.py). Both clusters stay up, and each
round measures a case on both, back to back, in alternating order.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from bench import compare, rate_caller
from bench.driver import in_turn
from bench.target import BenchError


class Style(NamedTuple):
    """A way of making calls."""

    about: str
    caller: str
    """The name by which bench/rate_caller.py knows it."""
    processes: int = 1


FORMAT = 2
STYLES = {
    "1": Style("one caller", "single"),
    "8": Style("8 blocking processes", "blocking", 8),
    "128": Style(f"{rate_caller.IN_FLIGHT} in flight", "pipelined"),
    "batch": Style(f"batches of {rate_caller.BATCH}", "batch"),
}
CASES = (
    *(f"{call}-{style}" for call in ("put", "get", "incr", "touch") for style in STYLES),
    "range-1", "range-128", "scan-1",
)  # fmt: skip
_WARM_SHARE = 0.25

_Measure = Callable[[str, float], float]
"""Runs a case on one checkout for some seconds, and returns the keys per second."""


def _reply(process: subprocess.Popen[str]) -> float:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise BenchError("a caller failed; see its output above")
    return float(line)


@contextmanager
def _side(checkout: Path, parent: Path | None) -> Iterator[_Measure]:
    with compare.cluster_of(checkout, parent) as target, ExitStack() as stack:
        callers = []
        for number in range(max(style.processes for style in STYLES.values())):
            arguments = "-P", rate_caller.__file__, target.where, str(number)
            callers.append(stack.enter_context(compare.running(checkout, *arguments)))
            _reply(callers[-1])

        def measure(case: str, seconds: float) -> float:
            call, style = case.split("-")
            used = callers[: STYLES[style].processes]
            for caller in used:
                request = json.dumps([call, STYLES[style].caller, seconds])
                print(request, file=caller.stdin, flush=True)
            return sum(map(_reply, used))

        yield measure


def measure(
    checkouts: Sequence[Path],
    cases: Sequence[str],
    *,
    rounds: int,
    seconds: float,
    parent: Path | None,
    report: Callable[[str], None],
) -> list[compare.Row]:
    """Measure the cases on an old and a new checkout.

    Raises:
        BenchError: A node did not start, or a call failed.
    """
    taken: dict[str, list[tuple[float, float]]] = {case: [] for case in cases}
    with ExitStack() as stack:
        sides = [stack.enter_context(_side(checkout, parent)) for checkout in checkouts]
        for number in range(rounds):
            for case in cases:
                rates = {}
                for place in in_turn(range(2), number):
                    sides[place](case, _WARM_SHARE * seconds)
                    rates[place] = sides[place](case, seconds)
                taken[case].append((rates[0], rates[1]))
                report(f"round {number + 1}  {case}  {rates[0]:,.0f}  {rates[1]:,.0f}")
    return [compare.summarized(case, pairs) for case, pairs in taken.items()]


def document(
    *,
    machine: Mapping[str, Any],
    settings: Mapping[str, Any],
    baseline: str,
    rows: Sequence[compare.Row],
) -> dict[str, Any]:
    """Return the JSON document with all results. `baseline` is the old checkout's commit."""
    head = {"format": FORMAT, "kind": "rates", "machine": machine, "settings": settings}
    return {**head, "baseline": baseline, "rows": [row._asdict() for row in rows]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    lines = [["call", "callers", "baseline keys/s", "keys/s", "ratio", "quartiles"]]
    for name, old, new, ratio, (low, high) in (compare.Row(**row) for row in kept["rows"]):
        call, style = name.split("-")
        cells = f"{old:,.0f}", f"{new:,.0f}", f"{ratio:.2f}", f"{low:.2f}-{high:.2f}"
        lines.append([call, STYLES[style].about, *cells])
    return lines
