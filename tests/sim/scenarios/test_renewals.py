"""A typed key is renewed just before it expires, and another node writes to it just afterwards."""

from __future__ import annotations

import pytest

from tests.sim.scenarios.stage import is_write
from tests.sim.scenarios.typed_stage import KEY, TypedStage, is_header_write, staging
from tests.sim.workloads.typed_workloads import whole_read
from tests.sim.world.touching import touch

pytestmark = pytest.mark.slow

ADDS = {"hash": "HSET {} {} 1", "set": "SADD {} {}", "zset": "ZADD {} 1 {}", "list": "RPUSH {} {}"}


@pytest.fixture(autouse=True)
def _staging():
    with staging():
        yield


def expiring(line, *, isolates=True):
    """Return a stage whose key has been written, and expires in about 250 ms."""
    stage = TypedStage(isolates=isolates, timeout_ms=3_000)
    stage.call(stage.nodes[0], f"{line} TTL 300")
    return stage


@pytest.mark.parametrize("isolates", [True, False])
@pytest.mark.parametrize("label", ADDS)
def test_a_write_that_renews_its_key_stays_and_so_does_its_ttl(label, isolates):
    old, first, second = (ADDS[label].format(KEY, each) for each in ("old", "first", "second"))
    stage = expiring(old, isolates=isolates)
    a, b, c = stage.nodes
    stage.overlap_expiry((a, f"{first} TTL 60000"), (b, second))
    assert {"first", "second"} <= {*stage.call(c, whole_read(label, KEY))}
    assert 50 < stage.call(c, f"TTL {KEY}") <= 60
    stage.check()


def test_an_increment_that_renews_its_hash_continues_the_count():
    stage = expiring(f"HINCRBY {KEY} n 1")
    a, b, c = stage.nodes
    stage.overlap_expiry((a, f"HINCRBY {KEY} n 4 TTL 60000"), (b, f"HINCRBY {KEY} other 1"))
    assert stage.call(c, f"HMGET {KEY} n other") == ["5", "1"]


@pytest.mark.parametrize(("element", "count"), [("first", 3), ("old", 2)])
def test_an_add_that_renews_its_hyperloglog_keeps_all_elements(element, count):
    stage = expiring(f"PFADD {KEY} old")
    a, b, c = stage.nodes
    stage.overlap_expiry((a, f"PFADD {KEY} {element} TTL 60000"), (b, f"PFADD {KEY} second"))
    assert stage.call(c, f"PFCOUNT {KEY}") == count


def test_an_increment_that_renews_its_hash_survives_a_pipeline_that_creates_the_hash_again():
    stage = expiring(f"HINCRBY {KEY} n 1")
    a, b, c = stage.nodes
    held = stage.delay(a, is_header_write)
    first = stage.begin(a, f"HINCRBY {KEY} n 4 TTL 60000")
    stage.run(0.4)
    stage.workloads.send(b, f"HINCRBY {KEY} x 1", f"HINCRBY {KEY} y 1")
    stage.run(0.1)
    held[0]()
    stage.until(lambda: first.outcome)
    assert (first.reply, stage.call(c, f"HMGET {KEY} n x y")) == (4, ["4", "1", "1"])


def test_expire_keeps_all_fields():
    stage = expiring(f"HSET {KEY} old 1")
    a, b, c = stage.nodes
    stage.overlap_expiry((a, f"PEXPIRE {KEY} 60000"), (b, f"HSET {KEY} second 1"))
    assert stage.call(c, f"HMGET {KEY} old second") == ["1", "1"]


def test_a_touch_gives_its_ttl_to_a_key_that_is_created_again_meanwhile():
    stage = expiring(f"HSET {KEY} old 1")
    a, b, c = stage.nodes
    stage.hold(is_write, [a])
    touch(stage.client(a), KEY.encode(), 60_000, at=a, wait=False)
    stage.run(0.28)
    stage.world.cut(a, b)
    held = stage.delay(b, is_header_write)
    stage.begin(b, f"HSET {KEY} second 1")
    stage.until(lambda: held)
    stage.allow(is_write)
    stage.deliver(is_write, a, c)
    held[0]()
    stage.heal()
    assert 50 < stage.call(c, f"TTL {KEY}") <= 60
