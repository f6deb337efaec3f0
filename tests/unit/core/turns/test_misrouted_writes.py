"""Tests that writes for keys no longer replicated are refused."""

from __future__ import annotations

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages.events import (
    Outbox,
    PeerRequests,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Topology
from kvnode.core.turns.misrouted_writes import reject_misrouted
from kvnode.core.versions.hlc import HybridClock
from tests.unit.core.builders import (
    KEY,
    cart,
    generations_of_carts,
    record,
    replica_write,
    topology,
    version,
)

MADE, DROPPED, _ = generations_of_carts(5, n=1, r=1, w=1)
"""`carts` has n = 1, and all other keyspaces have n = 3."""


def at_place(place: int | None) -> StorageKey:
    """Return a key of `carts` whose partition has node 1 at this position, or not at all."""
    for number in range(1_000):
        key = cart(MADE, b"%d" % number)
        row = MADE.current_replicas(partition_of_key(key, MADE.partition_bits), 3)
        if (row.index(1) if 1 in row else None) == place:
            return key
    raise AssertionError("no such key")


def replica_at(members: Topology) -> Replica:
    return Replica(1, 9, members, HybridClock(max_skew_ms=60_000), NodeClock())


def write(number: int, key: StorageKey, *, fallback_for: int = 0) -> ReplicaWrite:
    sent = replica_write(record(version("a1", key=key)), id=number, key=key)
    return sent._replace(fallback_for=fallback_for)


def handled(replica: Replica, *writes: ReplicaWrite) -> tuple[list[int], list[int]]:
    """Return the ids of the writes that pass, and of those that are refused."""
    out = Outbox()
    left = reject_misrouted(replica, PeerRequests(2, writes), out)
    replies = out.peers.get(2, [])
    refused = [each.id for each in replies if isinstance(each, ReplicaWriteReply)]
    assert all(each.status is Status.REFUSED_EPOCH for each in replies)  # type: ignore[union-attr]
    return [each.id for each in left.writes], refused


def test_only_the_misrouted_write_is_refused() -> None:
    gone, held, elsewhere = at_place(1), at_place(0), at_place(None)
    writes = [write(1, held), write(2, gone), write(3, KEY), write(4, elsewhere)]
    unasked = write(0, gone)
    assert handled(replica_at(MADE), *writes, unasked) == ([1, 3, 4], [2])


def test_hinted_write_is_not_treated_as_misrouted() -> None:
    kept = write(1, at_place(1), fallback_for=3)
    assert handled(replica_at(MADE), kept) == ([1], [])


def test_no_write_is_misrouted_with_uniform_n_or_for_a_dropped_keyspace() -> None:
    gone = at_place(1)
    assert replica_at(MADE).is_misrouted(gone)
    assert not replica_at(DROPPED).is_misrouted(gone)
    assert not replica_at(topology(5)).is_misrouted(KEY)
