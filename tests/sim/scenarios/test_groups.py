"""Groups split, merge and are formed by `regroup` while faults occur, and no invariant breaks."""

from __future__ import annotations

import pytest

from kvnode.core.ring.types import Keyspace
from tests.sim.run import Running, run
from tests.sim.workloads.generate import GROUP_SEEDS, generate
from tests.sim.workloads.plan import ClientPlan, Fault, Operation, Plan
from tests.support.core.groups import groups
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("number", range(scaled(1, soak=100)))
def test_random_plan_with_groups_breaks_no_invariant(number):
    seed = GROUP_SEEDS + derive(run_seed(), "group plans") % (1 << 32) + number
    violation = run(generate(seed)).violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"


@pytest.mark.parametrize(
    ("what", "before", "after"),
    [
        ("add", [5], [3, 3]),
        pytest.param("add_three", [3, 3], [3, 3, 3], marks=pytest.mark.long),
        pytest.param("lose", [3, 3, 3], [3, 5], marks=pytest.mark.long),
        ("regroup", [7], [3, 4]),
    ],
)
def test_change_under_load_ends_with_the_expected_groups(what, before, after):
    args = {"what": what, "node": 1, "is_replaced": False}
    operations = tuple(
        Operation(
            id=f"o{at}", at_us=100_000 * (at + 1), client=0, kind=("put", "get")[at % 2],
            keyspace="default", key=f"k{at // 2 % 8}",
        )
        for at in range(30)
    )  # fmt: skip
    plan = Plan(
        seed=1,
        nodes=sum(before),
        keyspaces=(Keyspace(name="default", sloppy=False),),
        clients=(ClientPlan(),),
        operations=operations,
        faults=(Fault(id="g", at_us=700_000, kind="move", args=args),),
        safety_us=4_000_000,
        liveness_us=0,
        is_ungrouped=what == "regroup",
    )
    running = Running(plan)

    running.go()

    world = running.world
    sizes = [sorted(map(len, groups(each)["default"])) for each in (world.born, world.topology)]
    assert sizes == [before, after]
    assert {name.split()[1] for name in running.workloads.outcomes()} == {"ok"}
