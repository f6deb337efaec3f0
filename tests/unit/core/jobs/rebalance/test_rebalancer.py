"""Tests that members send status reports and that one of them proposes the next step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvnode.core.constants import DEPARTED_MAX
from kvnode.core.jobs.rebalance.rebalancer import DiskUsage, Rebalancer
from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.keys import Partition
from kvnode.core.messages.events import Outbox
from kvnode.core.ring.changes import AlterKeyspace, RemoveNode, changed
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.membership import AddNode
from kvnode.core.ring.topology import JournalEnd, Topology
from kvnode.core.tasks.failures import JobName
from kvnode.core.tasks.steps import Tick
from kvnode.runtime.peers.ballot_codec import decode_status, encode_status
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from tests.support.core.cluster import Cluster
from tests.support.core.proposals import initial_topology
from tests.support.core.services import TaskRig

GROWING = changed(initial_topology(3), [AddNode("n4", "127.0.0.1:7004")], b"")


class Members:
    """A fake proposer that records the proposed topologies."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.proposed: list[Topology] = []
        self.voting_id = 0
        self.on_status = lambda _node, _status: None
        self.unproven: list[int] = []
        self.propose = self.proposed.append


def mover(
    topology: Topology, number: int = 1, is_proven: Callable[[int], bool] = lambda _: True
) -> tuple[Rebalancer, Members]:
    members = Members(topology)
    moving = Rebalancer(
        TaskRig().runner,
        number,
        lambda: members.topology,
        members,
        is_proven=is_proven,
        unproven=lambda: members.unproven,
        keeps=lambda: False,
        journal_end=lambda: JournalEnd(number, 5, 99),
        disk_usage=lambda: DiskUsage(7, 10**12),
        min_free_bytes=1 << 20,
    )
    moving.restart()
    for peer in range(1, len(topology.members) + 1):
        if peer != number:
            moving.on_up(peer)
    return moving, members


def reports_at(moving: Rebalancer, ms: int) -> list[MemberStatus]:
    """Advance time, and return the reports for the first peer, which wait for the WAL sync."""
    out = Outbox()
    moving.runner.tick = Tick(1_000 * ms, 0, out)
    moving.runner.run()
    assert not out.peers
    return next(iter(out.held_peers.values()), [])  # type: ignore[return-value]


def test_member_sends_periodic_status_reports_when_nothing_moves() -> None:
    moving, _ = mover(initial_topology(3))
    assert reports_at(moving, 0) == [MemberStatus(1, frozenset(), 7, 10**12)]
    assert reports_at(moving, 5_000) == []
    assert reports_at(moving, 11_000) != []


def test_member_sends_a_status_report_every_second_during_rebalancing() -> None:
    moving, _ = mover(GROWING)
    assert reports_at(moving, 0) != []
    assert reports_at(moving, 300) == []
    assert reports_at(moving, 1_500) != []


def test_new_topology_or_reachable_member_is_sent_a_report_at_once() -> None:
    moving, members = mover(initial_topology(3))
    reports_at(moving, 0)
    moving.on_up(2)
    assert reports_at(moving, 1) != []
    members.topology = GROWING
    moving.on_topology(frozenset())
    assert [status.epoch for status in reports_at(moving, 2)] == [GROWING.epoch]


def test_member_reports_promptly_that_it_is_unproven_and_that_it_has_caught_up() -> None:
    moving, members = mover(initial_topology(3))
    reports_at(moving, 0)
    members.unproven = [3, 5]
    moving.report_changes()
    (status,) = reports_at(moving, 1)
    assert decode_status(encode_status(status)).unproven == {3, 5}
    members.unproven = []
    assert [status.unproven for status in reports_at(moving, 300)] == [frozenset()]


def leaving(feed_s: int) -> Topology:
    """Return a topology that n4 is leaving, and in which it has no partitions."""
    return changed(GROWING, [AlterKeyspace("default", {"feed_s": feed_s}), RemoveNode("n4")], b"")


def test_member_leaves_at_once_without_a_feed() -> None:
    moving, members = mover(leaving(0), 4)
    reports_at(moving, 0)
    following = due(members.topology, moving.view)
    assert (following.by_number(4), following.departed) == (None, ())


def test_member_with_a_journal_leaves_after_five_seconds_and_its_end_is_recorded() -> None:
    earlier = tuple(JournalEnd(100 + at, 0, at) for at in range(DEPARTED_MAX))
    moving, members = mover(replace(leaving(60), departed=earlier), 4)
    for ms in (0, 4_700):
        reports_at(moving, ms)
        assert due(members.topology, moving.view) is None
    (status,) = reports_at(moving, 5_000)
    assert decode_status(encode_status(status)) == status
    following = decode_topology(encode_topology(due(members.topology, moving.view)))
    assert (following.by_number(4), following.departed) == (None, (*earlier[1:], (4, 5, 99)))


def test_only_the_first_member_proposes_the_due_step() -> None:
    first, proposed = mover(GROWING)
    second, others = mover(GROWING, 2)
    for moving in (first, second):
        for number in range(1, 5):
            moving.on_status(number, MemberStatus(GROWING.epoch, free_bytes=10**12))
        for ms in range(0, 3_000, 100):
            reports_at(moving, ms)
    assert {each.epoch for each in proposed.proposed} == {GROWING.epoch + 1}
    assert proposed.proposed[0].transfers
    assert others.proposed == []


def test_status_of_a_removed_member_is_forgotten() -> None:
    moving, members = mover(GROWING)
    moving.on_status(4, MemberStatus(2))
    members.topology = initial_topology(3)
    moving.on_topology(frozenset())
    assert 4 not in moving.view.statuses


def test_plans_and_transfers_see_the_configured_disk_reserve() -> None:
    assert mover(GROWING)[0].view.min_free_bytes == 1 << 20


def test_node_reports_at_once_that_a_partition_has_become_unproven() -> None:
    cluster = Cluster(jobs=[JobName.REBALANCING])
    cluster.advance(1)
    cluster.sent.clear()
    cluster[1].replica.proofs.mark_unproven([Partition(3)])
    cluster.advance(0.01)
    assert {status.unproven for status in cluster.messages(MemberStatus)} == {frozenset({3})}
