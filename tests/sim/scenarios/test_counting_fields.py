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
