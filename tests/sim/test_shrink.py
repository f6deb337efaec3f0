"""Shrinking makes a failing plan as short as possible while it breaks the same invariant."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.core.ring.topology import Keyspace
from tests.sim.run import Verdict, Violation
from tests.sim.shrink import Shrinking, shrink
from tests.sim.workloads.plan import ClientPlan, Fault, Operation, Plan

pytestmark = pytest.mark.slow

AN_HOUR_S = 3_600.0
ITEMS = 60


def a_plan(items: int = ITEMS) -> Plan:
    operations = [
        Operation(id=f"o{i}", at_us=1_000_000 * i, client=0, kind="put", keyspace="ks", key="k")
        for i in range(items)
    ]
    faults = [
        Fault(id=f"f{i}", at_us=1_000_000 * i + 500, kind="cut", args={"node": 1}, for_us=8_000_000)
        for i in range(items)
    ]
    return Plan(
        seed=1,
        nodes=7,
        keyspaces=(Keyspace(name="ks"), Keyspace(name="unused")),
        limits={"hint_bytes": 5.0, "silence_ms": 500.0},
        knobs={"a": 1.0, "b": 2.0},
        clients=(ClientPlan(lag_ms=5),),
        operations=tuple(operations),
        faults=tuple(faults),
        safety_us=100_000_000,
        liveness_us=10_000_000,
    )


class Store:
    """A fake runner that reports a violation if a plan contains all of the `needed` items."""

    def __init__(
        self, *needed: str, name: str = "1-kept", also: Callable[[Plan], bool] | None = None
    ) -> None:
        self.needed = needed
        self.name = name
        self.also = also
        self.runs = 0

    def __call__(self, plan: Plan) -> Verdict:
        self.runs += 1
        at_us = {operation.id: operation.at_us for operation in plan.operations}
        at_us |= {fault.id: fault.at_us for fault in plan.faults}
        verdict = Verdict(plan.seed, simulated_us=plan.safety_us)
        if all(name in at_us for name in self.needed) and (self.also is None or self.also(plan)):
            verdict.violation = Violation(self.name, "told")
            verdict.simulated_us = max((at_us[name] for name in self.needed), default=0) + 1
        return verdict


def shortest(store: Store, plan: Plan) -> Plan:
    return shrink(plan, within_s=AN_HOUR_S, runs=store)


def test_shrinking_removes_the_items_that_the_violation_does_not_need() -> None:
    found = shortest(Store("o7", "f30", "o50"), a_plan())
    assert found.items() == ["o7", "o50", "f30"]


def test_shrinking_keeps_the_settings_and_nodes_that_the_violation_needs() -> None:
    store = Store("o3", also=lambda plan: plan.limits.get("hint_bytes") == 5 and plan.nodes > 5)
    found = shortest(store, a_plan())
    assert (found.items(), found.limits, found.nodes) == (["o3"], {"hint_bytes": 5.0}, 6)


def test_shrinking_rejects_plans_that_break_a_different_invariant() -> None:
    def runs(plan: Plan) -> Verdict:
        verdict = Store("o5", "o6")(plan)
        if verdict.violation is None and len(plan.operations) < 10:
            verdict.violation = Violation("another", "told")
        return verdict

    found = shrink(a_plan(), within_s=AN_HOUR_S, runs=runs)
    assert {"o5", "o6"} <= {*found.items()}
    verdict = runs(found)
    assert verdict.violation is not None
    assert verdict.violation.invariant == "1-kept"


def test_shrinking_returns_a_passing_plan_unchanged() -> None:
    store = Store("nothing like this")
    assert shortest(store, a_plan()) == a_plan()
    assert store.runs == 1


def test_shrinking_returns_the_shortest_plan_so_far_on_timeout() -> None:
    seconds = iter(range(1_000_000))
    store = Store("o7", "f30")
    shrinking = Shrinking(a_plan(), within_s=12, runs=store, now=lambda: float(next(seconds)))
    found = shrinking.go()
    assert {"o7", "f30"} <= {*found.items()}
    assert len(found.items()) < 2 * ITEMS
    assert shrinking.tried <= 12
