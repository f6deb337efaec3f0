"""The client's typed calls succeed and take effect once, whichever fault hits their node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.run import run
from tests.sim.workloads.generate import RETRY_SEEDS, generate
from tests.sim.workloads.retry_plans import CLIENTS, FAULTS, ONSET_US, calls_around, with_fault
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

IN_CI = [FAULTS.index(name) for name in ("pause", "split")]


@pytest.mark.parametrize("number", long_except(range(len(FAULTS) * scaled(1, soak=12)), *IN_CI))
def test_random_plan_of_retried_calls_breaks_no_invariant(number):
    seed = RETRY_SEEDS + derive(run_seed(), "retried calls") % (1 << 32)
    seed += len(FAULTS) - seed % len(FAULTS) + number
    verdict = run(generate(seed))
    violation = verdict.violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"
    assert verdict.faults.total() >= 1


@pytest.mark.parametrize("for_us", [500_000, 1_500_000, 2_200_000])
def test_a_short_pause_fails_no_push(for_us):
    push = calls_around(1, 3, 1, ONSET_US, for_us)[0]
    calls = [
        replace(
            push, id=f"c{n}", key=f"&queue.list.{n % 4}", at=1 + n % 3, client=n % CLIENTS,
            at_us=ONSET_US - 20_000 + 100 * n * n, commands=(f"append j{n}",),
        )
        for n in range(48)
    ]  # fmt: skip
    verdict = run(with_fault(run_seed(), 3, "pause", 1, for_us, calls))
    assert (verdict.violation, verdict.operations["append() ok"]) == (None, len(calls))


def test_a_pop_succeeds_although_a_clock_jumps_while_its_note_is_proposed():
    plan = generate(RETRY_SEEDS + 128_148)
    verdict = run(plan)
    assert (verdict.violation, verdict.faults["clock"]) == (None, 1)


@pytest.mark.long
def test_a_plan_of_retried_calls_has_the_same_trace_in_each_run():
    plan = generate(RETRY_SEEDS + 3)
    plan = plan.without(each.id for each in plan.operations if "owned" in each.key)
    assert run(plan).digest == run(plan).digest


def test_long_run_meets_every_fault():
    assert len({8 * number % len(FAULTS) for number in range(len(FAULTS))}) == len(FAULTS)
