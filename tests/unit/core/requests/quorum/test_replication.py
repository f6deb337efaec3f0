"""Tests for the messages and results of puts that a coordinator replicates as a batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Outcome,
    PutResult,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.requests.quorum.read import ReadOp
from kvnode.core.ring.topology import Transfer, TransferStage
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded, encode
from tests.support.core.coordinator import SESSION, CoordinatorRig
from tests.unit.core.builders import (
    SECOND_US,
    at,
    context,
    get,
    put,
    record,
    topology,
    version,
)

KEYS = [encode_key("default", b"%d" % number) for number in range(4)]
FIRST = 101
"""The first operation id that the coordinator assigns."""


def puts(**changes: Any) -> list[ClientWrite]:
    return [
        put(str(number), id=number, key=key, ms=5, **changes) for number, key in enumerate(KEYS)
    ]


def batching(held: Record | None = None, **options: Any) -> CoordinatorRig:
    """Return node 1 of three. `held` is the stored record of the first key."""
    rig = CoordinatorRig(**options)
    rig.held = dict.fromkeys(KEYS)
    if held is not None:
        rig.held[KEYS[0]] = encode(KEYS[0], held)
    return rig


def write_all(rig: CoordinatorRig, requests: Sequence[ClientWrite]) -> list[Any]:
    return rig.turn(lambda it: it.on_writes(SESSION, requests))


def acknowledge(
    rig: CoordinatorRig, node: int, number: int = FIRST, more: int = 3, **changes: Any
) -> list[Any]:
    reply = ReplicaWriteReply(number, Status.DONE, Encoded(b""), more)._replace(**changes)
    return rig.turn(lambda it: it.on_write_reply(node, reply))


def test_batch_is_sent_to_each_replica_and_its_puts_complete_together() -> None:
    rig = batching()
    assert write_all(rig, puts()) == []
    sent = rig.out.peers
    assert [message.id for message in sent[2]] == [*range(FIRST, FIRST + 4)]
    assert sent[2] == sent[3]
    assert rig.out.held_peers == {1: [ReplicaWriteReply(FIRST, Status.DONE, Encoded(b""), 3)]}
    assert rig.coordinator.in_flight == 4
    assert acknowledge(rig, 2) == []
    results = acknowledge(rig, 1)
    assert [(result.id, result.acked, result.newer) for result in results] == [
        (number, (2, 1), 0) for number in range(4)
    ]
    assert all(result.context for result in results)
    assert rig.coordinator.in_flight == 0
    assert acknowledge(rig, 3) == []


def test_put_that_meets_siblings_shares_the_batch() -> None:
    held = record(version("b1", ms=9, key=KEYS[0]), version("c1", ms=9, key=KEYS[0]))
    rig = batching(held)
    write_all(rig, puts())
    assert [message.id for message in rig.out.peers[2]] == [101, 102, 103, 104]
    assert [message.key for message in rig.out.peers[2]] == KEYS
    acknowledge(rig, 1)
    assert [bool(result.newer) for result in acknowledge(rig, 2)] == [True, False, False, False]


def test_put_leaves_the_batch_if_a_replica_returns_a_record_for_it() -> None:
    rig = batching()
    write_all(rig, puts())
    acknowledge(rig, 1)
    newer = record(version("b1", ms=9, key=KEYS[1]), seen=context("a9", "b1"))
    assert acknowledge(rig, 2, FIRST + 1, 0, record=encode(KEYS[1], newer)) == []
    results = acknowledge(rig, 2, FIRST, 0) + acknowledge(rig, 2, FIRST + 2, 1)
    assert [result.id for result in results] == [0, 2, 3]
    (late,) = acknowledge(rig, 3, FIRST, 3)
    assert late.id == 1


def test_refusal_fails_only_the_refused_put_of_a_batch() -> None:
    rig = batching()
    write_all(rig, puts())
    acknowledge(rig, 1)
    acknowledge(rig, 3, FIRST, 0, status=Status.REFUSED_INVALID)
    (failed,) = acknowledge(rig, 2, FIRST, 0, status=Status.REFUSED_INVALID)
    assert (failed.id, failed.outcome) == (0, Outcome.UNCERTAIN)
    assert [result.id for result in acknowledge(rig, 2, FIRST + 1, 2)] == [1, 2, 3]


@pytest.mark.parametrize("event", ["on_peer_down", "on_peer_suspect", "on_peer_up"])
def test_peer_state_change_splits_the_batch_into_single_puts(event: str) -> None:
    rig = batching()
    write_all(rig, puts())
    acknowledge(rig, 1)
    rig.turn(lambda each: getattr(each, event)(3))
    results = [acknowledge(rig, 2, FIRST + number, 0) for number in range(4)]
    assert [(result.id, set(result.acked)) for (result,) in results] == [
        (number, {1, 2}) for number in range(4)
    ]


def test_batched_put_needs_pending_replicas_once_its_partition_starts_moving() -> None:
    rig = batching()
    write_all(rig, puts())
    acknowledge(rig, 1)
    before = rig.replica.topology
    moved, *_ = [partition_of_key(key, before.partition_bits) for key in KEYS]
    moves = Transfer(moved, (4, 5, 6), TransferStage.FILLING, 2)
    after = replace(topology(6), epoch=2, owner_numbers=before.owner_numbers, transfers=(moves,))
    rig.replica.follow(after)
    assert rig.turn(lambda at_desk: at_desk.follow())[0].outcome is Outcome.UNCERTAIN
    assert [result.id for result in acknowledge(rig, 2)] == [1, 2, 3]


def test_unacknowledged_batch_fails_at_its_deadline() -> None:
    rig = batching()
    write_all(rig, puts(deadline_us=at(2 * SECOND_US)))
    assert rig.turn(lambda _: None, after_us=SECOND_US + 50_000) == []
    failed = rig.turn(lambda _: None, after_us=3 * SECOND_US)
    assert sorted(result.id for result in failed) == [0, 1, 2, 3]
    assert {result.outcome for result in failed} == {Outcome.UNCERTAIN}


def test_each_put_of_a_batch_fails_at_its_own_deadline() -> None:
    rig, requests = batching(), puts()
    requests[2] = requests[2]._replace(deadline_us=at(SECOND_US // 10))
    write_all(rig, requests)
    (failed,) = rig.turn(lambda _: None, after_us=SECOND_US // 8)
    assert (failed.id, failed.outcome) == (2, Outcome.UNCERTAIN)
    assert [result.id for result in rig.turn(lambda _: None, after_us=6 * SECOND_US)] == [0, 1, 3]


def test_both_parts_of_a_partly_acknowledged_batch_fail_at_their_deadline() -> None:
    rig = batching()
    write_all(rig, puts())
    assert acknowledge(rig, 2, FIRST + 1, 1) == []
    failed = rig.turn(lambda _: None, after_us=6 * SECOND_US)
    assert sorted(result.id for result in failed) == [0, 1, 2, 3]


def test_refusal_that_claims_a_range_applies_to_its_first_write_only() -> None:
    rig = batching()
    write_all(rig, puts())
    acknowledge(rig, 3, status=Status.REFUSED_INVALID)
    assert [result.id for result in acknowledge(rig, 2, status=Status.REFUSED_INVALID)] == [0]


def test_writes_beyond_the_limit_are_refused_within_one_frame() -> None:
    rig = batching(operations_in_flight=3)
    (refused,) = write_all(rig, puts())
    assert (refused.id, refused.code) == (3, ErrorCode.OVERLOADED)


def test_batched_put_can_be_traced_to_its_session_and_request() -> None:
    rig = batching()
    write_all(rig, puts())
    requested = [rig.coordinator.origin_of(FIRST + number) for number in range(5)]
    assert requested == [*((SESSION, number) for number in range(4)), None]


def test_batch_completes_without_a_replica_that_is_down() -> None:
    rig = batching(away=(3,))
    write_all(rig, puts())
    assert acknowledge(rig, 1) == []
    assert [type(result) for result in acknowledge(rig, 2)] == [PutResult] * 4


def test_puts_of_the_same_key_keep_their_order() -> None:
    rig = batching(record(version("b1", ms=9, key=KEYS[0]), version("c1", ms=9, key=KEYS[0])))
    twice = [put("1", id=1, key=KEYS[0], ms=1), put("2", id=2, key=KEYS[0], ms=99), *puts()[1:]]
    write_all(rig, twice)
    assert [message.id for message in rig.out.peers[2] if message.key == KEYS[0]] == [101, 102]


def test_large_frame_is_replicated_in_several_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.core.requests.quorum.write_coordinator._BATCH_MAX", 3)
    rig = batching()
    write_all(rig, puts())
    assert [(ack.id, ack.more) for ack in rig.out.held_peers[1]] == [(FIRST, 2), (FIRST + 3, 0)]
    acknowledge(rig, 1)
    assert [result.id for result in acknowledge(rig, 2)] == [0, 1, 2, 3]


def test_ack_range_does_not_count_for_a_read_with_one_of_its_ids(monkeypatch) -> None:
    rig, calls = batching(), []
    monkeypatch.setattr(ReadOp, "on_repaired", lambda *arguments: calls.append(arguments))
    write_all(rig, puts()[:1])
    rig.turn(lambda each: each.on_get(SESSION, get(key=KEYS[1])))
    acknowledge(rig, 2, FIRST, 1)
    assert calls == []
