"""A counting field of a hash is reset, although the write's coordinator has missed its counter."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ReplicaWrite
from tests.sim.checks.history import OK
from tests.sim.scenarios.stage import is_exchange
from tests.sim.scenarios.typed_stage import KEY, TypedStage, is_member_write, staging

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
