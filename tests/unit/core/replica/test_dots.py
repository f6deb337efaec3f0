"""The dots of one life: contiguous, and spent only once a write is stored."""

from __future__ import annotations

from kvnode.core.keys import Partition
from kvnode.core.replica.dots import DotIssuer, new_actor
from kvnode.core.versions.dvvset import Dot
from tests.unit.core.builders import WALL_MS, put

HERE, THERE = Partition(3), Partition(4)


def test_a_write_that_is_not_stored_leaves_no_gap() -> None:
    issuer = DotIssuer(7)
    assert issuer.seal_next(put(), HERE, memory=b"").dot == Dot(7, 1)
    assert issuer.seal_next(put(), HERE, memory=b"").dot == Dot(7, 1)
    issuer.spend(HERE, Dot(7, 1))
    assert issuer.seal_next(put(), HERE, memory=b"").dot == Dot(7, 2)


def test_partitions_count_apart() -> None:
    issuer = DotIssuer(7)
    issuer.spend(HERE, Dot(7, 1))
    assert issuer.seal_next(put(), THERE, memory=b"").dot == Dot(7, 1)


def test_others_dots_and_older_ones_move_no_counter() -> None:
    issuer = DotIssuer(7)
    issuer.spend(HERE, Dot(7, 5))
    issuer.spend(HERE, Dot(8, 9))
    issuer.spend(HERE, Dot(7, 2))
    assert issuer.seal_next(put(), HERE, memory=b"").dot == Dot(7, 6)


def test_the_actor_of_a_later_life_is_greater_and_no_two_are_the_same() -> None:
    first, second = new_actor(WALL_MS, (1 << 64) - 1), new_actor(WALL_MS + 60_000, 0)
    assert 0 < first < second < 1 << 63
    assert new_actor(WALL_MS, 2) != new_actor(WALL_MS, 4)
    assert new_actor(0, 0) > 0
