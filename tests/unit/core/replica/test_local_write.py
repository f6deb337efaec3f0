"""Tests for touch in kvnode.core.replica.local_write, against a real replica."""

from __future__ import annotations

import pytest

from kvnode.core.replica.local_write import touch
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import memory_of, reaped_of
from kvnode.core.versions.counter_update import NeedsRemoteState
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from kvnode.core.versions.types.counter import first_writer_id
from kvnode.core.versions.types.table import visible
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    context,
    names,
    put,
    record,
    tombstone,
    topology,
    version,
)

LATER_MS = WALL_MS + 60_000
TOUCH = put(ms=5, expires_ms=LATER_MS, is_touch=True)


def owner(held: Record | None = None) -> Replica:
    """Return node 1 in a turn in which the key has the record `held`."""
    replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    data = None if held is None else encode(KEY, held)
    replica.begin({KEY: data}, frozenset(), WALL_MS, tombstones={KEY: None})
    return replica


def test_touch_needs_the_state_of_the_other_replicas_first() -> None:
    with pytest.raises(NeedsRemoteState):
        owner(record(version("b1"))).coordinate(TOUCH, NOW)


def test_value_found_on_other_replicas_is_touched_and_stored_locally() -> None:
    replica = owner()
    found = record(version("b1"), votes=((2, "b1"),))
    local = touch(replica, TOUCH._replace(found=found), NOW)
    assert names(local.record) == ["a1"]
    assert replica.peek(KEY) == local.record
    assert [vote.owner for vote in local.record.votes] == [2]
    assert replica.last_own(replica.trees.partition_of(KEY)).counter == 1


def test_touch_rereads_if_the_found_version_is_superseded_locally() -> None:
    replica = owner(record(tombstone("c1", ms=9), seen=context("b1", "c1")))
    with pytest.raises(NeedsRemoteState):
        replica.coordinate(TOUCH._replace(found=record(version("b1"))), NOW)


def test_unreadable_record_cannot_be_touched() -> None:
    replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    replica.begin({}, frozenset((KEY,)), WALL_MS, tombstones={KEY: None})
    with pytest.raises(UnreadableRecord):
        replica.coordinate(TOUCH._replace(found=record(version("b1"))), NOW)


def test_a_counter_can_be_touched() -> None:
    replica = owner()
    name = (first_writer_id(WALL_MS // 60_000) + 1).to_bytes(8) + (1).to_bytes(8)
    replica.coordinate(put(value=b"7", write_id=name, is_increment=True), NOW)
    local = replica.coordinate(TOUCH._replace(found=replica.peek(KEY)), NOW)
    told = visible(local.record, WALL_MS)[0]
    assert (told.value, told.expires_ms) == (b"7", LATER_MS)
    assert visible(local.record, LATER_MS)[0].is_tombstone


def test_missed_touch_is_accepted_after_the_expired_value_was_reaped() -> None:
    """This replica has reaped the value, and other replicas later send it the touch."""
    old = version("b1", ms=1, expires_ms=WALL_MS - 1)
    reaped = reaped_of(memory_of(record(old), 1))
    assert reaped is not None
    assert not reaped.outranks(version("c1", ms=1, write_id=old.write_id))
    deleted = reaped_of(memory_of(record(tombstone("b1", ms=1)), 1))
    assert deleted is not None
    assert deleted.outranks(version("c1", ms=1, write_id=old.write_id))
