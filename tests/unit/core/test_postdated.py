"""What a delete that was reaped had postdated, at owners that no longer know of it."""

from __future__ import annotations

import pytest

from kvnode.core.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages import WriteKind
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
    """An owner with what its store holds of one key, and of its node."""

    def __init__(self, held: Record = EMPTY) -> None:
        self.replica = Replica(1, 9, topology(), HybridClock(max_skew_ms=SKEW_MS), NodeClock())
        self.data: bytes | None = encode(KEY, held) if held.versions else None
        self.node: bytes | None = None
        for each in held.versions:
            self.sees(each.dot)

    def sees(self, *dots: Dot) -> Owner:
        for each in dots:
            self.replica.floors.add(self.replica.trees.partition_of(KEY), each)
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
def test_a_delete_that_comes_back_beside_a_value_is_taken_back(ms: int) -> None:
    """Elsewhere both are in conflict: the value may have been acknowledged, and goes to the log."""
    owner = Owner().sees(dot("a1"), dot("a2"))
    conflict = record(DELETE, version("b1", ms=ms))
    told = owner.merge(conflict, WriteKind.REPAIR)
    assert owner.held == told == conflict


def test_a_delete_that_comes_back_alone_is_gone() -> None:
    owner = Owner().sees(dot("a1"), dot("a2"))
    told = owner.merge(record(DELETE), WriteKind.REPAIR)
    assert owner.held == EMPTY
    assert not told.versions
    assert covers(told.context, DELETE.dot)


def test_a_delete_is_taken_back_that_covers_what_no_floor_here_does() -> None:
    """Else whoever told of it would drop it, too, and nobody knew of that any more."""
    owner = Owner().sees(dot("a1"), dot("a2"))
    wider = Record(Context({**context("a2").vector, dot("b1").actor: 1}), (DELETE,), ())
    told = owner.merge(wider, WriteKind.REPAIR)
    assert owner.held == told == wider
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
def test_older_absence_is_kept_since_it_may_cover_what_no_floor_does(
    late: Version, is_kept: bool
) -> None:
    """It goes as others do: once the floors of all owners cover its context."""
    owner = Owner(record(DELETE))
    owner.merge(Record(context("a2"), (), ()), WriteKind.REPAIR)
    told = owner.merge(record(late), WriteKind.REPAIR)
    assert owner.held.versions == told.versions == (late,) * is_kept


def test_what_was_reaped_counts_beside_an_older_delete_and_once_that_is_reaped() -> None:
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


def test_what_was_reaped_does_not_count_where_the_key_was_written_since() -> None:
    owner = Owner(record(DELETE))
    owner.merge(Record(context("a2"), (), ()), WriteKind.REPAIR)
    new = tombstone("c7", ms=-1, is_explicit=True)
    owner.merge(record(new), WriteKind.REPAIR)
    owner.merge(record(OLD), WriteKind.HANDOFF)
    assert owner.held.versions == (OLD, new)


def test_a_record_that_goes_since_another_owner_has_reaped_it_is_remembered() -> None:
    """An old put stood beside the tombstone; another one, of another stand-in, is yet to come."""
    owner = Owner(record(DELETE, OLD))
    owner.merge(Record(context("a2", "b1"), (), ()), WriteKind.REPAIR)
    assert owner.held == EMPTY
    owner.merge(record(OLDER), WriteKind.HANDOFF)
    assert owner.held == EMPTY


def test_a_clients_write_is_taken_whatever_was_reaped_beside_it() -> None:
    owner = Owner(record(DELETE))
    owner.merge(Record(context("a2"), (), ()), WriteKind.REPAIR)
    owner.merge(record(OLD, OLDER), WriteKind.WRITE)
    assert OLD in owner.held.versions
