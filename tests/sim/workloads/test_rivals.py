"""A write that races with conflict resolution must not remove siblings that it has not seen."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.run import Running, run
from tests.sim.workloads.generate import generate

pytestmark = pytest.mark.slow

BUG = MUTANTS["settling without the fence"]


@pytest.mark.long
def test_writes_race_with_conflict_resolution_only_with_the_rivals_knob() -> None:
    plan = generate(BUG.seed)
    running = Running(plan)
    running.go()
    assert running.rivals is not None
    assert running.rivals.begun
    others = {name: value for name, value in plan.knobs.items() if name != "world rivals"}
    assert Running(replace(plan, knobs=others)).rivals is None


def test_racing_writes_detect_a_prune_without_the_fence() -> None:
    plan = generate(BUG.seed)
    assert run(plan).violation is None
    with planted(BUG):
        violation = run(plan).violation
    assert violation is not None
    assert violation.invariant == BUG.breaks
