"""A removal or an assignment resets a hash's counting field, but cancels no later increment."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ReplicaWrite
from kvnode.core.ring.features import FeatureLevel
from tests.sim.checks.history import OK
from tests.sim.scenarios.stage import is_exchange
from tests.sim.scenarios.typed_stage import CLEANUP_S, KEY, TypedStage, is_member_write, staging

pytestmark = pytest.mark.slow


@pytest.fixture
def stage():
    with staging():
        yield TypedStage(cleanup_grace_ms=60_000)


def keep_stale(stage, node):
    """Let no write or repair from another node reach a node."""
    stage.hold(lambda each: type(each) is ReplicaWrite or is_exchange(each), stage.nodes, [node])


@pytest.mark.parametrize(("line", "expected"), [("HSET {} f 5", "5"), ("HDEL {} f", None)])
def test_a_plain_write_resets_the_count(stage, line, expected):
    a, _, c = stage.nodes
    stage.call(a, f"HSET {KEY} f 1")
    keep_stale(stage, c)
    held = stage.delay(c, is_member_write)  # After its read, which would repair the replica.
    slow = stage.begin(c, line.format(KEY))
    stage.until(lambda: held)
    assert stage.call(a, f"HINCRBY {KEY} f 40") == 41
    held[0]()
    stage.until(lambda: slow.outcome is not None)
    assert slow.outcome == OK
    assert stage.call(a, f"HGET {KEY} f") == expected


def test_a_restart_resets_the_count(stage):
    a, b, c = stage.nodes
    stage.call(a, f"HSET {KEY} f 1")
    keep_stale(stage, c)
    counting = stage.delay(b, is_member_write)
    late = stage.begin(b, f"HINCRBY {KEY} f 40")
    stage.until(lambda: counting)
    stage.call(a, f"DEL {KEY}")
    restarting = stage.delay(c, is_member_write)
    first = stage.begin(c, f"HINCRBY {KEY} f 2")
    stage.until(lambda: restarting)
    counting[0]()
    stage.until(lambda: late.outcome is not None)
    restarting[0]()
    stage.until(lambda: first.outcome is not None)
    assert (late.reply, first.reply) == (41, 2)


@pytest.mark.parametrize("removal", ["DEL {}", "PEXPIRE {} 50"])
def test_a_delayed_increment_from_before_a_deletion_hides_no_later_one(stage, removal):
    a, b, c = stage.nodes
    stage.call(a, f"HSET {KEY} other 1")
    early_write = stage.delay(b, is_member_write)
    early = stage.begin(b, f"HINCRBY {KEY} f 40")
    stage.until(lambda: early_write)
    stage.call(a, removal.format(KEY))
    while stage.call(a, f"HGET {KEY} other") is not None:
        pass  # Each call takes simulated time.
    later_write = stage.delay(c, is_member_write)  # After its read, which finds no field.
    later = stage.begin(c, f"HINCRBY {KEY} f 2")
    stage.until(lambda: later_write)
    early_write[0]()
    stage.until(lambda: early.outcome is not None)
    later_write[0]()
    stage.until(lambda: later.outcome is not None)
    assert (early.reply, later.reply) == (40, 2)
    # Both increments have begun the field, and the delayed one was stored after the deletion.
    assert stage.call(a, f"HGET {KEY} f") == "42"


@pytest.fixture
def five():
    with staging():
        yield TypedStage(nodes=5, isolates=True)


@pytest.mark.parametrize("removal", ["DEL {}", "SET {} text", "PEXPIRE {} 20", "HDEL {} f"])
@pytest.mark.parametrize("first", ["HSET", "HINCRBY"])
def test_an_increment_survives_an_earlier_removal_beyond_a_network_partition(five, first, removal):
    a, b, c, d, _ = five.nodes
    five.call(a, f"{first} {KEY} f 2")
    five.call(a, f"HINCRBY {KEY} other 1")
    five.separate((c, d))
    five.call(a, removal.format(KEY))
    five.call(c, f"HINCRBY {KEY} f 40")
    five.heal()
    five.run(CLEANUP_S)
    expected = ["40", "1"] if removal.startswith("HDEL") else ["42", None]
    assert five.call(b, f"HMGET {KEY} f other") == expected
    assert five.call(b, f"EXISTS {KEY}") == 1


def test_the_count_is_exact_if_the_side_that_has_deleted_the_hash_counts_too(five):
    a, b, c, d, _ = five.nodes
    five.call(a, f"HINCRBY {KEY} f 2")
    five.separate((c, d))
    five.call(a, f"DEL {KEY}")
    five.call(a, f"HINCRBY {KEY} f 1")
    five.call(c, f"HINCRBY {KEY} f 40")
    five.heal()
    assert five.call(b, f"HGET {KEY} f") == "41"


def test_a_later_delete_removes_the_increments_of_the_other_side(five):
    a, b, c, d, _ = five.nodes
    five.call(a, f"HINCRBY {KEY} f 2")
    five.separate((c, d))
    five.call(c, f"HINCRBY {KEY} f 40")
    five.call(a, f"DEL {KEY}")
    five.heal()
    assert five.call(b, f"HGET {KEY} f") is None


@pytest.mark.parametrize("removal", ["DEL {}", "PEXPIRE {} 20"])
def test_a_removal_resets_a_count_that_is_being_incremented_without_a_pause(stage, removal):
    a, b, c = stage.nodes
    for _ in range(10):
        stage.call(a, f"HINCRBY {KEY} f 1000000")
        running = {node: stage.begin(node, f"HINCRBY {KEY} f 1") for node in (b, c)}
        removing = stage.begin(a, removal.format(KEY))
        for _ in range(300):
            stage.run(0.0002)
            for node, command in running.items():
                if command.outcome is not None:
                    running[node] = stage.begin(node, f"HINCRBY {KEY} f 1")
        stage.run(0.1)
        assert removing.outcome == OK
        assert int(stage.call(a, f"HGET {KEY} f") or 0) < 1_000_000


def test_a_field_keeps_its_first_timestamp_while_a_member_runs_the_previous_release(five):
    a, b, c, d, _ = five.nodes
    five.call(a, f"HINCRBY {KEY} f 2")
    five.separate((c, d))
    five.world.hosts[c].incarnation.peer_levels.record(b, FeatureLevel.V0_9)
    five.call(a, f"DEL {KEY}")
    five.call(c, f"HINCRBY {KEY} f 40")
    five.heal()
    assert five.call(b, f"HINCRBY {KEY} f 1") == 1
