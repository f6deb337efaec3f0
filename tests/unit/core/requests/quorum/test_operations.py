"""Tests for the state that operations share: ids, response routing, reachability and fallbacks."""

from __future__ import annotations

from dataclasses import replace

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages.events import (
    ErrorCode,
    Failure,
    NodeNumber,
    Outbox,
    Outcome,
    PutResult,
    ReplicaRead,
    ReplyReport,
    SessionId,
)
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.operations import INTERNAL_MARK, Operations
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.changes import FlushKeyspaces, changed
from kvnode.core.ring.keyspaces.list_length import with_keyspaces
from kvnode.core.ring.topology import ReplicationSettings, TransferStage
from kvnode.core.ring.types import VACANT
from kvnode.core.versions.hlc import HybridClock
from kvproto.formats.replica_answers import UNREACHED
from tests.unit.core.builders import (
    KEY,
    NOW,
    get,
    owned_by,
    put,
    topology,
)

ME = 1
CLUSTER = topology(6)
RESULT = PutResult(8, b"", (), 0)


def operations(*, up: tuple[NodeNumber, ...] = (), first_id: int = 0) -> Operations:
    replica = Replica(ME, 1, CLUSTER, HybridClock(max_skew_ms=60_000), NodeClock())
    ops = Operations(replica, first_id=first_id)
    ops.reachable |= {*up}
    return ops


def ring(key: StorageKey) -> list[NodeNumber]:
    partition = partition_of_key(key, CLUSTER.partition_bits)
    return [member.number for member in CLUSTER.preference(partition)]


# ---- ids and responses ---------------------------------------------------------------------------


def test_ids_are_consecutive_from_a_per_incarnation_start() -> None:
    ops = operations(first_id=41)
    assert [ops.take_id(), ops.take_id()] == [42, 43]


def test_ids_wrap_around_below_background_ids_and_skip_zero() -> None:
    ops = operations(first_id=INTERNAL_MARK - 2)
    taken = [ops.take_id(), ops.take_id()]
    assert taken == [INTERNAL_MARK - 1, 1]


def test_response_goes_to_the_client_session_or_the_forwarding_node() -> None:
    ops, out = operations(), Outbox()
    ops.out, ops.now = out, NOW
    ops.answer(4, RESULT)
    ops.answer(-3, RESULT)
    assert (out.clients, out.peers) == ({SessionId(4): [RESULT]}, {3: [RESULT]})


def test_failure_names_the_unreachable_replicas_once() -> None:
    ops, out = operations(), Outbox()
    ops.out, ops.now = out, NOW
    replies = tuple(
        ReplyReport(node, answer, 0)
        for node, answer in ((5, UNREACHED), (1, "record"), (3, UNREACHED))
    )
    ops.answer(-2, Failure(8, ErrorCode.UNAVAILABLE, Outcome.NONE, "no quorum", 0, replies))
    (forwarded,) = out.peers[2]
    ops.answer(4, forwarded)
    assert out.clients[SessionId(4)][0].message == "no quorum; n3 and n5 are down"


def test_consecutive_ids_never_wrap_within_a_batch() -> None:
    ops = operations(first_id=INTERNAL_MARK - 3)
    assert [ops.take_id(3), ops.take_id()] == [1, 4]


def test_route_cache_is_bounded_and_follows_the_topology(monkeypatch) -> None:
    monkeypatch.setattr("kvnode.core.requests.quorum.routes._ROUTES_MAX", 2)
    ops = operations()
    first = ops.routes.of_write(put())
    assert ops.routes.of_write(put()) is first
    assert [ops.routes.of_write(put(w=w)).batch[-1] for w in (1, 2, 3, 1)] == [1, 2, 3, 1]
    assert len(ops.routes._writes) <= 2
    ops._replica.follow(topology(3))
    assert set(ops.routes.of_write(put(w=1)).holders) == {1, 2, 3}


# ---- reachability --------------------------------------------------------------------------------


def test_nearest_orders_the_local_node_then_healthy_then_suspect_nodes() -> None:
    ops = operations(up=(2, 3, 4))
    ops.suspects.add(2)
    assert ops.nearest((2, 3, 1, 5, 4)) == [1, 3, 4, 2]
    assert ops.nearest((2, 3)) == [3, 2]


def test_healthy_nodes_keep_their_preference_list_order() -> None:
    assert operations(up=(2, 3, 4)).nearest((4, 2, 3)) == [4, 2, 3]


def test_nodes_already_contacted_in_this_turn_are_preferred_unless_suspect() -> None:
    ops = operations(up=(2, 3, 4))
    ops.out.send(NodeNumber(3), ReplicaRead(1, StorageKey(b"k"), NOW, b""))
    assert ops.nearest((1, 2, 4, 3)) == [1, 3, 2, 4]
    ops.suspects.add(3)
    assert ops.nearest((1, 2, 4, 3)) == [1, 2, 4, 3]


def test_node_is_healthy_if_local_or_reachable_and_not_suspect() -> None:
    ops = operations(up=(2, 3))
    ops.suspects.add(3)
    assert [ops.is_healthy(node) for node in (ME, 2, 3, 4)] == [True, True, False, False]


def test_replicas_are_the_first_n_of_the_preference_list() -> None:
    key = owned_by(CLUSTER, ME, is_owner=True)
    assert list(operations().owners(key, 3)) == ring(key)[:3]
    assert list(operations().owners(key, 1)) == ring(key)[:1]


# ---- fallbacks -----------------------------------------------------------------------------------


def test_fallbacks_follow_the_replicas_in_the_preference_list() -> None:
    key = owned_by(CLUSTER, ME, is_owner=True)
    ops = operations(up=(2, 3, 4, 5, 6))
    assert ops.fallbacks(key, ops.owners(key, 3)) == ring(key)[3:]


def test_only_healthy_nodes_including_the_local_one_are_fallbacks() -> None:
    key = owned_by(CLUSTER, ME, is_owner=False)
    fallbacks = ring(key)[3:]
    others = [node for node in fallbacks if node != ME]
    ops = operations(up=(*ring(key)[:3], *others))
    assert ops.fallbacks(key, ring(key)[:3]) == fallbacks
    ops.suspects.add(others[0])
    ops.reachable.discard(others[1])
    assert ops.fallbacks(key, ring(key)[:3]) == [ME]


# ---- keyspaces whose n, r or w is changing -------------------------------------------------------


def altering(now: ReplicationSettings, stage: TransferStage = TransferStage.FILLING) -> Operations:
    """Return the operations of a cluster whose default keyspace is changing its n, r and w."""
    ops, (default, *others) = operations(), CLUSTER.keyspaces
    changing = replace(default, other=now, stage=stage, since=5)
    widened = with_keyspaces(CLUSTER, (changing, *others))
    ops._replica.follow(replace(widened, epoch=5))
    return ops


def test_write_must_satisfy_both_old_and_new_replication_settings() -> None:
    ops = altering(ReplicationSettings(5, 3, 3))
    request = ops.with_current_keyspace(put())
    three, five = ops.routes.of_write(request).quorums
    assert (three.needed, len(three.nodes), five.needed, len(five.nodes)) == (2, 3, 3, 5)
    assert {*five.nodes} > {*three.nodes} == {*ops.owners(KEY, 3)}
    assert [row.needed for row in ops.routes.of_write(request._replace(w=1)).quorums] == [1, 1], (
        "it was asked for less"
    )
    assert [row.needed for row in ops.routes.of_write(request._replace(w=3)).quorums] == [3, 3]
    assert operations().routes.of_write(put()).quorums == (three,)


def test_request_is_adjusted_to_the_current_replication_settings() -> None:
    ops = operations()
    assert ops.with_current_keyspace(old := put()) is old
    default, *others = CLUSTER.keyspaces
    one = replace(default, n=1, r=1, w=1, since=7)
    ops._replica.follow(replace(with_keyspaces(CLUSTER, (one, *others)), epoch=7))
    assert (ops.with_current_keyspace(put()).keyspace, ops.with_current_keyspace(put()).w) == (
        one,
        1,
    )
    assert [ops.with_current_keyspace(get(r=r)).r for r in (1, 2, 3)] == [1, 1, 1]


def test_request_does_not_move_to_the_generation_after_a_flush() -> None:
    """A forwarded increment would otherwise carry its writer's total across the flush."""
    ops = operations()
    ops._replica.follow(changed(CLUSTER, [FlushKeyspaces(("default",))], b"flush"))
    assert ops.with_current_keyspace(old := put()) is old


def test_acknowledgements_from_before_a_replication_change_do_not_count() -> None:
    ops = altering(ReplicationSettings(5, 3, 3))
    request = ops.with_current_keyspace(put())
    sent = WriteOp(0, (1, 2, 3), (), started_us=NOW, epoch=4)
    sent.writes = [request]
    assert ops.lasting_holders(sent) == ()
    sent.epoch = 5
    assert len(ops.lasting_holders(sent)) == 5


def test_route_has_no_slot_for_a_lost_replica_without_a_replacement() -> None:
    """A fallback node for that slot would store the write as a replica, and count towards w."""
    ops = operations()
    lists = tuple((first, VACANT, third) for first, _, third, *_ in CLUSTER.owner_numbers)
    ops._replica.follow(replace(CLUSTER, owner_numbers=lists))
    assert len(ops.routes.of_write(put()).holders) == 2
    assert VACANT not in ops.holders(KEY, 3)
