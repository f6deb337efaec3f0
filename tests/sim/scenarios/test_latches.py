"""Latches over the real peer links, with lost links, pauses, false suspicion and dead nodes."""

import pytest

from kvnode.core.requests.latches import requester
from kvnode.redis.typed.homes import replicas_of
from kvnode.runtime.clients.requests import ConditionalCall
from tests.sim.scenarios.typed_stage import KEY, TypedStage, is_member_write, staging
from tests.sim.workloads.latch_workload import SECOND_US, LatchWorkload
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("part_size", long_except([2, requester.PART_LATCHES_MAX], 2))
def test_latches_exclude_make_progress_and_do_not_leak(seed, nodes, part_size, monkeypatch):
    monkeypatch.setattr(requester, "PART_LATCHES_MAX", part_size)
    workload = LatchWorkload(seed, nodes)
    workload.run()
    assert workload.grants > 500


@pytest.fixture
def stage():
    with staging():
        yield TypedStage(isolates=True, timeout_ms=5_000)


def hold_key(stage, node):
    """Stop an SADD between its read and its write. Return it, and what lets it go on."""
    held = stage.delay(node, is_member_write)
    command = stage.begin(node, f"SADD {KEY} x")
    stage.until(lambda: held)
    return command, held[0]


@pytest.mark.parametrize("holder", [1, 3])
@pytest.mark.parametrize(("fault", "seconds"), [("end", 0.5), ("pause", 3)])
def test_latches_of_a_failed_node_are_soon_free(stage, holder, fault, seconds):
    hold_key(stage, holder)
    waiting = stage.begin(2, f"SADD {KEY} x")
    stage.run(3)
    assert waiting.outcome is None
    getattr(stage.world.hosts[holder], fault)()
    assert stage.world.run(int(seconds * SECOND_US), until=lambda: waiting.outcome is not None)
    assert waiting.reply == 1


def key_with_home(stage, node):
    topology = stage.world.hosts[node].redis.service.host.node.topology
    keys = (f"{KEY}{number}" for number in range(100))
    return next(key for key in keys if replicas_of(topology, "default", key.encode())[0] == node)


def test_home_that_resumes_gives_back_the_item_that_it_pops_for_a_departed_caller(stage):
    key = key_with_home(stage, 3)
    stage.call(1, f"RPUSH {key} a b")
    held = stage.delay(3, lambda request: type(request) is ConditionalCall)
    pop = stage.begin(1, f"LPOP {key}")
    stage.until(lambda: held)
    stage.world.hosts[3].pause()
    stage.until(lambda: pop.outcome is not None)
    assert pop.reply == "a"
    stage.world.hosts[3].resume()
    stage.run(0.5)
    held[0]()
    stage.run(1.5)
    assert stage.call(3, f"LRANGE {key} 0 -1") == ["b"]


@pytest.mark.parametrize("caller", [1, 2])
@pytest.mark.parametrize("delay_s", [0.02, 0.5])
def test_push_that_begins_after_its_home_has_frozen_goes_to_the_next_home(stage, caller, delay_s):
    # Nodes 1 and 2 take their latches at each other, so no latch request reveals that 3 is frozen.
    key = key_with_home(stage, 3)
    stage.call(caller, f"RPUSH {key} a")
    stage.run(1)
    stage.world.hosts[3].pause()
    stage.run(delay_s)
    push = stage.begin(caller, f"RPUSH {key} b")
    assert stage.world.run(SECOND_US // 2, until=lambda: push.outcome is not None)
    assert push.reply == 2


def test_running_command_replaces_the_latch_that_a_restarted_replica_has_forgotten(stage):
    first, go_on = hold_key(stage, 3)
    stage.restart(1)
    second = stage.begin(2, f"SADD {KEY} x")
    stage.run(0.5)
    go_on()
    stage.until(lambda: first.outcome and second.outcome)
    assert (first.reply, second.reply) == (1, 0)


def test_both_sides_of_a_partition_write_and_only_the_minority_reports_it(caplog):
    with staging():
        stage = TypedStage(nodes=5, isolates=True)
        a, _, c, d, _ = stage.nodes
        stage.separate((c, d))
        assert stage.call(a, f"SADD {KEY} x") == stage.call(c, f"SADD {KEY} y") == 1
        counts = [stage.world.hosts[n].incarnation.latches.without_majority for n in (a, c)]
        assert counts == [0, 1]
        stage.check()
    assert "redis_commands_not_isolated count=1" in caplog.text
