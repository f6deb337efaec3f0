"""Tests for applying a touch on its coordinator."""

from __future__ import annotations

import pytest

from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.replica.tombstones import memory_of, reaped_of
from kvnode.core.versions.dvvset import Record, check
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from kvnode.core.versions.types.table import is_absence, visible
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import Change, RemoteRecord, Site
from kvnode.core.writes.touch import NO_SUCH_KEY, Touch
from kvproto.policy.counter_writers import first_writer_id
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    context,
    dot,
    names,
    put,
    record,
    stamp,
    tombstone,
    topology,
    version,
)

LATER_MS = WALL_MS + 60_000
TOUCH = put(ms=5, operation=Touch(LATER_MS))


def renew(state, write, first):
    """Return the record after a touch and its newest version, or None if it has no value."""
    change = write.operation.apply(write, state, Site(first, WALL_MS, 1 << 64, holds_all=True))
    return change and change[:2]


def after_reading(state: Record):
    return TOUCH._replace(remote=RemoteRecord(state, True))


def test_touch_changes_the_expiry_but_keeps_value_write_id_and_timestamp() -> None:
    old = version("a1", b"value", ms=1, expires_ms=WALL_MS + 1)
    held, new = renew(record(old), TOUCH, dot("b4"))
    check(held)
    assert new is not None
    assert (new.dot, new.expires_ms) == (dot("b4"), LATER_MS)
    assert (new.value, new.write_id, new.timestamp) == (old.value, old.write_id, old.timestamp)


def test_touch_renews_all_siblings_and_returns_the_newest() -> None:
    held, new = renew(
        record(version("a1", ms=1), version("c1", ms=3), tombstone("d1")), TOUCH, dot("b4")
    )
    assert names(held) == ["b4", "b5", "d1"]
    assert new is not None
    assert new.value == b"c1"


def test_repeated_or_late_touch_changes_nothing() -> None:
    once, _ = renew(record(version("a1")), TOUCH, dot("b4"))
    assert renew(once, TOUCH, dot("b5"))[0] == once
    earlier = TOUCH._replace(timestamp=TOUCH.timestamp - 1, operation=Touch(0))
    assert renew(once, earlier, dot("b5"))[0] == once


def test_touch_older_than_the_stored_version_changes_nothing() -> None:
    newer = record(version("a1", ms=900))
    held, newest = renew(newer, TOUCH, dot("b4"))
    assert held == newer
    assert newest == newer.versions[0]


def test_expired_or_deleted_value_cannot_be_touched() -> None:
    gone = record(tombstone("a1"), version("c1", expires_ms=WALL_MS))
    assert renew(gone, TOUCH, dot("b4")) is None


def test_outcome_reports_a_version_that_is_newer_than_the_touch() -> None:
    state = record(version("a1", ms=5))
    newer = [
        write.operation.outcome(write, Change(state, state.versions[0]), [state], WALL_MS).newer
        for write in (TOUCH._replace(timestamp=stamp(7)), TOUCH._replace(timestamp=stamp(4)))
    ]
    assert newer == [0, stamp(5)]


# ---- on a replica --------------------------------------------------------------------------------


def owner(held: Record | None = None) -> Replica:
    """Return node 1 in a turn in which the key has the record `held`."""
    replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    data = None if held is None else encode(KEY, held)
    replica.begin({KEY: data}, frozenset(), WALL_MS, tombstones={KEY: None})
    return replica


def test_touch_needs_the_state_of_the_other_replicas_first() -> None:
    assert owner(record(version("b1"))).coordinate(TOUCH, NOW) is None


def test_value_found_on_other_replicas_is_touched_and_stored_locally() -> None:
    replica = owner()
    found = record(version("b1"), votes=((2, "b1"),))
    local = replica.coordinate(after_reading(found), NOW)
    assert names(local.change.record) == ["a1"]
    assert replica.peek(KEY) == local.change.record
    assert [vote.owner for vote in local.change.record.votes] == [2]
    assert replica.last_own(replica.trees.partition_of(KEY)).counter == 1


def test_touch_rereads_if_the_found_version_is_superseded_locally() -> None:
    replica = owner(record(tombstone("c1", ms=9), seen=context("b1", "c1")))
    assert replica.coordinate(after_reading(record(version("b1"))), NOW) is None


def test_unreadable_record_cannot_be_touched() -> None:
    replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    replica.begin({}, frozenset((KEY,)), WALL_MS, tombstones={KEY: None})
    with pytest.raises(UnreadableRecord):
        replica.coordinate(after_reading(record(version("b1"))), NOW)


def test_a_counter_can_be_touched() -> None:
    replica = owner()
    name = (first_writer_id(WALL_MS + 60_000) + 1).to_bytes(8) + (1).to_bytes(8)
    replica.coordinate(put(operation=Increment(b"7"), write_id=name), NOW)
    local = replica.coordinate(after_reading(replica.peek(KEY)), NOW)
    seen = visible(local.change.record, WALL_MS)[0]
    assert (seen.value, seen.expires_ms) == (b"7", LATER_MS)
    assert visible(local.change.record, LATER_MS)[0].is_tombstone


@pytest.mark.parametrize("is_counter", [False, True])
def test_repeated_touch_finds_the_key_although_its_own_ttl_has_passed(is_counter: bool) -> None:
    replica = owner(None if is_counter else record(version("b1")))
    if is_counter:
        name = (first_writer_id(WALL_MS + 60_000) + 1).to_bytes(8) + (1).to_bytes(8)
        replica.coordinate(put(operation=Increment(b"7"), write_id=name), NOW)
    touched = replica.coordinate(after_reading(replica.peek(KEY)), NOW).change.record
    operation, site = TOUCH.operation, Site(dot("c1"), LATER_MS, 1 << 64, holds_all=True)

    assert operation.outcome_without_write(TOUCH, touched, LATER_MS) is None
    assert is_absence(operation.apply(TOUCH, touched, site).record, LATER_MS)
    another = TOUCH._replace(timestamp=TOUCH.timestamp + 1)
    assert operation.outcome_without_write(another, touched, LATER_MS) == NO_SUCH_KEY


def test_missed_touch_is_accepted_after_the_expired_value_was_reaped() -> None:
    """This replica has reaped the value, and other replicas later send it the touch."""
    old = version("b1", ms=1, expires_ms=WALL_MS - 1)
    reaped = reaped_of(memory_of(record(old), 1))
    assert reaped is not None
    assert not reaped.outranks(version("c1", ms=1, write_id=old.write_id))
    deleted = reaped_of(memory_of(record(tombstone("b1", ms=1)), 1))
    assert deleted is not None
    assert deleted.outranks(version("c1", ms=1, write_id=old.write_id))


@pytest.mark.parametrize(
    ("votes", "outcome"),
    [(["d1", "d1"], NO_SUCH_KEY), (["d1", "a1"], None), (["d1", "a1", "a1"], None)],
    ids=["delete wins", "undecided", "value wins"],
)
def test_touch_finds_no_key_if_its_value_has_lost_to_a_delete(votes, outcome) -> None:
    state = record(version("a1", ms=1), tombstone("d1", ms=2), votes=tuple(enumerate(votes, 1)))
    assert TOUCH.operation.outcome_without_write(TOUCH, state, WALL_MS) == outcome
