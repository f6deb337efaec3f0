"""Touches in whole clusters: the latest touch sets a value's expiry and leaves it unchanged."""

from __future__ import annotations

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.versions.touch_note import keep_latest_touch
from tests.sim.bugs.planted import Mutant, everywhere, planted
from tests.sim.checks.healing import end_well
from tests.sim.checks.history import ABSENT, NOT_APPLIED, OK, KeyHistory, Touch, Write
from tests.sim.checks.story import Broken
from tests.sim.scenarios.stage import Stage, is_exchange, is_write
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.touching import touch

SECOND_US = 1_000_000


def test_latest_touch_determines_when_a_value_expires() -> None:
    world = Cluster(1, nodes=5)
    ada, bob = Client(world, 1), Client(world, 2)
    ada.put(b"k", b"v", ttl_ms=1_000)
    assert touch(bob, b"k", 10_000).outcome == OK
    world.run(5 * SECOND_US)
    assert ada.get(b"k").value == b"v"
    assert touch(ada, b"k", 500).outcome == OK
    world.run(SECOND_US)
    assert bob.get(b"k").value is None
    assert touch(bob, b"k", 10_000).outcome == ABSENT


def test_replica_that_missed_a_shorter_ttl_does_not_revive_the_expired_value() -> None:
    stage = Stage(Cluster(1, nodes=3), encode_key("default", b"k"))
    stale, other, _ = stage.nodes
    ada, bob = stage.client(other), stage.client(stale)
    ada.put(b"k", b"v", ttl_ms=60_000)
    stage.run(0.1)
    stage.hold(is_exchange)
    stage.hold(is_write, targets=[stale])
    assert touch(ada, b"k", 100).outcome == OK
    stage.run(0.2)
    stage.allow(is_write)
    assert touch(bob, b"k", 60_000).outcome == ABSENT
    assert ada.get(b"k").value is None


@pytest.mark.parametrize(("attempts", "expiries"), [(1, {0}), (2, {0, 500})])
def test_retried_touch_that_found_no_value_may_have_applied_in_an_earlier_attempt(
    attempts: int, expiries: set[int]
) -> None:
    write = Write(encode_key("default", b"k"), b"v", False, NOTHING_SEEN, 0, stamps=[1], outcome=OK)
    history = KeyHistory()
    history.touches.append(Touch(1, 2, 500, ABSENT, 9, attempts))
    assert history.expiries(write, 0) == expiries


@pytest.mark.parametrize(
    ("own_ms", "is_explicit", "expiries"),
    [(100, True, {100, 500}), (100, False, {500}), (300, True, {500})],
)
def test_touch_may_miss_a_value_only_if_it_had_expired_and_had_a_sibling(
    own_ms, is_explicit, expiries
):
    key, history = encode_key("default", b"k"), KeyHistory()
    history.add(Write(key, b"rival", False, NOTHING_SEEN, 0, stamps=[1], ended_us=1, outcome=OK))
    write = Write(key, b"v", is_explicit, NOTHING_SEEN, 2, stamps=[2], ended_us=3, outcome=OK)
    history.add(write)
    history.touches.append(Touch(4, 3, 500, OK, ended_us=5, attempts=1, ended_ms=200))
    assert history.expiries(write, own_ms, known_by_us=6) == expiries


def test_the_first_attempt_of_a_retried_touch_counts_until_the_touch_is_acknowledged():
    write = Write(encode_key("default", b"k"), b"v", False, NOTHING_SEEN, 0, stamps=[1], outcome=OK)
    history = KeyHistory()
    history.touches.append(Touch(1, 3, 900, OK, ended_us=5, attempts=2, earlier=[(2, 300)]))
    assert history.expiries(write, 0, known_by_us=4) == {0, 300, 900}
    assert history.expiries(write, 0, known_by_us=6) == {900}


def test_put_with_a_context_read_before_a_touch_replaces_the_touched_value() -> None:
    """Two requests race: one renews a value, and the other rewrites what it had read before."""
    world = Cluster(2, nodes=5)
    ada, bob = Client(world, 1), Client(world, 2)
    ada.put(b"k", b"old", ttl_ms=60_000)
    read = ada.get(b"k")
    touch(bob, b"k", 90_000)
    ada.put(b"k", b"new", context=read, ttl_ms=60_000)
    reported = bob.get(b"k", explain=True)
    assert (reported.value, reported.values) == (b"new", frozenset((b"new",)))


def test_checker_accepts_the_votes_of_a_touched_version_after_many_other_attempts() -> None:
    world = Cluster(1, nodes=5)
    ada = Client(world, 1)
    name = encode_key("default", b"k")
    first, second, _ = world.owners(name)
    nothing = ada.get(b"k")
    for value in (b"one", b"other"):
        assert ada.put(b"k", value, context=nothing, at=first).outcome == OK
    for number in range(1_000):
        world.watch.steps.offer(first, name, b"%d" % number)
    assert touch(ada, b"k", 10_000, at=second).outcome == OK


@pytest.mark.slow
def test_checker_detects_two_concurrent_touches_that_both_survive() -> None:
    """After the shorter TTL has passed, the value would be both expired and live."""
    both_stay = Mutant("", "", lambda: everywhere(keep_latest_touch, lambda kept, held: {}), "")
    world = Cluster(4, nodes=5, keyspaces=[Keyspace(name="default", sloppy=False)])
    ada, bob = Client(world, 1), Client(world, 2)
    keys = [b"k%d" % number for number in range(8)]
    for key in keys:
        ada.put(key, key + b" value")
    with planted(both_stay), pytest.raises(Broken, match="5-read-is-current"):
        for number, key in enumerate(keys):
            world.run(100)
            touch(ada, key, 700, at=1 + number % 2, wait=False)
            world.run(100)
            touch(bob, key, 90_000, at=2 - number % 2, wait=False)
        world.run(3 * SECOND_US)
        for key in keys:
            ada.get(key)


@pytest.mark.slow
def test_touch_across_a_network_partition_does_not_resurrect_a_deleted_value() -> None:
    world = Cluster(3, nodes=5, keyspaces=[Keyspace(name="default", sloppy=True)])
    ada, bob = Client(world, 1), Client(world, 2)
    ada.put(b"k", b"v")
    world.run(SECOND_US)
    owners = world.owners(next(iter(world.watch.all_keys())))
    for node in world.hosts:
        for other in owners[:1]:
            if node != other:
                world.cut(node, other)
        if node != owners[0]:
            bob.cut(node)
    ada.cut(owners[0])
    world.run(3 * SECOND_US)
    ada.delete(b"k")
    alone = touch(bob, b"k", 90_000)
    assert alone.outcome in (NOT_APPLIED, "uncertain")  # one replica is no quorum
    world.heal()
    for node in world.hosts:
        ada.reconnect(node)
        bob.reconnect(node)
    reader = end_well(world, [("default", b"k")])
    assert reader.get(b"k").value is None


@pytest.mark.slow
def test_touch_succeeds_through_any_node() -> None:
    world = Cluster(4, nodes=5)
    ada = Client(world, 1)
    ada.put(b"k", b"v", ttl_ms=1_000)
    for node in world.hosts:
        assert touch(ada, b"k", 60_000, at=node).outcome == OK
    world.run(3 * SECOND_US)
    assert end_well(world, [("default", b"k")]).get(b"k").value == b"v"
