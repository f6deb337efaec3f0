"""Tests that storing a streamed record has the same result as merging it."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import Status, WriteKind
from kvnode.core.replica.streamed_records import store_streamed
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.record import Encoded, encode
from tests.support.core.replica import PARTITION, ReplicaRig
from tests.unit.core.builders import KEY, context, dot, names, record, tombstone, version

LONE = record(version("b1"))
SIBLINGS = record(version("b1"), version("c1"))
DELETED = record(tombstone("b2"), seen=context("b2"))


def copy(owner: ReplicaRig, data: Encoded) -> bool:
    owner.begin()
    has_room = store_streamed(owner.replica, {KEY: data})
    owner.end()
    return has_room


@pytest.mark.parametrize("held", [EMPTY, LONE, SIBLINGS, record(version("a1"))], ids=names)
@pytest.mark.parametrize("sent", [LONE, SIBLINGS, DELETED], ids=names)
@pytest.mark.parametrize("seen", ["", "b1"])
def test_streamed_record_has_the_same_effect_as_a_repair(
    held: Record, sent: Record, seen: str
) -> None:
    copied, repaired = ReplicaRig(), ReplicaRig()
    for owner in (copied, repaired):
        if held.versions:
            owner.holding(held)
        if seen:
            owner.replica.node_clock.add(PARTITION, dot(seen))
    assert copy(copied, encode(KEY, sent))
    assert repaired.write(sent, kind=WriteKind.REPAIR).status is Status.DONE
    assert copied.held() == repaired.held()
    roots = [owner.replica.trees.root(PARTITION, 1) for owner in (copied, repaired)]
    assert roots[0] == roots[1]


def test_damaged_streamed_record_is_skipped() -> None:
    owner, data = ReplicaRig(), encode(KEY, LONE)
    assert copy(owner, Encoded(data[:-1] + bytes((data[-1] ^ 1,))))
    assert owner.held() == EMPTY


def test_only_streamed_deletes_are_accepted_when_the_disk_is_full() -> None:
    owner = ReplicaRig()
    owner.replica.refuses = Status.REFUSED_FULL
    for state in (LONE, SIBLINGS):
        assert not copy(owner, encode(KEY, state))
        assert owner.held() == EMPTY
    assert copy(owner, encode(KEY, DELETED))
    assert owner.held() == DELETED
