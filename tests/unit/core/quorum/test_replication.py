"""Tests for the messages and results of puts that a coordinator replicates as a batch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import Hints
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages import (
    ClientWrite,
    ErrorCode,
    Outbox,
    Outcome,
    PutResult,
    ReplicaWriteReply,
    SessionId,
    Status,
)
from kvnode.core.quorum.coordinator import Coordinator
from kvnode.core.quorum.read import ReadOp
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Transfer, TransferStage
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import Encoded, encode
from tests.unit.core.builders import (
    CLUSTER_KEY,
    SECOND_US,
    WALL_MS,
    at,
    context,
    coordinator_of,
    get,
    put,
    record,
    topology,
    version,
)

KEYS = [encode_key("default", b"%d" % number) for number in range(4)]
SESSION = SessionId(4)
FIRST = 101
"""The first operation id that the coordinator assigns."""


def puts(**changes: Any) -> list[ClientWrite]:
    return [
        put(str(number), id=number, key=key, ms=5, **changes) for number, key in enumerate(KEYS)
    ]


class Desk:
    """Node 1 of three. Each call is one turn, whose outbox is kept."""

    def __init__(
        self, held: Record | None = None, *, away: Sequence[int] = (), limits: Limits | None = None
    ) -> None:
        """`held` is the stored record of the first key."""
        self.replica = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
        fallback = Fallback(self.replica, Hints(bytes_max=1 << 20))
        self.desk = coordinator_of(
            self.replica, fallback, limits or Limits(), cluster_key=CLUSTER_KEY, first_id=100
        )
        self.store: dict[Any, Any] = dict.fromkeys(KEYS)
        if held is not None:
            self.store[KEYS[0]] = encode(KEYS[0], held)
        for node in (2, 3):
            if node not in away:
                self.desk.on_peer_up(node)

    def turn(self, act: Callable[[Coordinator], object], after_us: int = 10) -> list[Any]:
        """Run one turn and return the responses to the client."""
        self.out = Outbox()
        self.replica.begin(self.store, frozenset(), WALL_MS, tombstones=dict.fromkeys(KEYS))
        self.desk.begin(self.out, at(after_us), WALL_MS)
        act(self.desk)
        self.desk.end()
        for _, name, value in self.replica.end().changes:
            if name in self.store:
                self.store[name] = value
        return self.out.clients.get(SESSION, [])

    def write(self, requests: Sequence[ClientWrite]) -> list[Any]:
        return self.turn(lambda desk: desk.on_writes(SESSION, requests))

    def receive(self, node: int, number: int = FIRST, more: int = 3, **changes: Any) -> list[Any]:
        reply = ReplicaWriteReply(number, Status.DONE, Encoded(b""), more)._replace(**changes)
        return self.turn(lambda desk: desk.on_write_reply(node, reply))


def test_batch_is_sent_to_each_replica_and_its_puts_complete_together() -> None:
    desk = Desk()
    assert desk.write(puts()) == []
    sent = desk.out.peers
    assert [message.id for message in sent[2]] == [*range(FIRST, FIRST + 4)]
    assert sent[2] == sent[3]
    assert desk.out.held_peers == {1: [ReplicaWriteReply(FIRST, Status.DONE, Encoded(b""), 3)]}
    assert desk.desk.in_flight == 4
    assert desk.receive(2) == []
    results = desk.receive(1)
    assert [(result.id, result.acked, result.newer) for result in results] == [
        (number, (2, 1), 0) for number in range(4)
    ]
    assert all(result.context for result in results)
    assert desk.desk.in_flight == 0
    assert desk.receive(3) == []


def test_put_that_meets_siblings_shares_the_batch() -> None:
    held = record(version("b1", ms=9, key=KEYS[0]), version("c1", ms=9, key=KEYS[0]))
    desk = Desk(held)
    desk.write(puts())
    assert [message.id for message in desk.out.peers[2]] == [101, 102, 103, 104]
    assert [message.key for message in desk.out.peers[2]] == KEYS
    desk.receive(1)
    assert [bool(result.newer) for result in desk.receive(2)] == [True, False, False, False]


def test_put_leaves_the_batch_if_a_replica_returns_a_record_for_it() -> None:
    desk = Desk()
    desk.write(puts())
    desk.receive(1)
    newer = record(version("b1", ms=9, key=KEYS[1]), seen=context("a9", "b1"))
    assert desk.receive(2, FIRST + 1, 0, record=encode(KEYS[1], newer)) == []
    results = desk.receive(2, FIRST, 0) + desk.receive(2, FIRST + 2, 1)
    assert [result.id for result in results] == [0, 2, 3]
    (late,) = desk.receive(3, FIRST, 3)
    assert late.id == 1


def test_refusal_fails_only_the_refused_put_of_a_batch() -> None:
    desk = Desk()
    desk.write(puts())
    desk.receive(1)
    desk.receive(3, FIRST, 0, status=Status.REFUSED_INVALID)
    (failed,) = desk.receive(2, FIRST, 0, status=Status.REFUSED_INVALID)
    assert (failed.id, failed.outcome) == (0, Outcome.UNCERTAIN)
    assert [result.id for result in desk.receive(2, FIRST + 1, 2)] == [1, 2, 3]


@pytest.mark.parametrize("event", ["on_peer_down", "on_peer_suspect", "on_peer_up"])
def test_peer_state_change_splits_the_batch_into_single_puts(event: str) -> None:
    desk = Desk()
    desk.write(puts())
    desk.receive(1)
    desk.turn(lambda each: getattr(each, event)(3))
    results = [desk.receive(2, FIRST + number, 0) for number in range(4)]
    assert [(result.id, set(result.acked)) for (result,) in results] == [
        (number, {1, 2}) for number in range(4)
    ]


def test_batched_put_needs_pending_replicas_once_its_partition_starts_moving() -> None:
    desk = Desk()
    desk.write(puts())
    desk.receive(1)
    before = desk.replica.topology
    moved, *_ = [partition_of_key(key, before.partition_bits) for key in KEYS]
    moves = Transfer(moved, (4, 5, 6), TransferStage.FILLING, 2)
    after = replace(topology(6), epoch=2, owner_numbers=before.owner_numbers, transfers=(moves,))
    desk.replica.follow(after)
    assert desk.turn(lambda at_desk: at_desk.follow())[0].outcome is Outcome.UNCERTAIN
    assert [result.id for result in desk.receive(2)] == [1, 2, 3]


def test_unacknowledged_batch_fails_at_its_deadline() -> None:
    desk = Desk()
    desk.write(puts(deadline_us=at(2 * SECOND_US)))
    assert desk.turn(lambda _: None, after_us=SECOND_US + 50_000) == []
    failed = desk.turn(lambda _: None, after_us=3 * SECOND_US)
    assert sorted(result.id for result in failed) == [0, 1, 2, 3]
    assert {result.outcome for result in failed} == {Outcome.UNCERTAIN}


def test_each_put_of_a_batch_fails_at_its_own_deadline() -> None:
    desk, requests = Desk(), puts()
    requests[2] = requests[2]._replace(deadline_us=at(SECOND_US // 10))
    desk.write(requests)
    (failed,) = desk.turn(lambda _: None, after_us=SECOND_US // 8)
    assert (failed.id, failed.outcome) == (2, Outcome.UNCERTAIN)
    assert [result.id for result in desk.turn(lambda _: None, after_us=6 * SECOND_US)] == [0, 1, 3]


def test_both_parts_of_a_partly_acknowledged_batch_fail_at_their_deadline() -> None:
    desk = Desk()
    desk.write(puts())
    assert desk.receive(2, FIRST + 1, 1) == []
    failed = desk.turn(lambda _: None, after_us=6 * SECOND_US)
    assert sorted(result.id for result in failed) == [0, 1, 2, 3]


def test_refusal_that_claims_a_range_applies_to_its_first_write_only() -> None:
    desk = Desk()
    desk.write(puts())
    desk.receive(3, status=Status.REFUSED_INVALID)
    assert [result.id for result in desk.receive(2, status=Status.REFUSED_INVALID)] == [0]


def test_writes_beyond_the_limit_are_refused_within_one_frame() -> None:
    desk = Desk(limits=Limits(operations_in_flight=3))
    (refused,) = desk.write(puts())
    assert (refused.id, refused.code) == (3, ErrorCode.OVERLOADED)


def test_batched_put_can_be_traced_to_its_session_and_request() -> None:
    desk = Desk()
    desk.write(puts())
    requested = [desk.desk.origin_of(FIRST + number) for number in range(5)]
    assert requested == [*((SESSION, number) for number in range(4)), None]


def test_batch_completes_without_a_replica_that_is_down() -> None:
    desk = Desk(away=(3,))
    desk.write(puts())
    assert desk.receive(1) == []
    assert [type(result) for result in desk.receive(2)] == [PutResult] * 4


def test_puts_of_the_same_key_keep_their_order() -> None:
    desk = Desk(record(version("b1", ms=9, key=KEYS[0]), version("c1", ms=9, key=KEYS[0])))
    twice = [put("1", id=1, key=KEYS[0], ms=1), put("2", id=2, key=KEYS[0], ms=99), *puts()[1:]]
    desk.write(twice)
    assert [message.id for message in desk.out.peers[2] if message.key == KEYS[0]] == [101, 102]


def test_large_frame_is_replicated_in_several_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.core.quorum.write_coordinator._BATCH_MAX", 3)
    desk = Desk()
    desk.write(puts())
    assert [(ack.id, ack.more) for ack in desk.out.held_peers[1]] == [(FIRST, 2), (FIRST + 3, 0)]
    desk.receive(1)
    assert [result.id for result in desk.receive(2)] == [0, 1, 2, 3]


def test_ack_range_does_not_count_for_a_read_with_one_of_its_ids(monkeypatch) -> None:
    desk, calls = Desk(), []
    monkeypatch.setattr(ReadOp, "on_repaired", lambda *arguments: calls.append(arguments))
    desk.write(puts()[:1])
    desk.turn(lambda each: each.on_get(SESSION, get(key=KEYS[1])))
    desk.receive(2, FIRST, 1)
    assert calls == []
