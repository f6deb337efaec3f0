"""Tests for older writes that reach a replica after it has reaped a newer delete."""

from __future__ import annotations

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import WriteKind
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import EMPTY, Context, Dot, Record, Version, covers
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import decode, encode
from tests.unit.core.builders import (
    KEY,
    NOW,
    WALL_MS,
    context,
    dot,
    record,
    replica_write,
    tombstone,
    topology,
    version,
)

DELETE = tombstone("a2", ms=-5)
OLD = version("b1", ms=-9)
OLDER = version("c1", ms=-10)
SKEW_MS = 60_000


class Owner:
    """A replica with the stored record and tombstone index entry of one key."""

    def __init__(self, held: Record = EMPTY) -> None:
        self.replica = Replica(1, 9, topology(), HybridClock(max_skew_ms=SKEW_MS), NodeClock())
        self.data: bytes | None = encode(KEY, held) if held.versions else None
        self.node: bytes | None = None
        for each in held.versions:
            self.sees(each.dot)

    def sees(self, *dots: Dot) -> Owner:
        for each in dots:
            self.replica.node_clock.add(self.replica.trees.partition_of(KEY), each)
        return self

    def merge(self, state: Record, kind: WriteKind) -> Record:
        found: dict[StorageKey, bytes | None] = {KEY: self.data}
        self.replica.begin(found, frozenset(), WALL_MS, tombstones={KEY: self.node})
        reply = self.replica.on_write(replica_write(state)._replace(kind=kind), NOW)
        for family, key, value in self.replica.end().changes:
            if key == KEY and family is Family.RECORDS:
                self.data = value
            elif key == KEY and family is Family.TOMBSTONES:
                self.node = value
        return decode(KEY, reply.record) if reply.record else state

    @property
    def held(self) -> Record:
        return decode(KEY, self.data) if self.data else EMPTY


@pytest.mark.parametrize("ms", [-9, -1], ids=["older", "newer"])
def test_reaped_delete_is_restored_if_it_returns_with_a_sibling_value(ms: int) -> None:
    """The two conflict on other replicas. The value may be acknowledged, so it must be logged."""
    owner = Owner().sees(dot("a1"), dot("a2"))
    conflict = record(DELETE, version("b1", ms=ms))
    reported = owner.merge(conflict, WriteKind.REPAIR)
    assert owner.held == reported == conflict


def test_reaped_delete_that_returns_alone_is_discarded() -> None:
    owner = Owner().sees(dot("a1"), dot("a2"))
    reported = owner.merge(record(DELETE), WriteKind.REPAIR)
    assert owner.held == EMPTY
    assert not reported.versions
    assert covers(reported.context, DELETE.dot)


def test_reaped_delete_is_restored_if_its_context_exceeds_the_local_node_clock() -> None:
    """Otherwise the sender would drop it too, and the extra context would be lost."""
    owner = Owner().sees(dot("a1"), dot("a2"))
    wider = Record(Context({**context("a2").vector, dot("b1").actor: 1}), (DELETE,), ())
    reported = owner.merge(wider, WriteKind.REPAIR)
    assert owner.held == reported == wider
    owner.sees(dot("b1"))
    owner.merge(Record(wider.context, (), ()), WriteKind.REPAIR)
    owner.merge(wider, WriteKind.REPAIR)
    assert owner.held == EMPTY


@pytest.mark.parametrize(
    ("late", "is_kept"),
    [
        (tombstone("c7", ms=-8), True),
        (version("c7", ms=-8, expires_ms=WALL_MS - SKEW_MS), True),
        (version("c7", ms=-8, expires_ms=WALL_MS - SKEW_MS + 1), False),
    ],
    ids=["deleted", "over by every clock", "expired"],
)
def test_older_tombstone_or_long_expired_value_is_kept_after_a_reap(
    late: Version, is_kept: bool
) -> None:
    """It may cover unseen dots. It is reaped normally, once all node clocks cover its context."""
    owner = Owner(record(DELETE))
    owner.merge(Record(context("a2"), (), ()), WriteKind.REPAIR)
    reported = owner.merge(record(late), WriteKind.REPAIR)
    assert owner.held.versions == reported.versions == (late,) * is_kept


def test_reaped_delete_outranks_older_hints_while_and_after_an_older_tombstone_exists() -> None:
    owner = Owner(record(DELETE))
    late = record(tombstone("c7", ms=-20))
    for state in (Record(context("a2"), (), ()), late):
        owner.merge(state, WriteKind.REPAIR)
    owner.merge(record(OLD), WriteKind.HANDOFF)
    assert owner.held.versions == late.versions
    owner.merge(Record(context("b1", "c7"), (), ()), WriteKind.REPAIR)
    assert owner.held == EMPTY
    owner.merge(record(version("d1", ms=-9)), WriteKind.HANDOFF)
    assert owner.held == EMPTY


def test_reaped_delete_no_longer_outranks_hints_once_the_key_is_written_again() -> None:
    owner = Owner(record(DELETE))
    owner.merge(Record(context("a2"), (), ()), WriteKind.REPAIR)
    new = tombstone("c7", ms=-1, is_explicit=True)
    owner.merge(record(new), WriteKind.REPAIR)
    owner.merge(record(OLD), WriteKind.HANDOFF)
    assert owner.held.versions == (OLD, new)


def test_record_removed_because_another_replica_reaped_it_is_remembered() -> None:
    """The tombstone had an old put as a sibling. Another fallback has yet to deliver another."""
    owner = Owner(record(DELETE, OLD))
    owner.merge(Record(context("a2", "b1"), (), ()), WriteKind.REPAIR)
    assert owner.held == EMPTY
    owner.merge(record(OLDER), WriteKind.HANDOFF)
    assert owner.held == EMPTY


def test_client_write_is_accepted_despite_a_newer_reaped_delete() -> None:
    owner = Owner(record(DELETE))
    owner.merge(Record(context("a2"), (), ()), WriteKind.REPAIR)
    owner.merge(record(OLD, OLDER), WriteKind.WRITE)
    assert OLD in owner.held.versions
