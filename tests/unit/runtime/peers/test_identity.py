"""Start numbers and incarnations are remembered, and reveal a wiped or restored store."""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.messages.background import BackgroundRequests, KeysUsed
from kvnode.core.messages.events import TopologyChanged
from kvnode.core.ring.topology import PLANNED_EPOCH
from kvnode.runtime.peers.codec import BadFrame
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.peers.incarnations import Incarnation
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.pump import wall_ms
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.port import StorageDamaged
from kvproto import kv_pb2, peer_pb2
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.fakes.pump import FakePump
from tests.support.members import start_member
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import node, turns
from tests.unit.runtime.peers.builders import newer, start

pytestmark = pytest.mark.slow


def is_proven(local: LocalMember) -> bool:
    return local.node.replica.is_proven


def meet(one: LocalMember, other: LocalMember) -> None:
    """Exchange hellos between two nodes."""
    reported = one.handshaker.hello(other.id)
    answered = other.handshaker.hello(one.id)
    other.handshaker.on_hello(reported)
    one.handshaker.on_hello(answered)


def test_every_start_has_the_next_number() -> None:
    engine = FaultyEngine()
    assert [start(engine, life).identity.start_number for life in (11, 12, 13)] == [1, 2, 3]


def test_a_start_is_durable_before_anything_is_issued() -> None:
    engine = FaultyEngine()
    start(engine)
    engine.crash()
    assert start(engine, 12).identity.start_number == 2


def test_hello_has_the_senders_incarnation_and_the_one_it_knows_of_the_peer() -> None:
    one, other = start(FaultyEngine(), 11), start(FaultyEngine(), 22, name="n2")
    meet(one, other)
    hello = one.handshaker.hello("n2")
    assert (hello.node, hello.incarnation, hello.start_number) == ("n1", 11, 1)
    assert (hello.known_start, hello.known_incarnation) == (1, 22)
    assert abs(hello.wall_ms - wall_ms()) < 10_000


def test_hello_to_an_unknown_peer_has_no_known_incarnation() -> None:
    hello = start(FaultyEngine()).handshaker.hello("n3")
    assert (hello.known_start, hello.known_incarnation) == (0, 0)


def test_peer_incarnations_survive_a_restart() -> None:
    engine = FaultyEngine()
    meet(start(engine), start(FaultyEngine(), 22, name="n2"))
    engine.flush()
    assert start(engine, 12).peers.newest("n2")[:2] == (1, 22)


def test_ordinary_restart_keeps_the_node_proven() -> None:
    engine, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    for life in (11, 12, 13):
        local = start(engine, life)
        meet(local, other)
        meet(local, other)
        assert is_proven(local)
        assert other.peers.newest("n1")[:2] == (local.identity.start_number, life)


def test_wiped_store_is_detected_by_the_first_peer_that_knew_the_node() -> None:
    other = start(FaultyEngine(), 22, name="n2")
    meet(start(FaultyEngine(), 11), other)
    wiped = start(FaultyEngine(), 12)
    meet(wiped, other)
    assert not is_proven(wiped)
    assert wiped.identity.start_number == 2


def test_restored_store_is_detected_and_continues_from_the_known_start_number() -> None:
    engine, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    meet(start(engine, 11), other)
    backup = engine.spaces.families[Family.META].copy()
    for life in (12, 13, 14):
        meet(start(engine, life), other)
    engine.spaces.families[Family.META] = backup
    restored = start(engine, 15)
    meet(restored, other)
    assert not is_proven(restored)
    assert restored.identity.start_number == 5
    meet(restored, other)
    assert other.peers.newest("n1")[:2] == (5, 15)


def test_old_store_with_a_higher_start_number_is_still_detected() -> None:
    engine, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    backup = engine.spaces.families[Family.META].copy()
    for life in (11, 12):
        meet(start(engine, life), other)
    engine.spaces.families[Family.META] = backup
    starts = [start(engine, life) for life in (13, 14, 15, 16)]
    meet(starts[-1], other)
    assert not is_proven(starts[-1])
    assert starts[-1].identity.start_number == 4
    assert other.peers.newest("n1")[:2] == (4, 16)


def test_node_becomes_unproven_if_a_copy_ran_while_it_was_down() -> None:
    engine, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    meet(start(engine, 11), other)
    copied = FaultyEngine()
    copied.spaces.families[Family.META] = engine.spaces.families[Family.META].copy()
    meet(start(copied, 12), other)
    start(engine, 13)
    back = start(engine, 14)
    meet(back, other)
    assert not is_proven(back)


def test_start_number_is_raised_only_after_the_peer_has_accepted_the_node() -> None:
    other = start(FaultyEngine(), 22, name="n2")
    meet(start(FaultyEngine(), 11), other)
    back = start(FaultyEngine(), 12)
    back.handshaker.on_hello(other.handshaker.hello("n1"), is_answer=False)
    assert not is_proven(back)
    assert back.identity.start_number == 1
    back.handshaker.on_hello(other.handshaker.hello("n1"))
    assert back.identity.start_number == 2


def test_unknown_incarnation_reported_by_several_peers_is_handled_once() -> None:
    others = [start(FaultyEngine(), 22, name="n2"), start(FaultyEngine(), 33, name="n3")]
    for other in others:
        meet(start(FaultyEngine(), 11), other)
    engine = FaultyEngine()
    wiped = start(engine, 12)
    meet(wiped, others[0])
    doubts = wiped.node.replica.proofs._generation
    meet(wiped, others[1])
    assert wiped.node.replica.proofs._generation == doubts
    again = start(engine, 13)
    for other in others:
        meet(again, other)
    assert is_proven(again)


def journal_id(local: LocalMember) -> int:
    return local.node.replica.journal.origin.journal_id


def test_store_keeps_its_new_id_when_a_peer_reports_an_earlier_run_of_the_same_rollback() -> None:
    engine = FaultyEngine()
    informed, behind = start(FaultyEngine(), 22, name="n2"), start(FaultyEngine(), 33, name="n3")
    start(engine, 11)
    backup = engine.spaces.families[Family.META].copy()
    meet(start(engine, 12), behind)
    meet(start(engine, 13), informed)
    engine.spaces.families[Family.META] = backup
    restored = start(engine, 14)
    meet(restored, informed)
    assert journal_id(restored) == 14

    again = start(engine, 15)
    before, losses = journal_id(again), again.node.replica.losses
    meet(again, behind)

    assert journal_id(again) == before != 15
    assert again.node.replica.losses == losses


def test_store_takes_a_new_id_for_a_run_with_a_low_start_number_after_its_recovery() -> None:
    engine = FaultyEngine()
    informed, other = start(FaultyEngine(), 22, name="n2"), start(FaultyEngine(), 33, name="n3")
    start(engine, 11)
    backup = engine.spaces.families[Family.META].copy()
    for life in (12, 13):
        meet(start(engine, life), informed)
    engine.spaces.families[Family.META] = backup.copy()
    meet(start(engine, 14), informed)
    recovered = engine.spaces.families[Family.META].copy()
    engine.spaces.families[Family.META] = backup
    meet(start(engine, 15), other)  # This run has the same start number as run 12.
    engine.spaces.families[Family.META] = recovered

    back = start(engine, 16)
    meet(back, other)

    assert journal_id(back) == 16


def test_start_record_of_an_older_version_is_understood() -> None:
    engine, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    meet(start(engine, 11), other)
    engine.spaces.families[Family.META][b"start"] = struct.pack("<QQ", 1, 11)
    local = start(engine, 12)
    meet(local, other)
    assert is_proven(local)
    assert local.identity.start_number == 2


def test_unproven_mark_of_a_restored_store_is_stored() -> None:
    engine, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    meet(start(FaultyEngine(), 11), other)
    meet(start(engine, 12), other)
    assert engine.multi_get(Family.META, [b"unproven"]) == [b""]


def test_peers_older_incarnation_does_not_replace_its_newer_one() -> None:
    one = start(FaultyEngine())
    one.handshaker.on_hello(new_hello(node="n2", incarnation=22, start_number=9))
    one.handshaker.on_hello(new_hello(node="n2", incarnation=33, start_number=4))
    assert one.peers.newest("n2")[:2] == (9, 22)


def test_peers_remember_an_incarnations_place_and_start_time() -> None:
    engine, place = FaultyEngine(), f"{'a' * 32} box:/data"
    one = start(FaultyEngine(), 11, place=place)
    meet(one, start(engine, 22, name="n2"))
    engine.flush()
    remembered = start(engine, 23, name="n2").peers.newest("n1")
    assert remembered == Incarnation(1, 11, one.identity.claimed_ms, place)
    assert abs(one.identity.claimed_ms - wall_ms()) < 10_000


def test_incarnation_started_with_restored_replaces_the_known_one() -> None:
    other = start(FaultyEngine(), 22, name="n2")
    engine = FaultyEngine()
    for life in (11, 12, 13):
        meet(start(engine, life, place="a" * 32), other)
    restored = start(FaultyEngine(), 14, place="b" * 32, is_restored=True)
    meet(restored, other)
    assert not is_proven(restored)
    assert restored.identity.start_number == 4
    assert other.peers.newest("n1") == Incarnation(4, 14, restored.identity.claimed_ms, "b" * 32)


def test_rejected_incarnation_restores_its_start_number_and_stops() -> None:
    """Otherwise a copy that a supervisor keeps restarting would overtake the original."""
    engine = FaultyEngine()
    for life in (11, 12, 13, 14):
        pump = FakePump()
        local = start(engine, life, pump=pump)
        assert local.identity.start_number == 1
        local.handshaker.on_rejected_permanently("n1 is held by another")
        assert [str(exc) for exc in pump.failures] == ["n1 is held by another"]
        engine.crash()
    start(engine, 15)
    assert start(engine, 16).identity.start_number == 2


def test_a_hello_that_arrives_after_the_rejection_leaves_the_start_number_restored() -> None:
    copy, other = FaultyEngine(), start(FaultyEngine(), 22, name="n2")
    meet(start(FaultyEngine(), 11), other)
    rejected = start(copy, 12)
    rejected.handshaker.on_rejected_permanently("n1 is held by another")
    rejected.handshaker.on_hello(other.handshaker.hello("n1"), is_answer=False)
    assert start(copy, 13).identity.start_number == 1


def test_a_restored_node_learns_that_it_is_older_although_the_first_response_is_lost() -> None:
    other = start(FaultyEngine(), 22, name="n2")
    meet(start(FaultyEngine(), 11), other)
    restored = start(FaultyEngine(), 12, is_restored=True)
    other.handshaker.on_hello(restored.handshaker.hello("n2"), is_answer=False)
    assert is_proven(restored)
    meet(restored, other)
    assert not is_proven(restored)
    assert other.peers.newest("n1")[:2] == (restored.identity.start_number, 12)


def test_rejection_reports_a_start_number_that_could_not_be_restored() -> None:
    engine, pump = FaultyEngine(), FakePump()
    local = start(engine, pump=pump)
    engine.faults.is_full = True
    local.handshaker.on_rejected_permanently("no")
    assert "could not be set back, and stays 1" in str(pump.failures[0])


def test_unreadable_start_number_is_damage_not_a_first_start() -> None:
    engine = FaultyEngine()
    start(engine)
    engine.spaces.unreadable[Family.META, b"start"] = "Corruption: injected"
    with pytest.raises(StorageDamaged, match="restart counter"):
        start(engine, 12)


def test_retried_write_does_not_overwrite_a_newer_incarnation() -> None:
    engine = FaultyEngine()
    retries: list[Callable[[], None]] = []
    one = start(engine, later=lambda _, act: retries.append(act))
    engine.faults.is_stalled = True
    one.handshaker.on_hello(new_hello(node="n2", incarnation=22, start_number=1))
    engine.faults.is_stalled = False
    one.handshaker.on_hello(new_hello(node="n2", incarnation=23, start_number=2))
    for retry in retries:
        retry()
    engine.flush()
    assert start(engine, 12).peers.newest("n2")[:2] == (2, 23)


@pytest.mark.parametrize("fault", ["is_stalled", "is_full"])
async def test_peer_incarnation_is_stored_once_the_store_accepts_writes(fault: str) -> None:
    engine = FaultyEngine()
    one = start(engine)
    setattr(engine.faults, fault, True)
    one.handshaker.on_hello(new_hello(node="n2", incarnation=22, start_number=9))
    setattr(engine.faults, fault, False)
    before = engine.written
    while engine.written == before:
        await turns()
    assert start(engine, 12).peers.newest("n2")[:2] == (9, 22)


def framed(message: kv_pb2.Topology, local: LocalMember) -> peer_pb2.PeerFrame:
    frame = local.headers.begin_frame(with_topology=False)
    frame.topology.CopyFrom(message)
    return frame


def test_newer_topology_is_stored_durably_and_applied() -> None:
    engine, pump = FaultyEngine(), FakePump()
    followed: list[int] = []
    local = start(engine, pump=pump, on_topology=lambda: followed.append(local.topology.epoch))
    local.headers.take(framed(encode_topology(newer(2)), local))
    assert local.topology == newer(2)
    assert followed == [3]
    assert pump.all == [TopologyChanged(newer(2))]
    engine.crash()
    (stored,) = engine.multi_get(Family.META, [TOPOLOGY])
    assert stored == encode_topology(newer(2)).SerializeToString()


def test_a_topology_that_is_not_newer_changes_nothing() -> None:
    local = start(FaultyEngine())
    local.headers.take(framed(encode_topology(topology(5)), local))
    assert local.topology == topology()


def spoil_cluster(message: kv_pb2.Topology) -> None:
    message.cluster_id = b"x" * 16


def spoil_walk(message: kv_pb2.Topology) -> None:
    del message.walk[:]


def spoil_members(message: kv_pb2.Topology) -> None:
    message.members[0].number = 2


@pytest.mark.parametrize(
    "spoil", [spoil_cluster, spoil_walk, spoil_members], ids=lambda spoil: spoil.__name__
)
def test_invalid_topology_is_a_bad_frame(
    spoil: Callable[[kv_pb2.Topology], None],
) -> None:
    local, message = start(FaultyEngine()), encode_topology(newer())
    spoil(message)
    with pytest.raises(BadFrame):
        local.headers.take(framed(message, local))
    assert local.topology == topology()


def test_a_topology_that_cannot_be_stored_now_is_taken_when_it_comes_again() -> None:
    engine = FaultyEngine()
    local = start(engine)
    frame = framed(encode_topology(newer()), local)
    engine.faults.is_stalled = True
    local.headers.take(frame)
    assert local.topology == topology()
    engine.faults.is_stalled = False
    local.headers.take(frame)
    assert local.topology == newer()


def test_install_rejects_a_topology_that_is_not_newer() -> None:
    with pytest.raises(ValueError, match=r"\(epoch 1\) is not newer"):
        start(FaultyEngine()).installer.install(encode_topology(topology()))


def test_the_header_says_cluster_epoch_and_clock() -> None:
    local = start(FaultyEngine())
    ahead = (wall_ms() + 5_000) << 16
    local.headers.take(peer_pb2.PeerFrame(hlc=ahead))
    frame = local.headers.begin_frame(with_topology=False)
    assert (frame.cluster, frame.epoch) == (b"c" * 16, 1)
    assert frame.hlc >= ahead


def test_peer_cannot_advance_the_clock_beyond_the_allowed_skew() -> None:
    local = start(FaultyEngine())
    local.headers.take(peer_pb2.PeerFrame(hlc=(wall_ms() + 3_600_000) << 16))
    assert local.headers.begin_frame(with_topology=False).hlc >> 16 < wall_ms() + 61_000


def test_a_report_of_used_keys_is_accepted_from_an_older_epoch() -> None:
    local = start(FaultyEngine())
    frame, event = (
        local.headers.begin_frame(with_topology=False),
        BackgroundRequests(2, [KeysUsed((7,))]),
    )
    frame.epoch -= 1
    assert local.headers.reject_stale(frame, event) == []
    assert event.requests == [KeysUsed((7,))]


def new(name: str = "n1", **how: Any) -> LocalMember:
    """Start a node on an empty store, with a cluster.toml of three nodes."""
    planned = node(replace(topology(), epoch=PLANNED_EPOCH), number=int(name[1:]))
    return start_member(planned, FaultyEngine(), int(name[1:]), **how)


def link(one: LocalMember, other: LocalMember) -> None:
    """Exchange hellos, including the topology that the response carries."""
    reported, answer = (
        one.headers.begin_frame(with_topology=False),
        other.headers.begin_frame(with_topology=False),
    )
    reported.hello.CopyFrom(one.handshaker.hello(other.id))
    if other.headers.is_older(reported):
        answer.topology.CopyFrom(encode_topology(other.topology))
    other.headers.take(reported)
    other.handshaker.on_linked(reported)
    answer.hello.CopyFrom(other.handshaker.hello(one.id))
    one.headers.take(answer)
    one.handshaker.on_linked(answer)


def test_new_nodes_bootstrap_once_all_have_met() -> None:
    one, two, three = new("n1"), new("n2"), new("n3")
    link(one, two)
    assert (one.topology.epoch, "n3" in one.installer.why_isolated) == (0, True)
    link(one, three)
    assert (one.topology, one.installer.why_isolated) == (topology(), "")
    link(two, three)
    link(two, one)
    assert two.topology == topology()


def test_late_bootstrap_timeout_does_not_reinstall_the_first_topology() -> None:
    waiting: list[Callable[[], None]] = []
    one = new(later=lambda _, act: waiting.append(act))
    one.installer.start_bootstrap()
    link(one, new("n2"))
    link(one, new("n3"))
    one.installer.install(encode_topology(newer()))
    (waited,) = waiting
    waited()
    assert one.topology == newer()


def test_bootstrapped_topology_is_durable() -> None:
    one, two, three = new("n1"), new("n2"), new("n3")
    link(one, two)
    link(one, three)
    engine = one.installer._engine
    assert isinstance(engine, FaultyEngine)
    engine.crash()
    assert engine.multi_get(Family.META, [TOPOLOGY]) == [
        encode_topology(topology()).SerializeToString()
    ]


def test_bootstrap_is_retried_after_a_full_disk() -> None:
    retries: list[Callable[[], None]] = []
    one = new(later=lambda _, act: retries.append(act))
    engine = one.installer._engine
    assert isinstance(engine, FaultyEngine)
    engine.faults.is_full = True
    link(one, new("n2"))
    link(one, new("n3"))
    assert one.topology.epoch == 0
    engine.faults.is_full = False
    retries[-1]()
    assert one.topology.epoch == 1


def test_non_member_stays_isolated_and_logs_it_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    one, answer = new("n3"), start(FaultyEngine()).headers.begin_frame(with_topology=False)
    answer.topology.CopyFrom(encode_topology(topology(2)))
    for _ in range(2):
        one.headers.take(answer)
    assert (one.installer.is_outside, one.topology.epoch) == (True, 0)
    assert [each.getMessage().partition(" why=")[2] for each in caplog.records] == [
        one.installer.why_isolated
    ]
    hello = one.headers.begin_frame(with_topology=False)
    assert one.handshaker.dissent(hello) == one.installer.why_isolated
    assert one.headers.refuses(hello)
