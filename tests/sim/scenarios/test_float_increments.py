"""Increments by fractions and by integers add up, however they overlap."""

from __future__ import annotations

import pytest

from kvnode.runtime.clients.requests import Write
from tests.sim.checks.typed_history import as_text
from tests.sim.scenarios.typed_stage import KEY, TypedStage, staging
from tests.sim.world.redis_front import Connection

pytestmark = pytest.mark.slow

FIELD = f"HSET {KEY} f", f"HINCRBY {KEY} f", f"HINCRBYFLOAT {KEY} f", f"HGET {KEY} f"
STRING = f"SET {KEY}", f"INCRBY {KEY}", f"INCRBYFLOAT {KEY}", f"GET {KEY}"


@pytest.fixture(autouse=True)
def _staging():
    with staging():
        yield


def call(stage, node, line):
    """Run a command that must succeed. The stage's own checks know no fractions."""
    replies, connection = [], Connection(stage.world.hosts[node].redis)
    connection.send([(line.split(), replies.append)])
    stage.until(lambda: replies)
    stage.run(0.05)
    assert not isinstance(replies[0], Exception), replies[0]
    return as_text(replies[0])


@pytest.mark.parametrize("commands", [FIELD, STRING], ids=["field", "string"])
@pytest.mark.parametrize("is_counter", [False, True])
def test_a_fraction_on_one_side_and_an_integer_on_the_other_add_up(commands, is_counter):
    put, add, add_float, get = commands
    stage = TypedStage(nodes=5, isolates=True)
    a, _, c, d, _ = stage.nodes
    call(stage, a, f"{add if is_counter else put} 10")
    stage.separate((c, d))
    assert (call(stage, a, f"{add_float} 0.5"), call(stage, c, f"{add} 3")) == ("10.5", 13)
    stage.heal()
    stage.run(3)
    assert [call(stage, each, get) for each in (a, c)] == ["13.5"] * 2
    assert (call(stage, c, f"{add_float} 0.5"), call(stage, a, f"{add} 1")) == ("14", 15)


@pytest.mark.parametrize(
    ("start", "one", "other", "total"),
    [
        ("10", "HINCRBYFLOAT 0.5", "HINCRBYFLOAT 0.25", "10.75"),
        ("0.1", "HINCRBYFLOAT 0.2", "HINCRBYFLOAT -1.3", "-1"),
        ("", "HINCRBYFLOAT 0.5", "HINCRBY 3", "3.5"),
        ("", "HINCRBY 3", "HINCRBYFLOAT 0.5", "3.5"),
        ("", "HINCRBYFLOAT 0.5", "HINCRBYFLOAT 0.25", "0.75"),
    ],
)
def test_both_sides_can_add_fractions_to_a_field_even_if_it_is_new(start, one, other, total):
    stage = TypedStage(nodes=5, isolates=True)
    a, _, c, d, _ = stage.nodes
    if start:
        call(stage, a, f"HSET {KEY} f {start}")
    stage.separate((c, d))
    for node, line in ((a, one), (c, other)):
        call(stage, node, line.replace(" ", f" {KEY} f "))
    stage.heal()
    stage.run(3)
    assert [call(stage, each, f"HGET {KEY} f") for each in stage.nodes] == [total] * 5


@pytest.mark.parametrize("has_ttl", [False, True])
def test_incrbyfloat_keeps_an_increment_that_arrives_between_its_read_and_its_write(has_ttl):
    stage = TypedStage(timeout_ms=3_000)
    a, b, _ = stage.nodes
    call(stage, a, f"INCRBY {KEY} 10")
    if has_ttl:
        call(stage, a, f"EXPIRE {KEY} 600")
    held = stage.delay(a, lambda each: type(each) is Write)
    stage.begin(a, f"INCRBYFLOAT {KEY} 0.5")
    stage.until(lambda: held)
    assert call(stage, b, f"INCRBY {KEY} 3") == 13
    held[0]()
    stage.run(0.2)
    assert call(stage, b, f"GET {KEY}") == "13.5"
    assert (call(stage, b, f"TTL {KEY}") > 500) == has_ttl
