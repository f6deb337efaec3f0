"""Tests for a node's turn: what it fetches, what it writes, and which messages wait for the WAL."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.pacing import ClientLoad
from kvnode.core.constants import SERVED_US
from kvnode.core.keys import partition_of_key
from kvnode.core.messages.background import (
    BackgroundRequests,
    PartitionRoot,
    RootComparison,
    RootsRequest,
    RootsResponse,
)
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Event,
    Failure,
    GetResult,
    Instant,
    Outbox,
    PeerClock,
    PeerDown,
    PeerReplies,
    PeerRequests,
    PeerUp,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    SyncedUpTo,
    TopologyChanged,
)
from kvnode.core.node import Turn
from kvnode.core.replica.hash_trees import fingerprint
from kvnode.core.replica.node_clock import ClockReport, NodeClock
from kvnode.core.ring.topology import OwnerTerm, Transfer, TransferStage
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.request_tags import job_tag
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import Encoded, encode
from kvproto.formats.reasons import Reason
from tests.support.core.host import Host
from tests.support.core.single_node import ME, SESSION, clock, link, ops, single_node, writes
from tests.unit.core.builders import (
    KEY,
    NOW,
    SECOND_US,
    WALL_MS,
    at,
    cart,
    dot,
    generations_of_carts,
    get,
    owned_by,
    put,
    record,
    replica_write,
    topology,
    version,
)


def refusal(turn: Turn) -> Failure:
    [answer] = turn.out.clients[SESSION]
    assert isinstance(answer, Failure)
    return answer


# ---- planning -----------------------------------------------------------------------------------


# ---- requests of peers --------------------------------------------------------------------------


def test_write_acknowledgement_waits_for_the_wal_sync() -> None:
    turn = single_node().turn(writes("b1"))
    assert turn.out.held_peers == {2: [ReplicaWriteReply(3, Status.DONE, Encoded(b""))]}
    assert turn.out.peers == {}


def test_refusal_is_sent_immediately() -> None:
    late = PeerRequests(2, writes=[replica_write(record(version("b1")), "b1", deadline_us=at(-1))])
    turn = single_node().turn(late)
    assert turn.out.peers == {2: [ReplicaWriteReply(3, Status.REFUSED_LATE, Encoded(b""))]}
    assert turn.out.held_peers == {}


def test_repair_with_id_zero_is_applied_without_a_reply() -> None:
    host = single_node()
    turn = host.turn(PeerRequests(ME, writes=[replica_write(record(version("b1")), id=0)]))
    assert (turn.out.peers, turn.out.held_peers) == ({}, {})
    assert host.stored()[KEY] == encode(KEY, record(version("b1")))


def test_read_of_an_unsynced_write_waits_for_the_wal_sync() -> None:
    host = single_node()
    link(host, 2, 3)
    request = PeerRequests(3, reads=[ReplicaRead(5, KEY, at(SECOND_US), b"")])
    dirty = host.turn(writes("b1"), request)
    assert [reply.id for reply in dirty.out.held_peers[3]] == [5]
    clean = host.turn(SyncedUpTo(dirty.number), request)
    assert clean.out.peers == {
        3: [ReplicaReadReply(5, Status.DONE, Encoded(host.stored()[KEY]), False)]
    }


def test_records_node_clock_and_conflicts_of_a_turn_are_written_in_one_batch() -> None:
    turn = single_node().turn(writes("b1", "c1"))
    families = [family for family, _, _ in turn.batch.changes]
    assert families.count(Family.RECORDS) == 2
    assert families.count(Family.CONFLICTS) == 1
    assert families.count(Family.FLOORS) == 2


def test_node_abstains_from_reads_and_writes_of_an_unreadable_record() -> None:
    host = single_node()
    host.engine.spaces.unreadable[Family.RECORDS, KEY] = "injected"
    request = PeerRequests(3, reads=[ReplicaRead(5, KEY, at(SECOND_US), b"")])
    turn = host.turn(writes("b1"), request)
    assert [reply.status for box in turn.out.peers.values() for reply in box] == [  # type: ignore[union-attr]
        Status.ABSTAINED,
        Status.ABSTAINED,
    ]
    assert not turn.batch


# ---- replies ------------------------------------------------------------------------------------


def test_replies_of_peers_and_of_this_node_reach_the_operations_that_wait_for_them() -> None:
    host = single_node()
    link(host, 2, 3)
    requested = host.turn(ops(puts=[put()], gets=[get()]))
    [write_id, read_id] = [message.id for message in requested.out.peers[2]]
    [mine, shown] = requested.out.held_peers[ME]
    assert isinstance(mine, ReplicaWriteReply)
    assert isinstance(shown, ReplicaReadReply)
    answered = host.turn(
        SyncedUpTo(requested.number),
        PeerReplies(ME, writes=[mine], reads=[shown]),
        PeerReplies(2, writes=[mine._replace(id=write_id)], reads=[shown._replace(id=read_id)]),
    )
    done, value = answered.out.clients[SESSION]
    assert isinstance(done, PutResult)
    assert isinstance(value, GetResult)
    assert (done.acked, value.value) == ((ME, 2), b"v")


def test_result_of_a_forwarded_write_reaches_its_client() -> None:
    host = single_node(members=5)
    foreign = owned_by(host.node.topology, ME, is_owner=False)
    link(host, 2, 3, 4, 5)
    [(owner, [sent])] = host.turn(ops(puts=[put(key=foreign)])).out.peers.items()
    result = PutResult(sent.id, b"", (owner,), 0)
    turn = host.turn(PeerReplies(owner, forwards=[result]))
    assert turn.out.clients == {SESSION: [result._replace(id=8)]}


def test_forwarded_write_is_coordinated_and_answered_to_its_sender() -> None:
    host = single_node()
    turn = host.turn(PeerUp(2), PeerUp(3), PeerRequests(2, forwards=[put(w=3)]))
    assert set(turn.out.peers) == {2, 3}
    failed = host.turn(PeerDown(3))
    assert [type(message) for message in failed.out.peers[2]] == [Failure]


# ---- turns --------------------------------------------------------------------------------------


def test_turns_are_numbered_from_one() -> None:
    host = single_node()
    assert [host.turn().number, host.turn().number] == [1, 2]


def test_a_turn_without_events_writes_and_sends_nothing() -> None:
    turn = single_node().turn()
    assert not turn.batch
    assert (turn.out.peers, turn.out.clients, turn.out.held_peers) == ({}, {}, {})


def test_the_same_events_give_the_same_turn() -> None:
    events = (PeerUp(2), PeerUp(3), ops(puts=[put()], gets=[get()]), writes("b1"))
    one, other = single_node().turn(*events), single_node().turn(*events)
    assert one.out == other.out
    assert one.batch.changes == other.batch.changes


def test_within_one_frame_writes_come_before_reads() -> None:
    host = single_node()
    turn = host.turn(PeerUp(2), PeerUp(3), ops(puts=[put()], gets=[get(r=1)]))
    own = [message for message in turn.out.held_peers[ME] if isinstance(message, ReplicaReadReply)]
    assert [reply.record for reply in own] == [host.stored()[KEY]]


def test_each_alarm_is_returned_once() -> None:
    host = single_node()
    host.stored()[KEY] = b"\x01#"
    host.turn(writes("b1"))
    assert host.node.take_alarms() == ["a local record is damaged: record of 2 bytes is cut short"]
    assert host.node.take_alarms() == []


def test_a_nodes_number_is_that_of_its_replica() -> None:
    assert single_node().node.number == ME


# ---- clocks -------------------------------------------------------------------------------------


def is_refused(host: Host, *clocks: PeerClock) -> bool:
    turn = host.turn(PeerUp(2), PeerUp(3), *clocks, ops(puts=[put()]))
    if SESSION not in turn.out.clients:
        return False
    failure = refusal(turn)
    assert failure.code is ErrorCode.UNAVAILABLE
    assert failure.reason is Reason.WRONG_CLOCK
    return True


@pytest.mark.parametrize(
    ("ahead_ms", "refused"),
    [
        ((0, 0), False),
        ((60_000, -60_000), False),
        ((60_001, 0), False),
        ((60_001, 60_001), True),
        ((-60_001, 60_001), True),
    ],
)
def test_a_node_whose_clock_differs_from_most_peers_coordinates_nothing(
    ahead_ms: tuple[int, int], refused: bool
) -> None:
    clocks = [clock(node, ms) for node, ms in zip((2, 3), ahead_ms, strict=True)]
    assert is_refused(single_node(), *clocks) is refused


def test_node_with_clock_skew_sends_clients_no_time() -> None:
    host = single_node()
    assert host.node.time_for_clients(NOW, WALL_MS) >> 16 >= WALL_MS
    host.turn(PeerUp(2), PeerUp(3), clock(2, 99_000), clock(3, 99_000))
    assert host.node.time_for_clients(NOW, WALL_MS) == 0


@pytest.mark.parametrize("jump_ms", [120_000, -120_000])
def test_clock_that_has_jumped_since_the_last_turn_is_not_sent_to_clients(jump_ms: int) -> None:
    host = single_node()
    host.turn(PeerUp(2))
    assert host.node.time_for_clients(NOW, WALL_MS + jump_ms) == 0


def test_timestamp_observed_while_the_clock_was_wrong_is_not_sent_to_clients() -> None:
    host = single_node()
    host.node.clock.observe(Timestamp(WALL_MS + 300_000 << 16), WALL_MS + 300_000)
    assert host.node.time_for_clients(NOW, WALL_MS) >> 16 == WALL_MS


def test_clock_of_a_down_peer_is_ignored() -> None:
    host = single_node()
    assert is_refused(host, clock(2, 99_000), clock(3, 99_000))
    assert is_refused(host, clock(3, 0)) is False
    assert is_refused(host, clock(3, 99_000))
    host.turn(PeerDown(2), PeerDown(3))
    assert is_refused(host) is False


# ---- topology -----------------------------------------------------------------------------------


def test_newer_topology_takes_effect_immediately() -> None:
    host, grown = single_node(members=3), topology(5)
    host.turn(TopologyChanged(grown))
    assert host.node.topology is grown
    foreign = owned_by(grown, ME, is_owner=False)
    assert host.node.plan([ops(gets=[get(key=foreign)])]).records == []


def test_write_of_a_key_acquired_in_this_turn_is_deferred_until_it_is_fetched() -> None:
    large, small = topology(5), topology(3)
    host = single_node(members=5)
    key = owned_by(large, ME, is_owner=False)
    link(host, 2, 3)
    turn = host.turn(TopologyChanged(small), ops(puts=[put(key=key)]))
    [(to, [forwarded])] = turn.out.peers.items()
    assert to == ME
    assert isinstance(forwarded, ClientWrite)
    assert forwarded._replace(id=8) == put(key=key)
    assert not turn.batch


def test_write_in_flight_is_sent_to_the_pending_replicas_of_a_new_topology() -> None:
    born = topology(4)
    host = single_node(members=4)
    partition = partition_of_key(KEY, born.partition_bits)
    row = born.current_replicas(partition, 3)
    fresh = next(node for node in range(1, 5) if node not in row)
    moves = (Transfer(partition, (*row[:2], fresh), TransferStage.FILLING, 2),)
    moved = replace(born, epoch=2, transfers=moves, terms=(OwnerTerm(partition, fresh, 2),))
    host.turn(PeerUp(2), PeerUp(3), PeerUp(4), ops(puts=[put()]))
    turn = host.turn(TopologyChanged(moved))
    requested = [node for node, box in turn.out.peers.items() if isinstance(box[0], ReplicaWrite)]
    assert fresh in requested


def test_read_of_a_key_acquired_in_this_turn_is_deferred_until_it_is_fetched() -> None:
    host = single_node(members=5)
    key = owned_by(topology(5), ME, is_owner=False)
    link(host, 2)
    turn = host.turn(TopologyChanged(topology(3)), ops(gets=[get(key=key, r=1)]))
    assert [(to, type(request)) for to, [request] in turn.out.peers.items()] == [(ME, ReplicaRead)]


def test_all_components_know_which_keyspaces_are_dropped() -> None:
    made, dropped, again = generations_of_carts()
    host = single_node()
    for known, is_gone in ((made, False), (dropped, True), (again, True)):
        host.turn(TopologyChanged(known))
        key = cart(made)
        assert host.node.fallback.is_dropped(key) is is_gone
        assert host.node.replica.is_dropped(key) is is_gone
        assert host.node.replica.trees.is_shown(key, 1) is not is_gone
    assert not host.node.fallback.is_dropped(cart(again))


# ---- events handled without a turn ---------------------------------------------------------------


def ack(node: int, number: int, record: bytes = b"") -> PeerReplies:
    return PeerReplies(node, [ReplicaWriteReply(number, Status.DONE, Encoded(record))])


def test_acknowledgements_are_counted_without_a_turn() -> None:
    host = single_node()
    host.turn(PeerUp(2), PeerUp(3))
    sent = host.turn(ops(puts=[put()])).out.peers[2]
    (number,) = [each.id for each in sent if isinstance(each, ReplicaWrite)]
    own, second = (host.node.apply_acks(ack(node, number), NOW, WALL_MS) for node in (ME, 2))
    assert own == Outbox()
    assert second is not None
    ((answer,),) = second.clients.values()
    assert isinstance(answer, PutResult)
    assert answer.acked == (ME, 2)
    assert host.node.apply_acks(ack(3, number), NOW, WALL_MS) == Outbox()


def test_reply_that_needs_storage_access_waits_for_a_turn() -> None:
    host = single_node()
    host.turn(PeerUp(2), PeerUp(3))
    (number,) = {each.id for each in host.turn(ops(puts=[put()])).out.peers[2]}
    held = encode(KEY, record(version("b1")))
    refused = PeerReplies(2, [ReplicaWriteReply(number, Status.ABSTAINED, Encoded(b""))])
    reported = PeerReplies(2, (), [ReplicaReadReply(number, Status.DONE, Encoded(b""), False)])
    for event in (ack(2, number, held), refused, reported, ack(2, job_tag(JobName.HANDOFF))):
        assert host.node.apply_acks(event, NOW, WALL_MS) is None
    assert host.node.coordinator.in_flight == 1


# ---- anti-entropy --------------------------------------------------------------------------------


def test_roots_response_has_a_consistent_node_clock_and_hash_tree() -> None:
    """A write that is in the node clock but not in the root would look superseded."""
    host = single_node()
    host.turn(PeerUp(2))
    partition = host.node.replica.trees.partition_of(KEY)
    nothing = PartitionRoot(partition, 0, NodeClock().digest(partition), is_proven=True)
    request = BackgroundRequests(2, [RootsRequest(9, (nothing,))])
    turn = host.turn(writes("a1"), request)
    (reported,) = [m for m in turn.out.held_peers[2] if isinstance(m, RootsResponse)]
    (answer,) = reported.answers
    assert ClockReport.decode(answer.report).has_seen(dot("a1"))
    assert answer.verdict is RootComparison.DIFFER


def test_roots_request_reflects_the_state_at_the_end_of_the_turn() -> None:
    host = single_node()
    host.turn(PeerUp(2))
    host.node.background.schedule.kick(NOW)
    turn = host.turn(writes("a1"))
    partition = host.node.replica.trees.partition_of(KEY)
    (request,) = [m for m in turn.out.held_peers[2] if isinstance(m, RootsRequest)]
    (line,) = [line for line in request.lines if line.partition == partition]
    assert line.digest == host.node.replica.node_clock.digest(partition)
    assert line.root == fingerprint(KEY, host.stored()[KEY])


# ---- serving ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "event",
    [
        ops(gets=[get()]),
        ops(puts=[put()]),
        writes("b1"),
        PeerRequests(2, reads=[ReplicaRead(1, KEY, at(1), b"")]),
        PeerRequests(2, forwards=[put()]),
    ],
    ids=["get", "put", "write of another node's client", "its read", "a forwarded put"],
)
def test_node_counts_as_serving_for_one_second_after_a_client_request(event: Event) -> None:
    host = single_node(members=1)
    assert not host.node.is_serving(NOW)
    host.turn(event)
    assert host.node.is_serving(Instant(NOW + SERVED_US - 1))
    assert host.node.coordinator.in_flight > 0 or not host.node.is_serving(Instant(NOW + SERVED_US))


@pytest.mark.parametrize(("per_s", "share"), [(1, 0.015), (10, 0.15), (50, 0.75), (100, 1)])
def test_clients_reserve_time_in_proportion_to_their_rate(per_s, share) -> None:
    load, reserved_ms = ClientLoad(), 0
    for ms in range(10_000):
        if ms % (1_000 // per_s) == 0:
            load.add(Instant(1_000 * ms), 1)
        reserved_ms += 1_000 * ms < load.reserved_until
    assert reserved_ms / 10_000 == share
    assert load.reserved_until <= load.served_at + SERVED_US


def test_background_traffic_does_not_count_as_serving() -> None:
    host = single_node()
    handed = replica_write(record(version("b1")), "b1")._replace(id=job_tag(JobName.HANDOFF))
    host.turn(PeerUp(2), PeerRequests(2, writes=[handed]), SyncedUpTo(1))
    assert not host.node.is_serving(NOW)


def test_late_topology_event_does_not_undo_a_newer_topology() -> None:
    """Both topologies were applied before the turn, so the turn must use the newer one."""
    made, dropped, _ = generations_of_carts()
    host, key = single_node(), cart(made)
    host.node.replica.follow(made)
    host.node.replica.follow(dropped)
    state = record(version("b1", key=key))
    written = replica_write(state, "b1", key=key, record=encode(key, state))
    turn = host.turn(
        TopologyChanged(made), PeerRequests(2, writes=[written]), TopologyChanged(dropped)
    )
    assert host.node.topology is dropped
    assert key not in {name for _, name, _ in turn.batch.changes}
