"""Made-up benchmark results, for the tests of their statistics."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from bench import __main__ as command
from bench import page
from bench.failover import Loss, Plan
from kvnode.bench.results import Window
from tests.unit.bench.builders import some_figures

PLAN = Plan(rate=100.0, seconds=30.0, kill_after_s=0.01, in_flight=64, keys=50, seed=1)


def a_loss() -> Loss:
    figures = some_figures(PLAN.job(), faults={"Timeout": 3})
    windows = [Window(5, 0, 2_000_000), Window(), Window(0, 3, 1_234_000_000)]
    tally = replace(figures.tally, windows=windows)
    return Loss(
        system="x", round=0, plan=PLAN, figures=replace(figures, tally=tally), notes=("one",)
    )


MACHINE = {
    "when": "2026-11-23T00:00:00+00:00",
    "commit": "c0ffee",
    "processor": "a processor",
    "processors": 2,
    "system": "a system",
    "python": "3.11",
    "packages": {"grpcio": "1.85.1", "kazoo": None},
    "sync_p50_ms": 0.18,
    "load_average": 0.1,
}


def page_of(words: list[str], folder: Path, status: int = 0) -> str:
    """Run a benchmark command, and return the page for its result file."""
    kept = folder / "result.json"
    assert command.main([*words, "--json", str(kept)]) == status
    return page.render([(kept.name, command._read(kept))])[0]
