"""Conditional writers compete on a former counter or typed key, through faults and cleanup."""

import pytest

from tests.sim.scenarios.typed_stage import CLEANUP_S, KEY, NAME, TypedStage, staging
from tests.sim.world.redis_front import Connection
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


def send(stage, node, line):
    """Send a command, and return the list that receives its reply."""
    replies = []
    Connection(stage.world.hosts[node].redis).send([(line.split(), replies.append)])
    return replies


def call(stage, node, line):
    replies = send(stage, node, line)
    stage.until(lambda: replies)
    stage.run(0.05)
    return replies[0]


@pytest.mark.parametrize("end", long_except([f"DEL {KEY}", f"PEXPIRE {KEY} 1"], f"DEL {KEY}"))
@pytest.mark.parametrize("begin", [f"INCR {KEY}", f"SADD {KEY} old"])
def test_each_append_applies_once_and_the_deleted_key_is_reaped(rng, begin, end):
    with staging():
        stage = TypedStage()
        first, sent = stage.nodes[0], {}
        assert call(stage, first, "SETNX other v") == 1
        assert call(stage, first, begin) == call(stage, first, end) == 1
        for turn in range(12):
            for node in stage.nodes:
                token = f"{turn}.{node},"
                sent[token] = send(stage, node, f"APPEND {KEY} {token}")
            stage.run(rng.uniform(0, 0.005))
            if turn % 3 == 0:
                stage.separate([rng.choice(stage.nodes)])
            elif turn % 3 == 1:
                stage.heal()
            else:
                stage.restart(rng.choice(stage.nodes))
        stage.run(CLEANUP_S)

        (value,) = {call(stage, node, f"GET {KEY}").decode() for node in stage.nodes}
        tokens = value.replace(",", ", ").split()
        assert sorted(tokens) == sorted(sent.keys() & tokens)
        lengths = {token: reply for token, (reply,) in sent.items() if type(reply) is int}
        assert len(lengths) >= 8
        for token, length in lengths.items():
            assert value[:length].endswith(token)

        assert call(stage, first, f"GETDEL {KEY}") == value.encode()
        record = stage.world.watch.cleanup.record
        stage.until(lambda: not any(record(node, NAME).versions for node in stage.nodes))
