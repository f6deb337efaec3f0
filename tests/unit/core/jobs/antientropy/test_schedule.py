"""Tests for when exchanges are scheduled and with which peer, including for unproven replicas."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.request_ids import label_of
from kvnode.core.jobs.antientropy.exchange import PAGE
from kvnode.core.jobs.antientropy.schedule import ExchangeSchedule
from kvnode.core.jobs.antientropy.streaming import SOURCE_US
from kvnode.core.keys import Partition
from kvnode.core.messages.background import (
    KeysRequest,
    RootComparison,
    RootResult,
    RootsRequest,
    RootsResponse,
    TakeOver,
)
from kvnode.core.ring.changes import AlterKeyspace, changed
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.tasks.steps import NEVER
from tests.support.core.cluster import Cluster
from tests.support.core.exchanges import (
    keys_of,
    lose,
    peer_clocks,
    plant,
    run,
    three_owners,
    traffic,
    unlinked,
)
from tests.support.core.host import Host
from tests.support.core.services import TaskRig
from tests.support.core.transfer import FILLING, A, B, C, D, before_transfer
from tests.unit.core.builders import NOW, dot, record, version

pytestmark = pytest.mark.slow

P, OTHER = Partition(0), Partition(1)


def linked(nodes: int = 3, limits: Limits | None = None) -> Cluster:
    cluster = unlinked(three_owners(nodes=nodes), limits)
    for a in cluster.hosts:
        for b in range(a + 1, nodes + 1):
            cluster.connect(a, b)
    return cluster


def fill(cluster: Cluster, count: int = 30) -> None:
    for at, key in enumerate(keys_of(0, count)):
        for host in cluster.hosts.values():
            plant(host, key, record(version(f"a{at + 1}", key=key)))


def test_lower_numbered_replica_starts_one_round_per_interval() -> None:
    cluster = linked(2, Limits(exchange_interval_ms=1_000))
    run(cluster, 12.5)
    assert traffic(cluster) == {
        "RootsRequest": 11,
        "RootsResponse": 11,
    }  # after two seconds, then each second
    assert cluster[2].background.schedule.progress.line(1, P).completed == 0


def test_no_exchange_is_scheduled_with_a_disconnected_peer() -> None:
    cluster = linked(2)
    cluster.disconnect(1, 2)
    run(cluster, 60)
    assert traffic(cluster) == {}


def test_schedule_sets_no_timer_once_its_only_peer_is_down() -> None:
    asking = Asking()
    asking.requests()
    asking.schedule.on_down(2)
    assert asking.requests() == []
    assert asking.runner.due_at == NEVER


def test_kick_starts_a_round_immediately() -> None:
    cluster = linked(2)
    cluster[1].background.schedule.kick(cluster.now)
    run(cluster, 0)
    assert traffic(cluster)["RootsRequest"] == 1


def test_queued_exchanges_resume_as_soon_as_others_finish_repairing() -> None:
    # There are ten exchanges, of which eight run at a time after the grace period.
    cluster = unlinked(three_owners(Keyspace(name="default", n=6), nodes=6))
    for number in (0, 1):
        for at, key in enumerate(keys_of(number, 30)):
            plant(cluster[1], key, record(version(f"a{at + 1}", key=key)))
    for peer in range(2, 7):
        cluster.connect(1, peer)
    cluster[1].background.schedule.kick(cluster.now)
    run(cluster, cluster[1].limits.exchange_grace_ms / 1_000 + 0.1)
    assert [len(host.stored()) for host in cluster.hosts.values()] == [60] * 6


def test_root_hashes_are_sent_once_durable_and_with_the_label_of_anti_entropy() -> None:
    cluster = linked(2)
    cluster[1].background.schedule.kick(cluster.now)
    cluster.hold_sync(1)
    run(cluster, 0)
    assert cluster.messages(RootsRequest) == []
    cluster.sync(1)
    (request,) = cluster.messages(RootsRequest)
    assert label_of(request.id) == 0b1010


# ---- unproven replicas ---------------------------------------------------------------------------


def test_unproven_replica_contacts_all_peers_immediately_and_is_proven_per_partition() -> None:
    cluster = linked()
    fill(cluster)
    lose(cluster[3], P)
    cluster.disconnect(3)
    cluster.connect(3)
    proven = []
    cluster.on_turn = lambda _, turn: proven.extend(turn.out.proven)
    run(cluster, 0.5)
    assert proven == [P]
    assert cluster[3].replica.proofs.is_whole
    assert cluster[3].stored() == cluster[1].stored()
    assert cluster[3].replica.node_clock.report(P) == cluster[1].replica.node_clock.report(P)


def test_exchange_with_only_one_of_two_peers_does_not_prove_a_replica() -> None:
    cluster = linked()
    fill(cluster)
    cluster.disconnect(3, 2)
    lose(cluster[3], P)
    run(cluster, 60)
    assert cluster[3].stored() == cluster[1].stored()
    assert not cluster[3].replica.proofs.is_proven(P)
    cluster.connect(3, 2)
    run(cluster, 30)
    assert cluster[3].replica.proofs.is_proven(P)


def test_replicas_that_are_all_unproven_prove_each_other() -> None:
    cluster = unlinked()
    keys = keys_of(0, 30)
    for at, key in enumerate(keys):  # Each write is on two of the three replicas.
        for number in (1 + at % 3, 1 + (at + 1) % 3):
            plant(cluster[number], key, record(version(f"a{at + 1}", key=key)))
    for host in cluster.hosts.values():
        host.replica.proofs.mark_unproven([P])
    for a, b in ((1, 2), (1, 3), (2, 3)):
        cluster.connect(a, b)
    run(cluster, 30)
    for host in cluster.hosts.values():
        assert host.replica.proofs.is_whole
        assert host.stored().keys() == set(keys)


def test_exchange_started_before_the_partition_became_unproven_is_aborted() -> None:
    cluster = linked(2)
    fill(cluster)
    plant(cluster[1], keys_of(0, 31)[-1], record(version("b1", key=keys_of(0, 31)[-1])))
    run(cluster, 2.5)
    assert cluster[1].background.schedule.exchanges.in_flight == 1
    lose(cluster[1], P)
    cluster[2].replica.node_clock.add(P, dot("c1"))
    assert cluster[1].background.schedule.progress.line(2, P).completed == 0
    run(cluster, 0.8)  # The grace period is over, and the next round is not yet due.
    assert cluster[1].background.schedule.progress.line(2, P).broken_off == 1


def test_replica_change_restarts_the_exchanges_of_that_partition() -> None:
    cluster = linked()
    fill(cluster)
    plant(cluster[1], keys_of(0, 31)[-1], record(version("b1", key=keys_of(0, 31)[-1])))
    run(cluster, 2.5)
    assert cluster[1].background.schedule.exchanges.in_flight > 0
    cluster[1].background.schedule.on_topology({OTHER})
    assert cluster[1].background.schedule.exchanges.in_flight > 0, "of another partition"
    cluster[1].background.schedule.on_topology({P})
    assert cluster[1].background.schedule.exchanges.in_flight == 0
    run(cluster, 12)
    assert cluster[1].stored() == cluster[2].stored() == cluster[3].stored()


def test_losing_a_peer_aborts_only_the_exchanges_with_that_peer() -> None:
    cluster, key = linked(), keys_of(0, 1)[0]
    plant(cluster[1], key, record(version("b1", key=key)))
    run(cluster, 2.5)
    cluster.disconnect(1, 2)
    exchanges = cluster[1].background.schedule.exchanges
    assert [exchanges.is_in_flight(peer, P) for peer in (2, 3)] == [False, True]


def test_peer_node_clock_is_recorded_before_the_exchange_completes() -> None:
    """Otherwise one constantly changing key would delay all reaping in its partition."""
    cluster = linked(2)
    fill(cluster)
    key = keys_of(0, 31)[-1]
    counter = iter(range(1, 100_000))
    plant(cluster[1], key, record(version(f"b{next(counter)}", key=key)))

    def write(*_: object) -> None:
        plant(cluster[1], key, record(version(f"b{next(counter)}", key=key)))

    cluster.drops = write  # It runs before each message, and drops none.
    run(cluster, 5)
    assert cluster[1].background.schedule.progress.line(2, P).completed == 0
    assert peer_clocks(cluster[1])[2, P].report == cluster[2].replica.node_clock.report(P)


# ---- responses -----------------------------------------------------------------------------------


class Asking(TaskRig):
    """Node 1, comparing 64 partitions with node 2. The test supplies the responses."""

    def __init__(self) -> None:
        super().__init__()
        self.topology = three_owners(nodes=2, bits=6)
        self.host = Host(1, self.topology, Limits())
        holdings = self.host.background.holdings._replace(topology=lambda: self.topology)
        self.schedule = ExchangeSchedule(
            self.runner,
            holdings,
            Limits(),
            on_peer_floors=lambda *_: None,
            changed_after=lambda since: self.changed.get(since, frozenset()),
            hints_for=lambda _: self.hints,
            has_hints=lambda: self.hints > 0,
            store=lambda *_: True,
            give_up=lambda _: None,
        )
        self.hints = 0
        self.changed: dict[int, frozenset[Partition]] = {}
        """The partitions whose owners have changed after each epoch."""
        self.schedule.restart()
        self.run()
        self.schedule.on_up(2)
        self.schedule.kick(self.now)

    def asks_at_next_wake(self) -> list[RootsRequest]:
        self.now = self.runner.due_at
        return self.requests()

    def requests(self) -> list[RootsRequest]:
        """Run the tasks, and return the requests for root hashes since the last call."""
        self.run()
        sent, self.sent = self.sent, []
        return [each for _, each in sent if isinstance(each, RootsRequest)]

    def tell(self, request: RootsRequest, *answers: RootResult, epoch: int = 1) -> None:
        self.respond(2, RootsResponse(request.id, answers, epoch=epoch))


def answer(
    verdict: RootComparison = RootComparison.SAME, partition: Partition = P, report: bytes = b""
) -> RootResult:
    return RootResult(partition, verdict, is_proven=True, report=report)


@pytest.mark.parametrize(("epoch", "completed"), [(0, 1), (1, 0), (2, 1), (3, 0)])
def test_comparison_made_under_a_different_topology_does_not_complete(
    epoch: int, completed: int
) -> None:
    """The nodes may disagree on which data they share. Epoch 0 means that the peer sent none."""
    asking = Asking()
    (request,) = asking.requests()
    asking.topology = replace(asking.topology, epoch=2)
    asking.changed = {1: frozenset({P})}
    asking.tell(request, answer(), epoch=epoch)
    assert asking.schedule.progress.line(2, P).completed == completed


def test_round_with_several_batches_of_partitions_continues_without_a_pause() -> None:
    asking = Asking()
    (first,) = asking.requests()
    assert asking.requests() == []  # one at a time
    asking.tell(first)
    (second,) = asking.requests()
    asking.tell(second)
    assert asking.requests() == []
    partitions = [line.partition for request in (first, second) for line in request.lines]
    assert partitions == list(range(64))


def test_round_continues_after_a_timeout_and_ignores_the_late_response() -> None:
    asking = Asking()
    (first,) = asking.requests()
    (second,) = asking.asks_at_next_wake()
    assert (asking.now, second.lines[0].partition) == (NOW + 5_000_000, 32)
    asking.tell(first, answer())
    assert asking.schedule.progress.line(2, P).completed == 0


def test_results_for_unrequested_partitions_are_ignored() -> None:
    asking = Asking()
    (request,) = asking.requests()
    asking.tell(request, answer(partition=Partition(63)), answer(), answer())
    reported = {partition: line.completed for _, partition, line in asking.schedule.progress}
    assert reported == {P: 1}


def test_partition_that_became_unproven_after_the_request_is_not_completed() -> None:
    asking = Asking()
    (request,) = asking.requests()
    asking.host.replica.proofs.mark_unproven([P])
    asking.tell(request, answer())
    assert asking.schedule.progress.line(2, P).completed == 0
    assert not asking.host.replica.proofs.is_proven(P)


def test_unproven_peer_must_start_the_exchange_unless_this_node_is_also_unproven() -> None:
    """Otherwise a pending replica would receive its data twice: streamed, and key by key."""
    asking = Asking()
    (request,) = asking.requests()
    lacking = answer(RootComparison.DIFFER)._replace(is_proven=False)
    asking.tell(request, lacking)
    assert asking.schedule.exchanges.in_flight == 0
    asking.tell(*asking.requests())  # the remaining partitions
    asking.host.replica.proofs.mark_unproven([P])
    asking.schedule.kick(asking.now)
    (request,) = asking.requests()
    asking.tell(request, lacking)
    assert asking.schedule.exchanges.in_flight == 1


def test_malformed_node_clock_does_not_complete_the_exchange_or_change_state() -> None:
    asking = Asking()
    (request,) = asking.requests()
    asking.tell(request, answer(RootComparison.FLOORS, report=b"nonsense"))
    line = asking.schedule.progress.line(2, P)
    assert (line.completed, line.refused) == (0, 1)
    assert asking.host.replica.node_clock.report(P) == b""
    assert not any(isinstance(each, TakeOver) for _, each in asking.sent)


# ---- hints first --------------------------------------------------------------------------------


def returned(*, hints: int) -> Asking:
    """Return node 1, which has hints for node 2, just after node 2 has reconnected."""
    asking = Asking()
    asking.hints = hints
    asking.schedule.on_down(2)
    asking.schedule.on_up(2)
    assert asking.requests() == []
    return asking


def test_exchange_with_a_peer_waits_while_its_hints_are_being_delivered() -> None:
    asking = returned(hints=100)
    for left in (100, 60, 1):
        asking.hints = left
        assert asking.asks_at_next_wake() == []
    asking.hints = 0
    assert len(asking.asks_at_next_wake()) == 1
    assert asking.now == NOW + 4 * 2_000_000


def test_stalled_hint_delivery_delays_the_exchange_only_once() -> None:
    asking = returned(hints=100)
    assert asking.asks_at_next_wake() == []
    assert len(asking.asks_at_next_wake()) == 1


def test_kicked_exchange_does_not_wait_for_hints() -> None:
    asking = returned(hints=100)
    asking.schedule.kick(asking.now)
    assert len(asking.requests()) == 1


def test_unproven_node_does_not_wait_for_hints() -> None:
    asking = returned(hints=100)
    asking.host.replica.proofs.mark_unproven([P])
    assert len(asking.asks_at_next_wake()) == 1


# ---- pending replicas ----------------------------------------------------------------------------


def asked_for_records(cluster: Cluster, silent: int = 0) -> list[int]:
    """Start streaming to D, and return a list that collects the nodes it requests records from."""
    requested: list[int] = []

    def is_lost(source: int, target: int, message: object) -> bool:
        if source == D and isinstance(message, KeysRequest) and message.wants_records:
            requested.append(target)
        return source == silent

    cluster.drops = is_lost
    cluster.install(FILLING)
    return requested


def test_pending_replica_streams_from_the_node_it_replaces_even_if_others_answer_first() -> None:
    cluster = before_transfer(B, C, D)
    cluster.connect(A, D)
    requested = asked_for_records(cluster)
    run(cluster, 1)
    assert {*requested} == {A}
    assert cluster[D].replica.proofs.is_proven(P)


def test_pending_replica_does_not_wait_for_a_predecessor_that_is_down() -> None:
    cluster = before_transfer(B, C, D)
    asked_for_records(cluster)
    run(cluster, 1)
    assert cluster[D].replica.proofs.is_proven(P)


def test_pending_replica_waits_only_briefly_for_an_unresponsive_predecessor() -> None:
    cluster = before_transfer(A, B, C, D)
    requested = asked_for_records(cluster, silent=A)
    run(cluster, SOURCE_US / 1e6 - 0.5)
    assert requested == []
    run(cluster, 2)
    assert cluster[D].stored() == cluster[A].stored()
    assert cluster[D].replica.proofs.is_proven(P)


# ---- streaming that would add nothing ------------------------------------------------------------


def test_unproven_replica_with_far_more_data_than_its_peer_does_not_stream() -> None:
    cluster, keys = linked(2), keys_of(0, 4 * PAGE)
    for at, key in enumerate(keys):
        plant(cluster[1], key, record(version(f"a{at + 1}", key=key)))
        if at % 4 == 0:
            plant(cluster[2], key, record(version(f"b{at + 1}", key=key)))
    cluster[1].replica.proofs.mark_unproven([P])
    run(cluster, 10)
    assert cluster[1].replica.proofs.is_proven(P)
    assert cluster[1].background.schedule.copies.records == 0


def test_streaming_locally_superseded_records_is_followed_by_a_comparison() -> None:
    cluster = linked(2)
    for at, key in enumerate(keys_of(0, 3)):
        plant(cluster[2], key, record(version(f"a{at + 1}", key=key)))
        cluster[1].replica.node_clock.add(P, dot(f"a{at + 1}"))
    cluster[1].replica.proofs.mark_unproven([P])
    run(cluster, 10)
    assert cluster[1].replica.proofs.is_proven(P)
    assert cluster[1].stored() == cluster[2].stored() == {}


def test_exchange_for_an_altered_keyspace_skips_the_grace_period() -> None:
    cluster, key = linked(), keys_of(0, 1)[0]
    cluster.install(changed(cluster.topology, [AlterKeyspace("default", {"r": 1, "w": 3})], b""))
    assert P in cluster[1].replica.proofs.comparisons.left
    plant(cluster[2], key, record(version("b1", key=key)))
    cluster[1].background.schedule.kick(cluster.now)
    run(cluster, cluster[1].limits.exchange_grace_ms / 2_000)
    assert P not in cluster[1].replica.proofs.comparisons.left
