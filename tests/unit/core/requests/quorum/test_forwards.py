"""Tests for forwarded writes: their target, and when they are restarted."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    NodeNumber,
    Outcome,
    PeerDown,
    PutResult,
    SessionId,
)
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.forward_op import ForwardOp
from kvnode.core.requests.quorum.forwards import Forwards
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.versions.hlc import HybridClock
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import KEY, NOW, put, topology

SESSION = SessionId(4)
CLUSTER = topology(3)


class ForwardsRig:
    """Node 1 of three, which has forwarded a write to node 2."""

    def __init__(self) -> None:
        self.replica = Replica(1, 1, CLUSTER, HybridClock(max_skew_ms=60_000), NodeClock())
        self.ops = Operations(self.replica, first_id=0)
        self.ops.reachable |= {2, 3}
        self.ops.now = NOW
        self.begun: list[tuple[int, ClientWrite]] = []
        self.has_space = True
        self.forwards = Forwards(
            self.ops,
            start=lambda origin, writes: self.begun.append((origin, *writes)),
            has_space=lambda _: self.has_space,
        )
        self.forwards.forward(SESSION, put(), 2)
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


def test_forwarded_write_gets_a_new_id_and_its_result_has_the_clients_id() -> None:
    rig = ForwardsRig()
    assert rig.ops.out.peers == {2: [put(id=1)]}
    rig.forwards.on_reply(1, rig.op, 2, PutResult(1, b"", (2, 3), 0))
    assert rig.answers == [PutResult(8, b"", (2, 3), 0)]
    assert rig.ops.table == {}


def test_write_refused_for_a_stale_epoch_is_restarted() -> None:
    rig = ForwardsRig()
    rig.follow()
    rig.refuse(2)
    assert (rig.begun, rig.answers, rig.ops.table) == ([(SESSION, put())], [], {})


def test_stale_epoch_refusal_without_a_newer_topology_fails_the_write() -> None:
    rig = ForwardsRig()
    rig.refuse(2)
    rig.refuse(3)
    [failure] = rig.answers
    assert isinstance(failure, Failure)
    assert (failure.code, failure.outcome) == (ErrorCode.UNAVAILABLE, Outcome.NOT_APPLIED)


def test_write_rejected_as_invalid_returns_that_error_to_the_client() -> None:
    rig = ForwardsRig()
    fault = Failure(1, ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED, "not an integer", 0, ())
    rig.forwards.on_reply(1, rig.op, 2, fault)
    assert rig.answers == [fault._replace(id=put().id)]
    assert [*rig.ops.out.peers] == [2]


def test_write_forwarded_to_a_suspect_node_is_sent_to_another_with_the_same_id() -> None:
    rig = ForwardsRig()
    rig.ops.suspects.add(2)
    rig.forwards.on_suspect(1, rig.op)
    assert rig.ops.out.peers[3] == [put(id=1)]
    rig.follow()
    rig.refuse(3)
    assert rig.ops.out.peers[3] == [put(id=1)] * 2
    assert (rig.begun, rig.answers) == ([], [])


FULL = Failure(1, ErrorCode.STORAGE_FULL, Outcome.NOT_APPLIED, "no disk space", 0, ())


def test_write_that_a_full_replica_refuses_goes_to_the_next_one() -> None:
    rig = ForwardsRig()
    rig.forwards.on_reply(1, rig.op, 2, FULL)
    assert (rig.ops.out.peers[3], rig.answers) == ([put(id=1)], [])
    rig.forwards.on_reply(1, rig.op, 3, FULL)
    assert rig.answers == [FULL._replace(id=8)]


def test_refusal_of_a_full_replica_is_final_if_too_few_others_have_space() -> None:
    rig = ForwardsRig()
    rig.has_space = False
    rig.forwards.on_reply(1, rig.op, 2, FULL)
    assert ([*rig.ops.out.peers], rig.answers) == ([2], [FULL._replace(id=8)])


def test_a_write_goes_to_another_replica_if_the_first_reaches_no_peer_yet():
    cluster = Cluster(4)
    first, *others = cluster.replicas(KEY)
    (outsider,) = {*cluster.running} - {first, *others}
    cluster.turn(first, *map(PeerDown, (*others, outsider)))
    assert isinstance(cluster.put(KEY, b"v", to=outsider), PutResult)
    assert cluster.get(KEY, to=outsider).value == b"v"
