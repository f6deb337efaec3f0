"""Writes that come for a copy which is gone: refused, unless their sender may know better."""

from __future__ import annotations

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages import Outbox, PeerRequests, ReplicaWrite, ReplicaWriteReply, Status
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology
from kvnode.core.turns.misrouted_writes import without_strays
from kvnode.core.versions.hlc import HybridClock
from tests.unit.core.builders import (
    KEY,
    cart,
    lives_of_carts,
    record,
    replica_write,
    topology,
    version,
)

MADE, DROPPED, _ = lives_of_carts(5, n=1, r=1, w=1)
"""`carts` has one copy, all else three."""


def at_place(place: int | None) -> StorageKey:
    """Return a key of carts in whose partition node 1 has this place; None: it has none."""
    for number in range(1_000):
        key = cart(MADE, b"%d" % number)
        row = MADE.row(partition_of_key(key, MADE.partition_bits), 3)
        if (row.index(1) if 1 in row else None) == place:
            return key
    raise AssertionError("no such key")


def replica_at(members: Topology) -> Replica:
    return Replica(1, 9, members, HybridClock(max_skew_ms=60_000), NodeClock())


def write(number: int, key: StorageKey, *, stand_in_for: int = 0) -> ReplicaWrite:
    sent = replica_write(record(version("a1", key=key)), id=number, key=key)
    return sent._replace(stand_in_for=stand_in_for)


def heard(replica: Replica, *writes: ReplicaWrite, epoch: int) -> tuple[list[int], list[int]]:
    """Return the ids of the writes that are left, and of those that are refused."""
    out = Outbox()
    left = without_strays(replica, PeerRequests(2, writes, epoch=epoch), out)
    replies = out.peers.get(2, [])
    refused = [each.id for each in replies if isinstance(each, ReplicaWriteReply)]
    assert all(each.status is Status.REFUSED_EPOCH for each in replies)  # type: ignore[union-attr]
    return [each.id for each in left.writes], refused


def test_a_write_is_refused_whose_copy_is_gone_and_all_others_are_left() -> None:
    gone, held, elsewhere = at_place(1), at_place(0), at_place(None)
    writes = [write(1, held), write(2, gone), write(3, KEY), write(4, elsewhere)]
    unasked = write(0, gone)
    for epoch in (0, MADE.epoch - 1, MADE.epoch):
        assert heard(replica_at(MADE), *writes, unasked, epoch=epoch) == ([1, 3, 4], [2])


def test_what_is_kept_for_another_is_left_to_who_keeps_it() -> None:
    kept = write(1, at_place(1), stand_in_for=3)
    assert heard(replica_at(MADE), kept, epoch=MADE.epoch) == ([1], [])


def test_who_goes_by_a_later_topology_is_believed_and_that_is_counted() -> None:
    replica = replica_at(MADE)
    assert heard(replica, write(1, at_place(1)), epoch=MADE.epoch + 1) == ([1], [])
    assert replica.early == 1


def test_where_all_have_as_many_copies_or_the_keyspace_is_no_more_nothing_strays() -> None:
    gone = at_place(1)
    assert replica_at(MADE).is_stray(gone)
    assert not replica_at(DROPPED).is_stray(gone)
    assert not replica_at(topology(5)).is_stray(KEY)
