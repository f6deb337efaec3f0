"""With the default settings and one fault at a time, no read is stale and no old value returns."""

from __future__ import annotations

import pytest

from tests.sim.run import run
from tests.sim.workloads.generate import SINGLE_FAULT_SEEDS, generate
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

KINDS = 25
"""This many consecutive seeds cover all kinds of workload. The first ones are the quickest."""


@pytest.mark.parametrize("number", long_except(range(KINDS * scaled(1, soak=20)), 0, 1, 2, 21))
def test_random_plan_with_single_faults_breaks_no_invariant(number):
    seed = SINGLE_FAULT_SEEDS + KINDS * (derive(run_seed(), "single faults") % (1 << 24)) + number
    plan = generate(seed)
    verdict = run(plan)
    violation = verdict.violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"
    assert verdict.faults.total() >= len(plan.faults)
