"""Writes that others coordinate: to whom they go, and when they are begun anew."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.messages import (
    ClientPut,
    ErrorCode,
    Failure,
    NodeNumber,
    Outbox,
    Outcome,
    PutResult,
    SessionId,
)
from kvnode.core.quorum.forwards import Forwards
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.put_op import ForwardOp
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.hlc import HybridClock
from tests.unit.core.builders import NOW, WALL_MS, put, topology

SESSION = SessionId(4)
CLUSTER = topology(3)


class Desk:
    """Node 1 of three, which has sent a write on to node 2."""

    def __init__(self) -> None:
        self.replica = Replica(1, 1, CLUSTER, HybridClock(max_skew_ms=60_000), NodeClock())
        self.ops = Operations(self.replica, first_id=0)
        self.ops.reachable |= {2, 3}
        self.ops.begin(Outbox(), NOW, WALL_MS)
        self.begun: list[tuple[int, ClientPut]] = []
        self.forwards = Forwards(self.ops, begin=lambda *write: self.begun.append(write))
        self.forwards.send_on(SESSION, put(), 2)
        [op] = self.ops.table.values()
        assert isinstance(op, ForwardOp)
        self.op = op

    def refuse(self, node: NodeNumber) -> None:
        refusal = Failure(1, ErrorCode.STALE_EPOCH, Outcome.NOT_APPLIED, "older", 0, ())
        self.forwards.on_reply(1, self.op, node, refusal)

    def follow(self) -> None:
        self.replica.follow(replace(CLUSTER, epoch=2))

    @property
    def answers(self) -> list[object]:
        return [*self.ops.out.clients.get(SESSION, [])]


def test_a_write_goes_on_under_a_number_of_its_own_and_comes_back_under_its_clients() -> None:
    desk = Desk()
    assert desk.ops.out.peers == {2: [put(id=1)]}
    desk.forwards.on_reply(1, desk.op, 2, PutResult(1, b"", (2, 3), 0))
    assert desk.answers == [PutResult(8, b"", (2, 3), 0)]
    assert desk.ops.table == {}


def test_what_was_refused_for_an_older_epoch_is_begun_anew() -> None:
    desk = Desk()
    desk.follow()
    desk.refuse(2)
    assert (desk.begun, desk.answers, desk.ops.table) == ([(SESSION, put())], [], {})


def test_who_refuses_it_though_no_topology_is_newer_is_not_asked_for_ever() -> None:
    desk = Desk()
    desk.refuse(2)
    [failure] = desk.answers
    assert isinstance(failure, Failure)
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)


def test_what_an_older_node_does_not_understand_goes_to_another_and_ends_with_the_last() -> None:
    desk = Desk()
    fault = Failure(1, ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED, "flags 8", 0, ())
    desk.forwards.on_reply(1, desk.op, 2, fault)
    assert desk.ops.out.peers == {2: [put(id=1)], 3: [put(id=1)]}
    assert not desk.answers
    desk.forwards.on_reply(1, desk.op, 3, fault)
    [answer] = desk.answers
    assert isinstance(answer, Failure)
    assert (answer.code, answer.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)


def test_where_a_silent_node_may_have_it_another_is_asked_under_the_same_number() -> None:
    desk = Desk()
    desk.ops.suspects.add(2)
    desk.forwards.on_silent(1, desk.op)
    assert desk.ops.out.peers[3] == [put(id=1)]
    desk.follow()
    desk.refuse(3)
    assert desk.ops.out.peers[3] == [put(id=1)] * 2
    assert (desk.begun, desk.answers) == ([], [])
