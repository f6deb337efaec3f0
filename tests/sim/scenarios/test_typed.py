"""Random plans of Redis commands on typed keys, and the checks that no mutant breaks.

The other checks are tested in tests/sim/bugs/histories/typed.py.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.redis.typed import sweeps
from tests.sim.checks.history import NOT_APPLIED
from tests.sim.checks.story import Broken
from tests.sim.run import run
from tests.sim.scenarios.typed_stage import CLEANUP_S, KEY, TypedStage, staging
from tests.sim.workloads.generate import TYPED_SEEDS, generate
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed


@pytest.fixture
def stage():
    with staging():
        yield TypedStage()


@pytest.mark.slow
@pytest.mark.parametrize("number", range(scaled(2, soak=100)))
def test_random_plan_of_typed_keys_breaks_no_invariant(number):
    seed = TYPED_SEEDS + derive(run_seed(), "typed plans") % (1 << 32) + number
    violation = run(generate(seed)).violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"


@pytest.mark.slow
def test_plan_of_typed_keys_has_the_same_trace_in_every_run():
    plan = generate(TYPED_SEEDS + 1, nodes=3)
    plan = replace(plan, operations=plan.operations[::4])
    first, second = run(plan), run(plan)
    assert first.violation is None
    assert any(name.endswith(" ok") for name in first.operations)
    assert first.digest == second.digest


def test_checker_detects_a_member_whose_write_was_reported_as_not_applied(stage):
    stage.attempt(1, f"SADD {KEY} x").outcome = NOT_APPLIED
    with pytest.raises(Broken, match="14-was-written"):
        stage.call(1, f"SMEMBERS {KEY}")


def test_checker_detects_a_sweep_that_hides_a_later_string(stage, monkeypatch):
    def revived(session, key, header, cutoff_ms):
        yield []
        return header._replace(created=session.host.clock.tick(session.host.wall_ms()))

    monkeypatch.setattr(sweeps, "_corrected", revived)
    stage.call(1, f"SADD {KEY} x")
    stage.call(1, f"SET {KEY} 1")
    stage.run(CLEANUP_S)
    with pytest.raises(Broken, match="14-string-stays"):
        stage.call(1, f"GET {KEY}")


@pytest.mark.slow
def test_expire_succeeds_if_only_its_check_for_an_empty_key_fails():
    with staging():
        stage = TypedStage(nodes=5)
        _, _, c, d, _ = stage.nodes
        stage.separate((c, d))
        stage.call(c, f"SADD {KEY} x")
        assert stage.call(c, f"PEXPIRE {KEY} 1000000") == 1


@pytest.mark.slow
def test_emptied_set_leaves_no_index_of_a_sorted_set_that_it_replaced_during_a_split():
    with staging():
        stage = TypedStage(nodes=5)
        a, b, c, d, _ = stage.nodes
        stage.separate((a, b, d))
        assert stage.call(a, f"ZADD {KEY} 6 m") == 1
        stage.call(c, f"ZREM {KEY} m")  # This side knows no score, so the index entry stays.
        assert stage.call(c, f"SADD {KEY} x") == 1
        stage.heal()
        stage.run(5)
        assert stage.call(c, f"SREM {KEY} x") == 1
        stage.until(lambda: not any(map(stage.records, stage.nodes)))
