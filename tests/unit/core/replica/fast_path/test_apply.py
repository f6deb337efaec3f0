"""Tests for the side effects of a fast-path write, and for when the fast path declines."""

from __future__ import annotations

from kvnode.core.messages import Status
from kvnode.core.replica.fast_path.apply import FastPath
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from tests.unit.core.builders import (
    KEY,
    NOW,
    SECOND_US,
    WALL_MS,
    at,
    put,
    record,
    replica_write,
    topology,
    version,
)

WRITE = replica_write(record(version("b1", ms=5)), "b1")


def owner(data: bytes | None = None, *, unreadable: bool = False) -> FastPath:
    replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    replica.begin({KEY: data}, frozenset((KEY,) if unreadable else ()), WALL_MS)
    return replica


def test_fast_write_updates_the_node_clock_hash_tree_and_unsynced_keys() -> None:
    replica = owner()
    partition = replica.trees.partition_of(KEY)
    assert replica.take(WRITE)
    assert replica.floors.has_seen(partition, Dot(2, 1))
    assert replica.trees.root(partition, 3) != 0
    assert replica.is_dirty(KEY)
    assert replica.peek(KEY).versions == (version("b1", ms=5),)
    assert not replica.take(WRITE)  # already stored


def test_unreadable_record_late_write_and_full_disk_take_the_general_path() -> None:
    assert not owner(unreadable=True).take(WRITE)
    assert not owner(encode(KEY, record(version("b1")))[:-1]).take(WRITE)
    assert owner().renew(put(), at(5 * SECOND_US)) is None  # A late write gets no vote.
    full = owner()
    full.refuses = Status.REFUSED_FULL
    assert full.renew(put(), NOW) is None
    assert not full.take(WRITE)


def test_each_coordinated_fast_write_gets_the_next_dot() -> None:
    replica = owner()
    dots = [replica.renew(put(str(ms), ms=ms), NOW) for ms in (1, 2)]
    assert [each and each.dot for each in dots] == [Dot(1, 1), Dot(1, 2)]
