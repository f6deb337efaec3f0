"""Batched puts and gets in whole clusters: random plans whose clients use several keys per call."""

from __future__ import annotations

import dataclasses

import pytest

from kvnode.core.requests.quorum.write_op import WriteOp
from tests.sim.run import run
from tests.sim.scenarios.clusters import sizes_of_bundles
from tests.sim.workloads import operations as workloads
from tests.sim.workloads.generate import generate
from tests.sim.workloads.operations import Workloads
from tests.sim.workloads.plan import Operation
from tests.support.tiers import long_except

TOGETHER = 5


def _put_together(calls: Workloads, item: Operation) -> None:
    calls._put_many(_with_others(item))


def _get_together(calls: Workloads, item: Operation) -> None:
    calls._get_many(_with_others(item))


def _with_others(item: Operation) -> Operation:
    beside = tuple(f"{item.key}+{each}" for each in range(1, TOGETHER))
    return dataclasses.replace(item, beside=beside)


@pytest.fixture(autouse=True)
def together(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace every single-key put and get in a plan with a multi-key one."""
    monkeypatch.setitem(workloads.KINDS, "put", _put_together)
    monkeypatch.setitem(workloads.KINDS, "get", _get_together)
    monkeypatch.setitem(workloads.KINDS, "put_over", _put_together)


@pytest.mark.slow
def test_batched_puts_lose_no_acknowledged_write(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = sizes_of_bundles(monkeypatch)
    verdict = run(generate(15))
    assert verdict.violation is None, verdict.violation
    assert max(sizes) > 1


@pytest.mark.slow
@pytest.mark.parametrize("number", long_except([2, 4], 4))
def test_batched_reads_see_all_acknowledged_writes(number: int) -> None:
    plan = generate(number)
    plan = dataclasses.replace(plan, knobs=plan.knobs | {"world digests": 1})
    verdict = run(plan)
    assert verdict.violation is None, verdict.violation


def test_checker_detects_a_batch_acknowledged_by_fewer_than_w_replicas(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    is_met = WriteOp.is_met
    monkeypatch.setattr(WriteOp, "is_met", lambda op: len(op.writes) > 1 or is_met(op))
    violation = run(generate(12)).violation
    assert violation is not None
    assert violation.invariant == "1-a-slot-counts-once"
