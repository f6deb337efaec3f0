"""Tests for which keys are fetched from the store before a turn."""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    Event,
    PeerDown,
    PeerReplies,
    PeerRequests,
    PeerUp,
    ReplicaRead,
    SyncedUpTo,
)
from kvnode.core.turns.prefetch import PrefetchKeys
from tests.support.core.single_node import ME, clock, ops, single_node
from tests.unit.core.builders import KEY, at, get, owned_by, put, record, replica_write, version


def test_each_key_that_a_turn_may_touch_is_fetched_once() -> None:
    others = [StorageKey(KEY + suffix) for suffix in (b"1", b"2", b"3", b"4")]
    events: list[Event] = [
        PeerRequests(
            2,
            writes=[replica_write(record(version("b1")), "b1")],
            reads=[ReplicaRead(1, others[0], at(1), b""), ReplicaRead(2, KEY, at(1), b"")],
            forwards=[put(key=others[1])],
        ),
        ops(gets=[get(key=others[2]), get()], puts=[put(key=others[3]), put()]),
        SyncedUpTo(1),
    ]
    assert single_node().node.plan(events).records == [
        KEY,
        others[0],
        others[1],
        others[2],
        others[3],
    ]


def test_client_requests_for_keys_of_other_nodes_fetch_no_record() -> None:
    host = single_node(members=5)
    owned = owned_by(host.node.topology, ME, is_owner=True)
    foreign = owned_by(host.node.topology, ME, is_owner=False)
    event = ops(gets=[get(key=owned), get(key=foreign)], puts=[put(key=foreign)])
    assert host.node.plan([event]).records == [owned]


def test_replies_and_peer_events_prefetch_nothing() -> None:
    events: list[Event] = [PeerReplies(2), PeerUp(2), PeerDown(2), clock(2, 1)]
    assert single_node().node.plan(events) == PrefetchKeys([], [], [])
