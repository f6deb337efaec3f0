"""Tests that an incarnation's dots are contiguous, and used up only by stored writes."""

from __future__ import annotations

from kvnode.core.keys import Partition
from kvnode.core.replica.dots import DotIssuer, new_actor
from kvnode.core.versions.dvvset import Dot
from tests.unit.core.builders import WALL_MS

HERE, THERE = Partition(3), Partition(4)


def test_write_that_is_not_stored_leaves_no_gap_in_the_dots() -> None:
    issuer = DotIssuer(7)
    assert issuer.next(HERE) == Dot(7, 1)
    assert issuer.next(HERE) == Dot(7, 1)
    issuer.spend(HERE, Dot(7, 1))
    assert issuer.next(HERE) == Dot(7, 2)


def test_each_partition_has_its_own_counter() -> None:
    issuer = DotIssuer(7)
    issuer.spend(HERE, Dot(7, 1))
    assert issuer.next(THERE) == Dot(7, 1)


def test_older_dots_and_dots_of_other_actors_do_not_change_the_counter() -> None:
    issuer = DotIssuer(7)
    issuer.spend(HERE, Dot(7, 5))
    issuer.spend(HERE, Dot(8, 9))
    issuer.spend(HERE, Dot(7, 2))
    assert issuer.next(HERE) == Dot(7, 6)


def test_retired_actor_is_replaced_in_its_own_partition_only() -> None:
    first = new_actor(WALL_MS, 6)
    issuer, issued = DotIssuer(first), []
    for _ in range(100):
        issued.append(issuer.next(HERE))
        issuer.spend(HERE, issued[-1])
        issuer.retire(HERE)
    assert issued == sorted({*issued}), "a full context drops the retired actors first"
    assert {dot.counter for dot in issued} == {1}
    assert max(issued).actor < new_actor(WALL_MS + 60_000, 0), "a later process is younger"
    assert issuer.next(THERE) == Dot(first, 1)


def test_actor_without_a_write_is_not_retired() -> None:
    issuer = DotIssuer(7)
    issuer.retire(HERE)
    assert issuer.next(HERE) == Dot(7, 1)


def test_actor_ids_are_distinct_and_increase_across_incarnations() -> None:
    first, second = new_actor(WALL_MS, (1 << 64) - 1), new_actor(WALL_MS + 60_000, 0)
    assert 0 < first < second < 1 << 63
    assert new_actor(WALL_MS, 2) != new_actor(WALL_MS, 4)
    assert new_actor(0, 0) > 0
