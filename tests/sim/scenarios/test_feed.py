"""Consumers of the change feed in random plans, and through failures that they must survive.

The checks themselves are tested in tests/sim/bugs/histories/feed.py.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import count

import pytest

from kvnode.core.base.log_shares import Share
from kvnode.core.jobs.journal import handoff
from kvnode.core.ring.membership import RemoveNode
from tests.sim.run import run
from tests.sim.scenarios.feed_stage import KEY, SINGLE, STRICT, FeedStage
from tests.sim.workloads.generate import FEED_SEEDS, generate
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


def check_without_expiry(stage):
    stage.check()
    assert stage.workloads.outcomes()["consume expired"] == 0
    assert not stage.world.watch.excuses.used


@pytest.mark.parametrize("number", long_except(range(scaled(2, soak=100)), 1))
def test_random_plan_with_consumers_breaks_no_invariant(number):
    seed = FEED_SEEDS + derive(run_seed(), "feed plans") % (1 << 32) + number
    verdict = run(generate(seed))
    violation = verdict.violation
    assert violation is None, f"{violation.message}\npython -m tests.sim --seed {seed} --shrink"
    assert verdict.operations["consume caught up"]


def test_cursor_moves_from_node_to_node_with_kills_between_and_during_pages():
    stage = FeedStage(nodes=5)
    stage.view.request = stage.view.request._replace(limit=2)
    client, hosts = stage.client(*stage.nodes), stage.world.hosts
    for number in range(20):
        client.put(b"%d" % number, b"%d" % number)
        node, victim = stage.nodes[number % 5], stage.nodes[(number + number // 5) % 5]
        stage.consumer.call(node)
        stage.world.run(300 * number)
        stage.kill(victim)
        stage.until(lambda: not stage.consumer.is_calling)
        hosts[victim].start()
        stage.run(0.5)
    assert stage.consumer.outcomes["consume failed"]
    check_without_expiry(stage)
    assert len(stage.view.latest) == 21


@pytest.mark.long
def test_running_consumer_survives_two_joins_and_two_departures_at_once_under_load():
    stage = FeedStage(nodes=5)
    client, numbers = stage.client(*stage.nodes), count()

    def write():
        if len(stage.world.hosts.left) < 2:
            number = next(numbers)
            client.put(b"%d" % (number % 20), b"%d" % number, wait=False)
            stage.world.later(100_000, write)

    write()
    stage.consumer.follow()
    stage.rebalance(stage.start_joiner(), stage.start_joiner())
    stage.rebalance(RemoveNode("n1"), RemoveNode("n2"))
    assert sorted(stage.world.hosts) == [3, 4, 5, 6, 7]
    check_without_expiry(stage)


@pytest.mark.long
def test_stopped_consumer_survives_the_replacement_of_every_node_twice():
    stage = FeedStage()
    stage.put(b"unread")
    stage.client(*stage.nodes).put(b"other", b"unread")
    for _ in range(2):
        stage.rebalance(*(stage.start_joiner(replaces=node) for node in [*stage.world.hosts]))
        stage.restart(*stage.world.hosts)
    assert sorted(stage.world.hosts) == [7, 8, 9]
    check_without_expiry(stage)
    assert [change.state.value for change in stage.view.latest.values()] == [b"unread"] * 2


@pytest.mark.long
@pytest.mark.parametrize("fault", ["wipe", "kill"])
def test_stopped_consumer_survives_two_removals_and_the_loss_of_an_heir(fault):
    stage = FeedStage(nodes=5)
    a, b, *_ = stage.nodes
    stage.put(b"unread", a, b)
    for node in (a, b):
        stage.rebalance(RemoveNode(f"n{node}"))
    hosts = stage.world.hosts
    getattr(stage, fault)(max(hosts, key=lambda node: len(hosts[node].journal.copies)))
    stage.run(1)
    assert stage.catch_up()
    assert stage.view.latest[stage.key].state.value == b"unread"
    check_without_expiry(stage)


def test_journal_that_is_copied_in_many_parts_is_delivered_whole(monkeypatch):
    monkeypatch.setattr(handoff, "READ_BLOCKS", 3)
    monkeypatch.setattr(handoff, "DECODED_BYTES", 100)
    stage = FeedStage(keyspace=SINGLE)
    client = stage.client(*stage.nodes)
    for number in range(40):
        client.put(b"%d" % number * (number % 9 + 1), b"unread")
    stage.rebalance(RemoveNode("n1"), RemoveNode("n2"))
    check_without_expiry(stage)
    assert len(stage.view.latest) == 41


def test_removal_proceeds_and_expires_a_cursor_if_no_member_can_be_an_heir():
    stage = FeedStage(keyspace=SINGLE)
    stage.put(b"unread")
    for host in stage.world.hosts.values():
        host.incarnation.replica.journal.share = Share(0)
    stage.rebalance(RemoveNode(f"n{stage.nodes[0]}"))
    stage.check()
    assert stage.workloads.outcomes()["consume expired"] == 1


def test_copies_of_a_journal_are_trimmed_and_then_expire_a_cursor():
    stage = FeedStage(nodes=4, keyspace=replace(SINGLE, feed_s=20))
    stage.put(b"unread")
    stage.rebalance(RemoveNode(f"n{stage.nodes[0]}"))
    journals = [host.journal for host in stage.world.hosts.values()]
    assert sum(bool(copy.size) for each in journals for copy in each.copies.values()) == 2
    stage.run(25)
    assert not any(copy.size for each in journals for copy in each.copies.values())
    stage.check()
    assert stage.workloads.outcomes()["consume expired"] == 1


def test_stopped_consumer_survives_two_nodes_that_first_start_after_they_were_added():
    stage = FeedStage()
    stage.enable_conditional_writes()
    hosts = [stage.add_unstarted(), stage.add_unstarted()]
    for host in hosts:
        host.start()
    stage.await_moves()
    stage.restart(*(host.number for host in hosts))
    stage.put(b"new")
    check_without_expiry(stage)


def test_cursor_survives_a_replacement_for_a_lost_node_that_starts_after_it_was_added():
    stage = FeedStage()
    stage.enable_conditional_writes()
    stage.kill(lost := stage.nodes[1])
    stage.world.watch.gone.add(lost)
    stage.add_unstarted(lost).start()
    stage.await_moves()
    stage.put(b"new")
    check_without_expiry(stage)


def test_cursor_that_is_created_before_an_added_node_starts_needs_no_gap():
    stage = FeedStage(keyspace=SINGLE)
    host = stage.add_unstarted()
    stage.view.start_again()
    stage.page()
    assert stage.view.request.cursor
    host.start()
    stage.await_moves()
    check_without_expiry(stage)


def test_new_node_that_is_wiped_while_it_joins_has_lost_its_journal():
    stage = FeedStage(keyspace=replace(STRICT, r=3, w=1))
    stage.enable_conditional_writes()
    (host := stage.add_unstarted()).start()
    stage.until(lambda: stage.world.topology.transfers)
    stage.wipe(host.number)
    stage.await_moves()
    stage.check()
    assert stage.workloads.outcomes()["consume expired"] == 1


def test_cursor_survives_a_power_failure_of_all_nodes():
    stage = FeedStage()
    stage.client(*stage.nodes).put(KEY, b"new")
    for host in stage.world.hosts.values():
        host.kill(keeps=False)
    check_without_expiry(stage)
    assert stage.view.latest[stage.key].state.value == b"new"


@pytest.mark.parametrize("is_wiped", [True, False], ids=["wiped", "old copy"])
def test_cursor_survives_the_loss_of_each_data_directory_in_turn(is_wiped):
    stage = FeedStage()
    for node, host in stage.world.hosts.items():
        image = host.disk.image()
        stage.restart(node)
        stage.put(b"read %d" % node)
        assert stage.catch_up()
        stage.put(value := b"unread %d" % node, node, node % 3 + 1)
        host.kill()
        host.wipe() if is_wiped else host.restore(image)
        check_without_expiry(stage)
        assert stage.view.latest[stage.key].state.value == value


def test_every_node_serves_the_feed_while_one_replica_has_a_full_disk():
    stage = FeedStage(nodes=4)
    stage.put(b"unread")
    stage.world.hosts[stage.nodes[1]].disk.is_full = True
    for node in stage.nodes:
        stage.put(b"%d" % node)
        assert stage.catch_up(node), stage.view.last_failure


def test_replica_with_a_full_disk_does_not_complete_the_quorum_of_an_event():
    stage = FeedStage()
    a, b, c = stage.nodes
    stage.world.hosts[b].disk.is_full = True
    stage.put(b"new", a, timeout_s=0.05)
    stage.kill(c)
    assert not stage.catch_up(a)
    assert stage.view.latest[stage.key].state.value == b"old"
