"""Tests for the steps that settle one conflict, one response at a time."""

from __future__ import annotations

from typing import Any

import pytest

from kvnode.core.jobs.conflicts.pruning import digest
from kvnode.core.jobs.conflicts.settlement import Settlement
from kvnode.core.messages.background import (
    Fence,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.messages.events import ReplicaWrite, ReplicaWriteReply, Status, WriteKind
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import decode, encode
from kvnode.core.versions.resolve import SettlementDecision
from tests.support.core.services import TaskRig
from tests.unit.core.builders import KEY, SECOND_US, WALL_MS, dots, record, version

A1, B1 = version("a1", ms=1), version("b1", ms=2)
BOTH = record(A1, B1, votes=((1, "a1"),))
VERDICT = SettlementDecision(A1, dots("b1"), "a rule")
OWNERS = (1, 2, 3)


class Talk:
    """Drives a Settlement on node 1 and returns the messages that each step sends.

    The tests see the id 7 in every request, and their responses go to the latest request.
    """

    def __init__(self, state: Record = BOTH) -> None:
        self.rig, self.state, self.number = TaskRig(), state, 0
        self.one = Settlement(self.rig.runner, KEY, OWNERS, here=1, epoch=4)
        self.rig.start(self.one.compare(Resolve.MAJORITY))
        assert self.take() == [(1, StateRequest(7, KEY, 4, b""))]

    def take(self) -> list[tuple[int, Any]]:
        sent, self.rig.sent = self.rig.sent, []
        self.number = sent[-1][1].id if sent else self.number
        return [(node, message._replace(id=7)) for node, message in sent]

    def respond(self, sender: int, response: Any, number: int = 0) -> list[tuple[int, Any]]:
        self.rig.respond(sender, response._replace(id=number or self.number))
        return self.take()

    @property
    def result(self) -> bool | None:
        """The result of `compare` or `prune`, or None while that is waiting."""
        return self.rig.results.get(None)

    def own(self) -> list[tuple[int, Any]]:
        return self.respond(1, StateResponse(7, True, 11, False, encode(KEY, self.state)))

    def same(self, sender: int) -> list[tuple[int, Any]]:
        return self.respond(sender, StateResponse(7, True, 10 + sender, True, b""))

    def other(self, sender: int, state: Record) -> list[tuple[int, Any]]:
        return self.respond(sender, StateResponse(7, True, 10 + sender, False, encode(KEY, state)))

    def agree(self) -> None:
        self.own()
        self.same(2)
        self.same(3)
        assert self.result is True

    def log(self) -> list[tuple[int, Any]]:
        self.agree()
        self.rig.results.clear()
        self.rig.start(self.one.prune(VERDICT, WALL_MS, 2))
        return self.take()


def repaired(messages: list[tuple[int, Any]]) -> dict[int, Record]:
    assert all(isinstance(m, ReplicaWrite) and m.kind is WriteKind.REPAIR for _, m in messages)
    return {node: decode(KEY, message.record) for node, message in messages}


def test_other_replicas_are_queried_once_the_local_record_shows_a_conflict() -> None:
    conversation = Talk()
    mine = digest(encode(KEY, BOTH))
    assert conversation.own() == [(node, StateRequest(7, KEY, 4, mine)) for node in (2, 3)]


def test_settlement_ends_if_there_is_no_conflict_or_a_replica_is_unproven() -> None:
    conversation = Talk(record(A1))
    assert conversation.own() == []
    assert conversation.result is False
    for sender in OWNERS:
        conversation = Talk()
        if sender != 1:
            conversation.own()
        conversation.respond(sender, StateResponse(7, False, 0, False, b""))
        assert conversation.result is False


def test_each_replica_is_fenced_by_the_state_it_reported() -> None:
    fences = {
        node: request.fence for node, request in Talk().log() if isinstance(request, LogLosers)
    }
    mine = digest(encode(KEY, BOTH))
    assert fences == {node: Fence(4, 10 + node, mine) for node in OWNERS}


def test_all_replicas_prune_once_w_distinct_replicas_have_logged() -> None:
    conversation = Talk()
    conversation.log()
    assert conversation.respond(2, LoggedResponse(7, True)) == []
    assert conversation.respond(2, LoggedResponse(7, True)) == []
    assert conversation.respond(3, LoggedResponse(7, False)) == []
    prunes = conversation.respond(1, LoggedResponse(7, True))
    assert [node for node, _ in prunes] == list(OWNERS)
    assert all(isinstance(m, Prune) and m.losers == VERDICT.losers for _, m in prunes)


def test_settlement_ends_without_pruning_if_fewer_than_w_replicas_log() -> None:
    conversation = Talk()
    conversation.log()
    for node, is_done in zip(OWNERS, (True, False, False), strict=True):
        assert conversation.respond(node, LoggedResponse(7, is_done)) == []
    assert conversation.result is False


@pytest.mark.parametrize("is_done", [True, False])
def test_prune_succeeds_if_any_replica_has_removed_the_losers(is_done: bool) -> None:
    conversation = Talk()
    conversation.log()
    conversation.respond(1, LoggedResponse(7, True))
    conversation.respond(2, LoggedResponse(7, True))
    conversation.respond(1, PrunedResponse(7, False))
    conversation.respond(2, PrunedResponse(7, False))
    assert conversation.result is None
    conversation.respond(3, PrunedResponse(7, is_done))
    assert conversation.result is is_done


def test_responses_for_other_steps_are_ignored() -> None:
    conversation = Talk()
    earlier = conversation.number
    assert conversation.same(2) == []  # unrequested, because the local state has not arrived yet
    assert not conversation.one.digest
    conversation.log()
    for node in OWNERS:
        assert conversation.respond(node, LoggedResponse(7, True), earlier) == []
    assert conversation.result is None


def test_settlement_ends_after_ten_seconds_if_a_replica_does_not_respond() -> None:
    conversation = Talk()
    conversation.own()
    conversation.same(2)
    conversation.rig.advance(10 * SECOND_US)
    assert (conversation.result, conversation.take()) == (False, [])


def test_differing_records_are_merged_and_sent_to_the_stale_replicas() -> None:
    conversation = Talk()
    conversation.own()
    conversation.same(2)
    theirs = record(B1, votes=((3, "b1"),))
    joined = record(A1, B1, votes=((1, "a1"), (3, "b1")))
    assert repaired(conversation.other(3, theirs)) == dict.fromkeys(OWNERS, joined)
    assert conversation.result is None


def test_replica_that_already_has_the_merged_record_is_not_repaired() -> None:
    conversation = Talk()
    conversation.own()
    conversation.same(2)
    joined = record(A1, B1, votes=((1, "a1"), (3, "b1")))
    assert set(repaired(conversation.other(3, joined))) == {1, 2}


def test_record_returned_by_a_repaired_replica_is_applied_locally() -> None:
    conversation = Talk()
    conversation.own()
    conversation.same(2)
    conversation.respond(3, StateResponse(7, True, 13, False, b""))
    known = encode(KEY, record(A1, seen=BOTH.context))
    sent = conversation.respond(3, ReplicaWriteReply(7, Status.DONE, known))
    assert repaired(sent) == {1: record(A1, seen=BOTH.context)}
    assert conversation.result is False


def test_damaged_record_or_dot_with_two_payloads_is_not_propagated() -> None:
    for broken in (encode(KEY, record(A1, version("b1", b"?", 2))), b"damaged"):
        conversation = Talk()
        conversation.own()
        conversation.same(2)
        assert conversation.respond(3, StateResponse(7, True, 13, False, broken)) == []
        assert conversation.result is False
