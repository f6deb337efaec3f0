"""Random plans of Redis commands on typed keys, and the checks that no mutant breaks.

The other checks are tested in tests/sim/bugs/histories/typed.py.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.redis.typed import sweeps
from kvnode.runtime.clients.requests import ConditionalCall, Write
from kvproto.formats.conditional import Action
from tests.sim.checks.history import NOT_APPLIED
from tests.sim.checks.story import Broken
from tests.sim.run import run
from tests.sim.scenarios.stage import is_request
from tests.sim.scenarios.typed_stage import CLEANUP_S, KEY, TypedStage, is_member_write, staging
from tests.sim.workloads.generate import TYPED_SEEDS, generate
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except


@pytest.fixture
def stage():
    with staging():
        yield TypedStage()


@pytest.mark.slow
@pytest.mark.parametrize("number", long_except(range(scaled(2, soak=100)), 1))
def test_random_plan_of_typed_keys_breaks_no_invariant(number):
    seed = TYPED_SEEDS + derive(run_seed(), "typed plans") % (1 << 32) + number
    violation = run(generate(seed)).violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"


@pytest.mark.slow
@pytest.mark.long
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


def leave_claim(stage, home):
    """Pop one of a list's two items, and never let the home remove the claim."""
    stage.call(home, f"RPUSH {KEY} x y")
    stage.delay(home, lambda it: type(it) is ConditionalCall and it.request.action is Action.DELETE)
    assert stage.call(home, f"LPOP {KEY}") == "x"


def await_doubt(stage):
    stage.run(stage.world.limits.pop_in_doubt_ms / 1_000 + 0.1)


def test_item_that_is_requeued_during_a_delete_is_deleted(stage):
    home, other, _ = stage.nodes
    leave_claim(stage, home)
    held = stage.delay(other, lambda it: type(it) is Write and it.key == KEY.encode())
    delete = stage.begin(other, f"DEL {KEY}")
    stage.until(lambda: held)
    await_doubt(stage)
    stage.hold(is_request, (other,))
    held[0]()  # The delete takes its timestamp, but reaches no replica yet.
    stage.run(0.01)
    assert stage.call(home, f"LLEN {KEY}") == 2
    stage.allow(is_request)
    stage.deliver(is_request, other, home)
    stage.until(lambda: delete.outcome is not None)
    assert delete.reply == 1
    assert stage.call(home, f"LLEN {KEY}") == 0


@pytest.mark.slow
def test_requeue_that_stalls_until_its_deleted_list_is_reaped_stores_nothing(stage):
    home, other, _ = stage.nodes
    leave_claim(stage, home)
    await_doubt(stage)
    held = stage.delay(home, is_member_write)
    stage.begin(home, f"LLEN {KEY}")
    stage.until(lambda: held)
    assert stage.call(other, f"DEL {KEY}") == 1
    stage.until(lambda: not any(map(stage.records, stage.nodes)))
    held[0]()
    stage.run(0.5)
    assert not any(map(stage.records, stage.nodes))
