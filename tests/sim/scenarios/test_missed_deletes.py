"""A key that is filled after a delete on the other side of a network partition exists at once."""

import pytest

from tests.sim.checks.typed_history import as_text
from tests.sim.scenarios.typed_stage import KEY, TypedStage, staging
from tests.sim.world.redis_front import Connection

pytestmark = pytest.mark.slow

ADDS = {
    "hash": "HINCRBY K f {}", "set": "SADD K {}", "zset": "ZADD K 1 {}", "list": "RPUSH K {}",
}  # fmt: skip


def call(stage, node, line):
    replies, connection = [], Connection(stage.world.hosts[node].redis)
    connection.send([([KEY if word == "K" else word for word in line.split()], replies.append)])
    stage.until(lambda: replies)
    stage.run(0.05)
    assert not isinstance(replies[0], Exception), replies[0]
    return as_text(replies[0])


@pytest.mark.parametrize("has_written_before", [False, True])
@pytest.mark.parametrize("kind", ADDS)
def test_the_key_has_its_type_before_any_cleanup(kind, has_written_before):
    with staging():
        stage = TypedStage(nodes=5, isolates=True, cleanup_grace_ms=600_000)
        a, _, c, d, _ = stage.nodes
        call(stage, a, ADDS[kind].format(1))
        stage.separate((c, d))
        if has_written_before:
            call(stage, c, ADDS[kind].format(2))
        assert call(stage, a, "DEL K") == 1
        call(stage, c, ADDS[kind].format(3))
        stage.heal()
        stage.run(3)
        assert (call(stage, a, "TYPE K"), call(stage, a, "KEYS *")) == (kind, [KEY])
