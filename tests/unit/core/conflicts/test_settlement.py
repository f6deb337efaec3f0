"""Tests for the state machine that settles one conflict, one response at a time."""

from __future__ import annotations

from typing import Any

from kvnode.core.background_messages import (
    Fence,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    SettleResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.conflicts.pruning import digest
from kvnode.core.conflicts.settlement import Settlement, SettlementStage
from kvnode.core.messages import Outbox, ReplicaWrite, ReplicaWriteReply, Status, WriteKind
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import decode, encode
from kvnode.core.versions.resolve import SettlementDecision
from tests.unit.core.builders import KEY, WALL_MS, at, dots, record, version

A1, B1 = version("a1", ms=1), version("b1", ms=2)
BOTH = record(A1, B1, votes=((1, "a1"),))
VERDICT = SettlementDecision(A1, dots("b1"), "a rule")
OWNERS = (1, 2, 3)


class Talk:
    """Drives a Settlement on node 1 and returns the messages that each step sends."""

    def __init__(self, state: Record = BOTH) -> None:
        self.one = Settlement(7, KEY, OWNERS, here=1, epoch=4, gives_up_at=at(0))
        self.state = state
        out = Outbox()
        self.one.start(out)
        assert out.peers == {1: [StateRequest(7, KEY, 4, b"")]}

    def respond(
        self, sender: int, response: SettleResponse, *, w: int = 2
    ) -> list[tuple[int, Any]]:
        out = Outbox()
        self.one.on_response(sender, response, w=w, now_ms=WALL_MS, out=out)
        return sent(out)

    @property
    def stage(self) -> SettlementStage:
        return self.one.stage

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
        assert self.one.stage is SettlementStage.AGREED

    def log(self) -> list[tuple[int, Any]]:
        self.agree()
        out = Outbox()
        self.one.log(VERDICT, WALL_MS, out)
        return sent(out)


def sent(out: Outbox) -> list[tuple[int, Any]]:
    assert not out.held_peers
    return [(node, message) for node, queue in out.peers.items() for message in queue]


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
    assert conversation.one.stage is SettlementStage.OVER
    for sender in OWNERS:
        conversation = Talk()
        conversation.own()
        conversation.respond(sender, StateResponse(7, False, 0, False, b""))
        assert conversation.one.stage is SettlementStage.OVER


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
    assert conversation.one.stage is SettlementStage.OVER
    assert not conversation.one.has_pruned


def test_settlement_ends_when_all_replicas_have_answered_the_prune() -> None:
    conversation = Talk()
    conversation.log()
    conversation.respond(1, LoggedResponse(7, True))
    conversation.respond(2, LoggedResponse(7, True))
    conversation.respond(3, LoggedResponse(7, True))  # a late response to the previous stage
    conversation.respond(1, PrunedResponse(7, False))
    conversation.respond(2, PrunedResponse(7, True))
    assert (conversation.one.stage, conversation.one.has_pruned) == (SettlementStage.PRUNING, True)
    conversation.respond(3, PrunedResponse(7, True))
    assert conversation.one.stage is SettlementStage.OVER


def test_responses_for_other_stages_are_ignored() -> None:
    conversation = Talk()
    conversation.respond(1, LoggedResponse(7, True))
    conversation.respond(2, PrunedResponse(7, True))
    assert conversation.same(2) == []  # unrequested, because the local state has not arrived yet
    assert not conversation.one.digest
    conversation.log()
    for node in OWNERS:
        conversation.respond(node, PrunedResponse(7, True))
    conversation.other(2, record(B1))
    assert conversation.stage == SettlementStage.LOGGING


def test_differing_records_are_merged_and_sent_to_the_stale_replicas() -> None:
    conversation = Talk()
    conversation.own()
    conversation.same(2)
    theirs = record(B1, votes=((3, "b1"),))
    joined = record(A1, B1, votes=((1, "a1"), (3, "b1")))
    assert repaired(conversation.other(3, theirs)) == dict.fromkeys(OWNERS, joined)
    assert conversation.one.stage is SettlementStage.REPAIRING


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
    out = Outbox()
    known = encode(KEY, record(A1, seen=BOTH.context))
    conversation.one.on_write_reply(3, ReplicaWriteReply(7, Status.DONE, known), out)
    assert repaired(sent(out)) == {1: record(A1, seen=BOTH.context)}
    assert conversation.one.stage is SettlementStage.OVER


def test_damaged_record_or_dot_with_two_payloads_is_not_propagated() -> None:
    for broken in (encode(KEY, record(A1, version("b1", b"?", 2))), b"damaged"):
        conversation = Talk()
        conversation.own()
        conversation.same(2)
        assert conversation.respond(3, StateResponse(7, True, 13, False, broken)) == []
        assert conversation.one.stage is SettlementStage.OVER
