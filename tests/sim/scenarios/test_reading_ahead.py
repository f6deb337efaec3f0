"""A command that reads before its latches arrive starts again if another one has written."""

import pytest

from kvnode.core.requests.latches.table import LatchTable
from tests.sim.scenarios.typed_stage import KEY, TypedStage, staging


def overtaken(fill, slow, fast):
    """Return the reply of a command whose latch request arrives after another has run."""
    with staging():
        stage = TypedStage(isolates=True)
        first, _, last = sorted(stage.nodes)  # Their latches meet only at the first node.
        stage.call(last, fill.format(KEY))
        link = stage.world.hosts[last].redis.service.host.node.latches._grantors[first]
        link._schedule = lambda: None
        command = stage.begin(last, slow.format(KEY))
        stage.run(0.02)
        stage.call(first, fast.format(KEY))
        assert command.outcome is None
        del link._schedule
        stage.world.hosts[last].soon(link._schedule)
        stage.until(lambda: command.outcome is not None)
        return command.reply


@pytest.mark.parametrize(
    ("fill", "slow", "fast", "reply"),
    [
        ("SADD {} x", "SADD {} a", "SADD {} a", 0),
        ("SADD {} x", "SREM {} x", "DEL {}", 0),
        ("SADD {} x", "SISMEMBER {} a", "SADD {} a b", 1),
        ("HSET {} f 1", "HGET {} f", "HSET {} f 2", "2"),
    ],
)
def test_a_command_sees_the_writes_of_the_holder_before_it(fill, slow, fast, reply, monkeypatch):
    assert overtaken(fill, slow, fast) == reply
    monkeypatch.setattr(LatchTable, "has_changed", lambda *_: False)
    assert overtaken(fill, slow, fast) != reply
