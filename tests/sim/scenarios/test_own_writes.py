"""A node coordinates a write while it no longer holds an earlier write of its own to the same key.

The two writes are concurrent, so both must survive as siblings.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.ring.changes import AlterKeyspace
from kvnode.core.versions.dvvset import EMPTY, Dot
from tests.sim.checks.checker import OK
from tests.sim.checks.healing import end_well
from tests.sim.scenarios.clusters import KEY, NAME, SIBLINGS, held, values
from tests.sim.scenarios.stage import Stage, is_exchange, is_handoff
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow

CARTS = replace(SIBLINGS, sloppy=True)
OTHER = replace(CARTS, name="other")
"""This keyspace keeps the third node in each preference list while `CARTS` has only two."""


class Cart(Stage):
    """A key whose third replica, `writer`, coordinates writes that have not seen each other."""

    def __init__(self, seed: int) -> None:
        super().__init__(Cluster(seed, keyspaces=(CARTS, OTHER)), NAME)
        self.run(0.1)
        self.first, self.second, self.writer = self.nodes[:3]
        self._empty = self.client(self.writer).get(KEY)

    def add(self, value: bytes, *, w: int) -> None:
        put = self.client(self.writer).put(KEY, value, context=self._empty, w=w)
        assert put.outcome == OK

    def set_n(self, n: int) -> None:
        self.world.change(self.first, b"n is %d" % n, AlterKeyspace("default", {"n": n}))

    def demote_writer(self) -> None:
        self.set_n(2)
        self.until(lambda: self.world.keyspace_of(NAME).copies == 2)
        self.run(1)
        self.until(lambda: held(self.world, self.writer) == EMPTY)

    def promote_writer(self) -> None:
        """Make the writer a pending replica, which receives none of the existing data yet."""
        self.hold(is_exchange)
        self.set_n(3)
        self.until(lambda: self.world.keyspace_of(NAME).copies == 3)
        self.run(0.1)

    def check_both_survive(self) -> None:
        self.heal()
        end_well(self.world, [("default", KEY)])
        assert values(held(self.world, self.first)) == [b"apple", b"bread"]


def test_replica_gives_up_the_key_and_then_replicates_it_again(seed: int) -> None:
    cart = Cart(seed)
    cart.add(b"apple", w=3)
    cart.demote_writer()
    cart.promote_writer()
    cart.add(b"bread", w=2)
    cart.check_both_survive()


def test_replica_becomes_a_fallback_node(seed: int) -> None:
    cart = Cart(seed)
    cart.add(b"apple", w=3)
    cart.demote_writer()
    cart.separate([cart.writer])
    cart.add(b"bread", w=1)
    cart.check_both_survive()


def test_fallback_node_becomes_a_replica_before_its_hint_is_delivered(seed: int) -> None:
    cart = Cart(seed)
    cart.demote_writer()
    cart.hold(is_handoff)
    cart.separate([cart.writer])
    cart.add(b"apple", w=1)
    cart.reconnect()
    cart.promote_writer()
    cart.add(b"bread", w=2)
    cart.check_both_survive()


def test_replica_loses_a_record_whose_other_copy_is_a_hint(seed: int) -> None:
    cart = Cart(seed)
    cart.hold(is_handoff)
    cart.hold(is_exchange)
    cart.separate([cart.writer], [cart.first, cart.second])
    cart.add(b"apple", w=2)
    host = cart.world.hosts[cart.writer]
    host.disk.garble(Family.RECORDS, NAME)
    cart.reconnect()
    cart.client(cart.writer).get(KEY)
    cart.until(lambda: host.incarnation.integrity.recovered)
    cart.add(b"bread", w=2)
    cart.check_both_survive()


def test_checker_excuses_only_the_dots_that_a_retired_actor_has_issued(seed: int) -> None:
    cart = Cart(seed)
    cart.add(b"apple", w=3)
    host, partition = cart.world.hosts[cart.writer], cart.world.partition_of(NAME)
    last = host.incarnation.replica.last_own(partition)
    host.disk.garble(Family.RECORDS, NAME)
    cart.client(cart.writer).get(KEY)
    cart.until(lambda: host.incarnation.integrity.recovered)
    assert host.incarnation.replica.last_own(partition).actor != last.actor
    assert host.losses.may_have_lost(partition, last)
    assert not host.losses.may_have_lost(partition, Dot(last.actor, last.counter + 1))
