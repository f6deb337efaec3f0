"""A write that comes while a conflict is settled leaves what it has not seen."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.bugs import MUTANTS
from tests.sim.generate import generate
from tests.sim.planted import planted
from tests.sim.run import Running, run

BUG = MUTANTS["settling without the fence"]


@pytest.mark.slow
def test_somebody_writes_while_losers_are_logged_and_a_plan_without_the_knob_has_none() -> None:
    plan = generate(BUG.seed)
    running = Running(plan)
    running.go()
    assert running.rivals is not None
    assert running.rivals.begun
    others = {name: value for name, value in plan.knobs.items() if name != "world rivals"}
    assert Running(replace(plan, knobs=others)).rivals is None


@pytest.mark.slow
def test_who_prunes_what_it_has_not_told_of_is_found_by_that() -> None:
    plan = generate(BUG.seed)
    assert run(plan).violation is None
    with planted(BUG):
        violation = run(plan).violation
    assert violation is not None
    assert violation.invariant == BUG.breaks
