"""Runs seeded random plans to completion, and tests that each phase detects its failures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from itertools import count, filterfalse, islice

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.node import Node
from kvnode.core.requests.conditional.round import Round
from kvnode.core.ring.changes import AlterKeyspace, CreateKeyspace
from kvnode.core.ring.topology import Keyspace
from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.checks.excuses import Excuse
from tests.sim.checks.story import Broken
from tests.sim.run import Running, run
from tests.sim.workloads.generate import CONDITIONAL_SEEDS, generate
from tests.sim.workloads.plan import ClientPlan, Fault, Operation, Plan
from tests.sim.world.cluster import Cluster
from tests.sim.world.front import Front
from tests.sim.world.host import Host
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed

_PARTS = scaled(2, soak=20)
"""The number of tests that the random plans are divided into, so that they can run in parallel."""
_EACH = scaled(3, soak=100)
"""The number of plans per part."""
_MOVES = scaled(1, soak=25)
"""The plans per part that have membership changes. A quarter would have them by chance."""
_CONDITIONAL = scaled(1, soak=50)
"""The further plans per part that consist of conditional calls."""


def _first() -> int:
    return derive(run_seed(), "simulated plans") % (1 << 32)


def plans(part: int) -> Iterator[Plan]:
    """Yield the plans of one part, first those with membership changes, the conditional last."""
    drawn = map(generate, count(_first() + part * 10 * _EACH))
    yield from islice(filter(_has_moves, drawn), _MOVES)
    yield from islice(filterfalse(_has_moves, drawn), _EACH - _MOVES)
    first = CONDITIONAL_SEEDS + _first() + part * _CONDITIONAL
    yield from map(generate, range(first, first + _CONDITIONAL))


def _has_moves(plan: Plan) -> bool:
    moves = (fault.args["what"] for fault in plan.faults if fault.kind == "move")
    return any(what not in ("alter", "cancel") for what in moves)


def quiet_plan(**changes: object) -> Plan:
    """Return a plan with some puts and gets, and no faults."""
    kinds = ("put", "get", "edit")
    operations = tuple(
        Operation(
            id=f"o{number}",
            at_us=100_000 + 50_000 * number,
            client=number % 2,
            kind=kinds[number % len(kinds)],
            keyspace="default",
            key=f"k{number % 3}",
        )
        for number in range(30)
    )
    plan = Plan(
        seed=1,
        nodes=5,
        keyspaces=(Keyspace(name="default", sloppy=False),),
        clients=(ClientPlan(), ClientPlan()),
        operations=operations,
        faults=(),
        safety_us=2_000_000,
        liveness_us=0,
    )
    return replace(plan, **changes)  # type: ignore[arg-type]


@pytest.mark.slow
def test_the_same_plan_gives_the_same_trace() -> None:
    plan = generate(5)
    plan = plan.without(item.id for item in plan.operations[60:])

    assert run(plan).digest == run(plan).digest != run(plan.without(["o0"])).digest


def test_without_faults_every_operation_succeeds() -> None:
    verdict = run(quiet_plan())

    assert verdict.violation is None
    assert {name.split()[1] for name in verdict.operations} == {"ok"}


@pytest.mark.slow
def test_final_checks_wait_for_the_last_change_of_a_late_fault() -> None:
    late = Fault(id="f0", at_us=1_900_000, kind="epoch", args={"node": 1}, for_us=50_000)
    running = Running(quiet_plan(faults=(late,)))

    running.go()

    epochs = running.world.epochs.values()
    assert b"f0 2" in {change.id for topology in epochs for change in topology.made}


@pytest.mark.slow
def test_failed_conditional_call_that_a_majority_could_decide_is_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = replace(quiet_plan().operations[0], kind="reserve", key="?name")
    late = replace(first, id="late", at_us=8_000_000)
    plan = quiet_plan(nodes=3, operations=(first, late), liveness_us=7_000_000, core=(1, 2))
    assert run(plan).violation is None
    monkeypatch.setattr(Round, "is_met_by", lambda self, nodes: len(nodes) == 3)

    violation = run(plan).violation

    assert violation is not None
    assert violation.invariant == "liveness-core-serves"


@pytest.mark.slow
def test_failed_operation_that_the_healthy_nodes_could_serve_is_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    late = replace(quiet_plan().operations[0], at_us=12_000_000)
    plan = quiet_plan(operations=(late,), liveness_us=13_000_000, core=(1, 2, 3, 4))
    assert run(plan).violation is None
    monkeypatch.setattr(Host, "submit", lambda self, event: None)

    violation = run(plan).violation

    assert violation is not None
    assert violation.invariant == "liveness-core-serves"


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{}, {"operations_running": 1, "operations_waiting": 0}])
def test_liveness_check_requires_fallbacks_to_serve_puts_in_a_sloppy_keyspace(
    limits: dict[str, float],
) -> None:
    late = replace(quiet_plan().operations[0], at_us=12_000_000)
    plan = quiet_plan(
        operations=(late,),
        keyspaces=(Keyspace(name="default"),),
        limits=limits,
        liveness_us=13_000_000,
        core=_core_with_one_owner(late),
    )
    assert run(plan).violation is None

    with planted(MUTANTS["fallback nodes never used"]):
        violation = run(plan).violation

    assert violation is not None
    assert violation.invariant == "liveness-core-serves"


@pytest.mark.parametrize("w", [2, 3])
@pytest.mark.slow
def test_concurrent_change_of_w_excuses_a_failure_only_if_too_few_nodes_are_healthy(
    w: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    late = replace(quiet_plan().operations[0], at_us=12_000_000)
    running = Running(quiet_plan(nodes=3, operations=(late,), liveness_us=16_000_000, core=(1, 2)))
    world, altered = running.world, AlterKeyspace("default", {"r": 1, "w": w})
    world.change(1, b"first", CreateKeyspace("carts", {}))
    world.later(late.at_us + 1, lambda: world.change(1, b"second", altered))
    monkeypatch.setattr(Front, "arrive", lambda self, session, data: None)
    monkeypatch.setattr(Running, "_heal", lambda self: None)

    with pytest.raises(Broken, match="liveness-core-serves") if w == 2 else nullcontext():
        running.go()

    assert world.topology.made[-1].id == b"second"


def _core_with_one_owner(item: Operation) -> tuple[int, ...]:
    """Return three of five nodes, of which exactly one is a replica of the key."""
    owners = Cluster(1).owners(encode_key(item.keyspace, item.key.encode()))
    return tuple(sorted({1, 2, 3, 4, 5} - {*owners[1:]}))


@pytest.mark.slow
def test_uncaught_exception_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    def break_down(*_: object, **__: object) -> None:
        raise KeyError("a bug")

    monkeypatch.setattr(Node, "apply", break_down)

    violation = run(quiet_plan()).violation

    assert violation is not None
    assert violation.invariant == "raised-KeyError"
    assert "a bug" in violation.message


@pytest.mark.timeout(scaled(300, soak=3_600))
@pytest.mark.slow
@pytest.mark.parametrize("part", range(_PARTS))
def test_random_plans_break_no_invariant(part: int, request: pytest.FixtureRequest) -> None:
    reported, excuses = [], Counter[str]()
    for plan in plans(part):
        verdict = run(plan)
        excuses += verdict.excuses
        if (violation := verdict.violation) is not None:
            how = f"python -m tests.sim --seed {plan.seed} --shrink"
            reported.append(f"{violation.message}\nmake it short with: {how}")
    # tests/conftest.py adds these up and prints them after the run.
    counts = {excuse.value: excuses[excuse] for excuse in Excuse}
    request.node.user_properties.append(("excuses", counts))
    assert not reported, "\n\n".join(reported)
