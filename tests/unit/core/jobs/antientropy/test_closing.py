"""Tests that exchanges close old ballots, and that reaping waits for that."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.antientropy.closing import NO_REPORT, PaxosReport
from kvnode.core.jobs.antientropy.exchange import shared
from kvnode.core.jobs.antientropy.responder import Holdings
from kvnode.core.jobs.reaping.reap_proof import ReapProof
from kvnode.core.keys import Partition
from kvnode.core.messages.background import KeysResponse, RootsRequest, RootsResponse
from kvnode.core.messages.events import Instant, ReplicaWrite, WriteKind
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.paxos_marks import Marks, PaxosMarks
from kvnode.core.replica.replica import Replica
from kvnode.core.ring.topology import Keyspace, OwnerTerm, Transfer, TransferStage
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.paxos_note import NO_BALLOT, ballot_of, make_ballot
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.conditional import Action, Condition, Verdict
from tests.support.core.cluster import nothing
from tests.support.core.conditional import (
    PARTITION,
    attempt,
    call,
    conditional_cluster,
    naming_epoch,
)
from tests.unit.core.builders import KEY, SECOND_US, topology

pytestmark = pytest.mark.slow

READ, PUT, DELETE, ADD = Action
SWEEP_S, REAPING_S = 10, 100
P = Partition(0)
LOW, MIDDLE, HIGH = (make_ballot(2, number, 9) for number in (1, 2, 3))
DEFAULT, WIDE = Keyspace(name="default"), Keyspace(name="wide", n=5, r=3, w=3)


# ---- one replica ---------------------------------------------------------------------------------


class Closer:
    """The replica at one place of partition P, in epoch 2."""

    def __init__(self, *keyspaces, nodes=3, place=0):
        made = topology(nodes, keyspaces=keyspaces or [DEFAULT])
        self.topology = replace(made, epoch=2, has_conditional_writes=True)
        self.others = [*self.topology.owner_numbers[P]]
        self.number = self.others.pop(place)
        clock = HybridClock(max_skew_ms=1)
        self.replica = Replica(self.number, 5, self.topology, clock, NodeClock())
        self.closer = Holdings.of(self.replica).closer

    @property
    def marks(self):
        return self.replica.marks.of(P)

    def complete(self, peer, *marks, epoch=2, is_fit=True):
        view = shared(self.replica.topology, self.number, peer, P)
        self.closer.on_complete(peer, view, PaxosReport(epoch, is_fit, Marks(*marks)))


def test_closed_rises_to_the_lowest_promise_after_exchanges_with_all_replicas():
    one = Closer()
    one.complete(one.others[0], HIGH)
    assert one.marks == Marks(HIGH, NO_BALLOT, 0)
    one.complete(one.others[1], LOW)
    assert one.marks.closed == LOW
    one.complete(one.others[1], MIDDLE)
    assert one.marks.closed == MIDDLE


def test_closed_is_not_taken_from_a_comparison_that_began_before_a_keyspace_was_gained():
    one = Closer()
    one.replica.node_clock.begin_term(P, 2)
    one.complete(one.others[0], make_ballot(1, 2, 9), make_ballot(1, 2, 9), epoch=1)
    assert one.marks.closed == NO_BALLOT
    one.complete(one.others[0], LOW, LOW)
    assert one.marks.closed == LOW


@pytest.mark.parametrize("flaw", [{"is_fit": False}, {"epoch": 1}, {"epoch": 3}, {"epoch": 0}])
def test_peer_that_is_unfit_or_in_another_epoch_closes_nothing(flaw):
    one = Closer()
    one.complete(one.others[0], HIGH)
    one.complete(one.others[1], HIGH, **flaw)
    assert one.marks.closed == NO_BALLOT


@pytest.mark.parametrize(
    "event",
    [
        lambda one: one.replica.follow(replace(one.topology, epoch=3)),
        lambda one: one.replica.node_clock.drop(P),
        lambda one: one.replica.proofs.fences.unfence([P]),
    ],
    ids=["new epoch", "lost record", "unfenced"],
)
def test_earlier_exchanges_stop_counting_after(event):
    one = Closer()
    one.complete(one.others[0], HIGH)
    event(one)
    one.complete(one.others[1], HIGH, epoch=one.replica.topology.epoch)
    assert one.marks.closed == NO_BALLOT


def test_pending_replica_must_be_compared_too():
    one = Closer(nodes=4)
    row = one.topology.owner_numbers[P]
    (new,) = {1, 2, 3, 4} - set(row)
    transfer = Transfer(P, (*row[:2], new), TransferStage.FILLING)
    one.replica.follow(replace(one.topology, transfers=(transfer,), terms=(OwnerTerm(P, new, 2),)))
    for peer in one.others:
        one.complete(peer, HIGH)
    assert one.marks.closed == NO_BALLOT
    one.complete(new, LOW)
    assert one.marks.closed == LOW


def test_closed_is_taken_only_from_a_peer_that_replicates_every_local_keyspace():
    one = Closer(DEFAULT, WIDE, nodes=5)
    one.complete(one.others[-1], HIGH, HIGH, 77)
    assert one.marks == Marks(HIGH, NO_BALLOT, 77)
    one.complete(one.others[0], HIGH, MIDDLE, 5)
    assert one.marks == Marks(HIGH, MIDDLE, 77)


def test_former_replica_sends_no_report():
    one = Closer()
    view = shared(one.topology, one.number, one.others[0], P)
    assert PaxosReport.decode(one.closer.report(view)) == (2, True, Marks(make_ballot(2)))
    assert PaxosReport.decode(one.closer.report(view._replace(guest=one.number))) == NO_REPORT


def test_stored_closed_is_dropped_if_a_crash_lost_the_start_of_a_new_term():
    one, marks = Closer(), PaxosMarks()
    marks.load(P, Marks(HIGH, LOW, 77).encode())
    again = replace(one.topology, terms=(OwnerTerm(P, one.number, 2),))
    Replica(one.number, 6, again, HybridClock(max_skew_ms=1), NodeClock(), marks=marks)
    assert marks.of(P) == Marks(HIGH, NO_BALLOT, 77)


# ---- whole nodes ---------------------------------------------------------------------------------


def marks_of(cluster, number):
    return cluster[number].replica.marks.of(PARTITION)


def remains(cluster):
    """Return the families in which any node stores anything about the key."""
    return [
        family for host in cluster.hosts.values() for family, name in host.contents() if KEY in name
    ]


def take_and_release(cluster):
    """Write the key and delete it. Return the tombstone."""
    call(cluster, PUT, Condition.ABSENT, b"holder")
    assert call(cluster, DELETE, Condition.PRESENT).verdict is Verdict.WON
    return cluster[cluster.replicas()[0]].record().versions[0]


@pytest.mark.parametrize(
    ("nodes", "keyspaces"),
    [(1, [DEFAULT]), (3, [DEFAULT]), (5, [DEFAULT, WIDE])],
    ids=["only replica", "three replicas", "different n"],
)
def test_released_lock_leaves_nothing_and_versions_continue_above_it(nodes, keyspaces):
    cluster = conditional_cluster(nodes, keyspaces=keyspaces, jobs=JobName)
    released = take_and_release(cluster)
    cluster.advance(REAPING_S)
    assert not remains(cluster)
    for node in cluster.replicas():
        assert marks_of(cluster, node).closed >= ballot_of(released)
        assert marks_of(cluster, node).reaped >= released.timestamp
    assert call(cluster, PUT, Condition.ABSENT, b"next").version > released.timestamp


def test_expired_lease_is_purged():
    cluster = conditional_cluster(jobs=JobName)
    call(cluster, PUT, Condition.ABSENT, b"holder", ttl_ms=1_000)
    cluster.advance(REAPING_S)
    assert not remains(cluster)


def is_comparison(sender, receiver, message):
    """Match the requests that start exchanges, but not the reaper's requests for node clocks."""
    return isinstance(message, RootsRequest) and any(line.digest for line in message.lines)


def test_tombstone_waits_for_closed_and_is_purged_once_that_has_risen():
    cluster = conditional_cluster(jobs=JobName)
    released = take_and_release(cluster)
    cluster.drops = is_comparison
    cluster.advance(REAPING_S)
    first = cluster.replicas()[0]
    reaper = cluster[first].background.reaper
    blockers = reaper.proof.obstacles(KEY, cluster[first].record())
    assert [each[1:] for each in blockers] == [(True, True, (), ballot_of(released))] * 3
    assert reaper.tombstones == 1
    cluster.drops = nothing
    cluster.advance(5 * SWEEP_S)
    assert not remains(cluster)
    assert reaper.tombstones == 0


def test_plain_tombstone_does_not_wait_for_closed():
    cluster = conditional_cluster(jobs=JobName)
    cluster.drops = is_comparison
    cluster.run(cluster.write_request(Put(b"value")))
    cluster.run(cluster.write_request(Delete()))
    cluster.advance(REAPING_S)
    assert not remains(cluster)


@pytest.mark.parametrize("closes", [True, False])
def test_failed_proposal_revives_a_purged_key_only_if_no_ballot_is_closed(closes, monkeypatch):
    if not closes:
        monkeypatch.setattr(ReapProof, "has_closed", lambda *_: True)
        monkeypatch.setattr(PaxosMarks, "raise_closed", lambda *_: None)
    cluster, proposals = conditional_cluster(jobs=JobName), []
    first, second, _ = cluster.replicas()

    def hold_back(sender, receiver, message):
        is_accept = isinstance(message, ReplicaWrite) and message.kind is WriteKind.PROPOSAL
        proposals.extend([message] * is_accept)
        return is_accept

    # The proposer loses its disk before any ACCEPT arrives, so no node clock has the proposal.
    cluster.drops = hold_back
    cluster.send(attempt(cluster, PUT, Condition.ABSENT, b"failed"))
    cluster.deliver()
    cluster.restart(first, is_wiped=True, is_connected=False)
    cluster.drops = nothing
    cluster.connect(first)
    cluster.install(naming_epoch(cluster))
    cluster.advance(1)
    take_and_release(cluster)
    cluster.advance(REAPING_S)
    assert not cluster[second].record().versions
    deadline = Instant(cluster.now + SECOND_US)
    cluster.receive(
        first, second, proposals[0]._replace(kind=WriteKind.REPAIR, deadline_us=deadline)
    )
    assert bool(cluster[second].record().versions) is not closes


def test_incomplete_exchange_closes_nothing():
    cluster = conditional_cluster(jobs=JobName)
    last = cluster.replicas()[-1]
    cluster.drops = lambda sender, receiver, message: (
        isinstance(message, KeysResponse)
        or (isinstance(message, ReplicaWrite) and receiver == last)
    )
    call(cluster, PUT, Condition.ABSENT, b"value")
    cluster.advance(3 * SWEEP_S)
    assert {marks_of(cluster, node).closed for node in cluster.hosts} == {NO_BALLOT}


def test_replica_with_a_full_disk_stores_no_marks_for_its_peers():
    cluster = conditional_cluster(jobs=JobName)
    take_and_release(cluster)
    cluster[3].replica.note_disk_space(is_full=True, is_exhausted=True)
    before = cluster[3].contents()
    cluster.advance(3 * SWEEP_S)
    assert marks_of(cluster, 3).closed == NO_BALLOT
    assert cluster[3].contents() == before


def test_wiped_replica_receives_the_marks_with_its_proof():
    cluster = conditional_cluster(jobs=JobName)
    take_and_release(cluster)
    cluster.advance(REAPING_S)
    first = cluster.replicas()[0]
    before = marks_of(cluster, first)
    cluster.restart(first, is_wiped=True)
    cluster.advance(0.5)
    assert cluster[first].replica.is_proven
    assert marks_of(cluster, first) == before


def test_reports_leave_only_once_they_are_durable():
    cluster = conditional_cluster(jobs=JobName)
    turns = []
    cluster.on_turn = lambda _, turn: turns.append(turn)
    cluster.advance(SWEEP_S)
    roots = cluster.messages(RootsRequest | RootsResponse)
    reports = [one for one in roots if any(row.paxos for row in one[1])]
    assert {*map(type, reports)} == {RootsRequest, RootsResponse}
    assert not any(
        one in reports for turn in turns for box in turn.out.peers.values() for one in box
    )


def test_cluster_without_conditional_writes_sends_and_stores_no_marks():
    cluster = conditional_cluster(is_enabled=False, jobs=JobName)
    cluster.run(cluster.write_request(Put(b"value")))
    cluster.advance(2 * SWEEP_S)
    roots = [each[2] for each in cluster.sent if isinstance(each[2], RootsRequest | RootsResponse)]
    assert roots
    assert not any(row.paxos for message in roots for row in message[1])
    names = [name for host in cluster.hosts.values() for name in host.stored(Family.META)]
    assert not [name for name in names if name.startswith((b"paxos", b"fences"))]


def test_lock_that_is_written_without_pause_does_not_keep_ballots_open():
    """The last replica is always one write behind, so no two listings ever find the key equal."""
    cluster = conditional_cluster(jobs=JobName)
    first, _, last = cluster.replicas()
    is_writing = False

    def write_before_each_message(sender, receiver, message):
        nonlocal is_writing
        if is_writing:
            return receiver == last
        if {sender, receiver} != {last} and last in (sender, receiver) and is_about_key(message):
            waiting, is_writing = [*cluster.network], True
            resumes = [*cluster.resumes]
            cluster.network.clear()
            cluster.resumes.clear()
            assert call(cluster, ADD, amount=1, is_exclusive=True).verdict is Verdict.WON
            cluster.network += waiting
            cluster.resumes += resumes
            is_writing = False
        return False

    def is_about_key(message):
        return isinstance(message, KeysResponse | ReplicaWrite | RootsResponse)

    call(cluster, ADD, amount=1)
    ballot = ballot_of(cluster[first].record().versions[0])
    cluster.drops = write_before_each_message
    cluster.advance(4 * SWEEP_S)
    assert int(cluster[first].record().versions[0].value) > 20
    assert [marks_of(cluster, node).closed for node in cluster.replicas()] == [ballot] * 3
