"""Random plans of counter cleanup, and the checks that no mutant of the cleanup breaks.

The other checks are tested in tests/sim/bugs/histories/cleanup.py.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.versions.types.counter import CounterState
from tests.sim.bugs.planted import planted
from tests.sim.bugs.registry import MUTANTS
from tests.sim.checks.cleanup_checks import describe
from tests.sim.checks.excuses import Excuse
from tests.sim.checks.history import NOT_APPLIED
from tests.sim.checks.story import Broken
from tests.sim.run import run
from tests.sim.scenarios.counter_stage import ITEM, CounterStage, staging
from tests.sim.workloads.cleanup_workloads import CleanupWorkloads
from tests.sim.workloads.generate import CLEANUP_SEEDS, generate
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except


@pytest.mark.slow
@pytest.mark.parametrize("number", long_except(range(scaled(2, soak=100)), 0))
def test_random_plan_of_counter_cleanup_breaks_no_invariant(number):
    seed = CLEANUP_SEEDS + derive(run_seed(), "cleanup plans") % (1 << 32) + number
    violation = run(generate(seed)).violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"


@pytest.mark.slow
def test_counters_are_folded_reaped_and_used_again_within_a_plan():
    verdict = run(replace(generate(CLEANUP_SEEDS + 9), faults=()))
    assert verdict.violation is None
    for event in ("folded", "reaped", "used after reaping"):
        assert verdict.operations[f"counter {event}"] > 0


def caller():
    """Return a function that makes a call on a healthy cluster, and waits for it."""
    world = Cluster(1, nodes=3)
    workloads = CleanupWorkloads(world, [Client(world, 1)])

    def call(kind):
        made = workloads.begin(replace(ITEM, kind=kind))
        world.run(200_000)
        return made

    return call


def test_checker_detects_a_counted_increment_that_was_reported_as_not_applied():
    call = caller()
    call("count").outcome = NOT_APPLIED
    with pytest.raises(Broken, match="13-counted-once"):
        call("count_get")


def test_checker_detects_a_delete_that_keeps_the_increments(monkeypatch):
    monkeypatch.setattr(CounterState, "put", lambda state, base: state._replace(base=base))
    call = caller()
    call("count")
    call("count_delete")
    with pytest.raises(Broken, match="13-reset-removes"):
        call("count_get")


def test_number_is_described_by_the_positions_of_its_increments():
    assert [describe(number) for number in (0, 1 + 16, 8, -4)] == ["[]", "[0, 2]", "[1, 1]", "-4"]


@pytest.mark.slow
def test_old_copy_brings_increments_back_if_no_peer_notices_it():
    with staging(), planted(MUTANTS["peers remember only starts"]):
        stage = CounterStage()
        a, _, c = stage.nodes
        host = stage.world.hosts[c]
        stage.call(stage.client(a), "count")
        image = host.disk.image()
        stage.call(stage.client(a), "count_delete")
        stage.until_reaped()
        stage.call(stage.client(a), "count")
        host.kill()
        stage.separate([c], [a])  # The excuse needs a second fault.
        host.restore(image)
        host.start()
        stage.reconnect()
        stage.check()
        assert stage.world.watch.excuses.used[Excuse.UNDETECTED_ROLLBACK]
