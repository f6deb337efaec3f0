"""One sick node fails no operation that would succeed if that node were dead."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.run import run
from tests.sim.workloads.generate import SICKNESS_SEEDS, generate
from tests.sim.workloads.sickness_plans import LEAD_US, NOTICED_US
from tests.sim.world.sickness import SICKNESSES
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

IN_CI = (0, 1, 4, 5)
"""The numbers of four plans that are quick with the default seed."""


@pytest.mark.parametrize("number", long_except(range(len(SICKNESSES) * scaled(1, soak=10)), *IN_CI))
def test_random_plan_with_a_sick_node_breaks_no_invariant(number):
    seed = SICKNESS_SEEDS + derive(run_seed(), "sickness plans") % (1 << 32) + number
    plan = generate(seed)
    verdict = run(plan)
    violation = verdict.violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"
    assert verdict.faults[plan.sickness] == 1


def once_noticed(plan):
    """Move a plan's Redis commands to the nodes and the time at which all of them must succeed."""
    for item in plan.operations:
        if item.kind.startswith("redis"):
            node = plan.core[item.at % len(plan.core)]
            yield replace(item, at_us=item.at_us + LEAD_US + NOTICED_US, at=node)
        elif not item.commands:
            yield item


@pytest.mark.parametrize(
    "seed",
    long_except([70046000463, 70046000658, 70046002023, 70046004428, 70047000423], 70046000658),
)
def test_list_commands_avoid_a_home_with_a_lossy_link(seed):
    plan = generate(seed)
    assert (plan.sickness, plan.knobs.get("world redis")) == ("lossy link", 1)
    operations = tuple(once_noticed(plan))
    plan = replace(plan, operations=operations, liveness_us=max(x.at_us for x in operations))
    assert run(plan).violation is None


def test_long_run_meets_every_sickness():
    plans = [generate(SICKNESS_SEEDS + 8 * number) for number in range(len(SICKNESSES))]
    assert {plan.sickness for plan in plans} == SICKNESSES.keys()
