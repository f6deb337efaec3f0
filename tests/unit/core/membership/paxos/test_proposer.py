"""Tests that topology changes are applied once despite failures, and reported truthfully."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import WriteBatch
from kvnode.core.constants import CHANGES_KNOWN
from kvnode.core.membership.paxos.enabling import ENABLING_ID
from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.messages.events import Outbox
from kvnode.core.ring.ballots import Ballot, BallotKind, Round
from kvnode.core.ring.changes import (
    FLUSH_ID_PREFIX,
    AddNode,
    Change,
    CreateKeyspace,
    DropKeyspace,
    EnableConditionalWrites,
    FlushKeyspaces,
    InvalidChange,
    Recover,
    RemoveNode,
    ReplaceNode,
)
from tests.support.core.cluster import Cluster
from tests.support.core.proposals import advance_undecided, propose, voting_cluster

CARTS = CreateKeyspace("carts", {})


def names(cluster: Cluster) -> list[list[str]]:
    return [
        [one.name for one in member.node.topology.keyspaces] for member in cluster.hosts.values()
    ]


def test_any_member_can_make_a_change_and_all_learn_it() -> None:
    cluster = voting_cluster(3)
    outcomes = propose(cluster, 2, b"id", CARTS)
    cluster.advance(5)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 2)]
    cluster.share_topology(2, 1)
    cluster.share_topology(2, 3)
    assert names(cluster) == [["default", "carts"]] * 3


def test_concurrent_changes_are_applied_in_successive_epochs() -> None:
    cluster = voting_cluster(5)
    one = propose(cluster, 1, b"one", CARTS)
    other = propose(cluster, 4, b"two", CreateKeyspace("visits", {}))
    cluster.advance(5)
    assert {each.result for each in (*one, *other)} == {ProposalResult.MADE}
    assert sorted(each.epoch for each in (*one, *other)) == [2, 3]
    assert cluster.topology.epoch == 3


def test_a_change_is_made_after_a_long_queue_but_not_again_once_its_id_is_forgotten() -> None:
    cluster = voting_cluster(3)
    queued = [
        propose(cluster, 1, b"%d" % number, CreateKeyspace(f"k{number}", {}), absent_in=1, s=60)
        for number in range(CHANGES_KNOWN + 2)
    ]
    cluster.advance(60)
    assert {outcome.result for (outcome,) in queued} == {ProposalResult.MADE}
    propose(cluster, 1, b"drop", DropKeyspace("k0"))
    cluster.advance(1)
    late = propose(cluster, 1, b"0", CreateKeyspace("k0", {}), absent_in=1)
    cluster.advance(1)
    assert [outcome.result for outcome in late] == [ProposalResult.UNCERTAIN]
    assert "k0" not in names(cluster)[0]


def test_change_retried_with_the_same_id_is_applied_once() -> None:
    cluster = voting_cluster(3)
    propose(cluster, 1, b"id", CARTS)
    cluster.advance(1)
    cluster.share_topology(1, 3)
    again = propose(cluster, 3, b"id", CARTS)
    cluster.advance(1)
    assert [(one.result, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]
    assert cluster.topology.epoch == 2


def test_accepted_change_is_completed_by_the_next_proposer() -> None:
    cluster = voting_cluster(3)
    propose(cluster, 1, b"id", CARTS)
    # All nodes accept, but the proposer is killed before it learns of that.
    advance_undecided(cluster, 0.2)
    cluster.stop(1)
    outcomes = propose(cluster, 2, b"other", CreateKeyspace("visits", {}))
    cluster.advance(5)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]
    assert [one.name for one in cluster[2].node.topology.keyspaces] == [
        "default",
        "carts",
        "visits",
    ]


@pytest.mark.parametrize("change", [CARTS, Recover(())])
def test_acceptors_with_slow_disks_still_reach_agreement(change: Change) -> None:
    """Each message takes longer than the proposer's initial timeout."""
    cluster = voting_cluster(3)
    if isinstance(change, Recover):
        cluster.restart(2, is_wiped=True)
        cluster.restart(3, is_wiped=True)
    outcomes = propose(cluster, 1, b"id", change, s=20)
    cluster.hold(lambda *_: True)
    for _ in range(50):
        cluster.advance(0.4)
        delayed, cluster.held = cluster.held, []
        for envelope in delayed:
            cluster.receive(*envelope)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_minority_changes_nothing_and_reports_how_many_members_are_reachable() -> None:
    cluster = voting_cluster(5)
    for number in (3, 4, 5):
        cluster.stop(number)
    outcomes = propose(cluster, 1, b"id", CARTS)
    cluster.advance(6)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.startswith("no majority: 2 of 5 members are reachable, 3 are needed")
    assert "`kvnode recover --lost n3,n4,n5`" in outcomes[0].why
    assert cluster.topology.epoch == 1


def test_member_is_not_given_up_while_a_wiped_replica_needs_its_data() -> None:
    cluster = Cluster(5)
    cluster.advance(15)
    cluster.stop(3)
    cluster.restart(1, is_wiped=True)
    cluster.advance(3)
    for number, change in enumerate(
        [RemoveNode("n3", lost=True), ReplaceNode("n3", "n6", "a:6", lost=True)], 1
    ):
        outcomes = propose(cluster, number, bytes([number]), change)
        cluster.advance(1)
        assert [one.result for one in outcomes] == [ProposalResult.IMPOSSIBLE]
        assert "n1 may be missing data" in outcomes[0].why
    outcomes = propose(cluster, 2, b"id", RemoveNode("n3", lost=True, accepts_loss=True))
    cluster.advance(1)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_recovery_that_omits_an_unreachable_member_is_told_to_name_it() -> None:
    cluster = voting_cluster(5)
    cluster.stop(3, 4, 5)
    with pytest.raises(InvalidChange, match="recover --lost n3,n4,n5"):
        cluster[1].node.proposer.check([Recover(("n3",))])


def test_just_restarted_member_delays_its_vote_so_peers_can_detect_a_stale_store() -> None:
    cluster = Cluster(3)  # The timers of the background jobs let a node notice the delay's end.
    propose(cluster, 1, b"first", CARTS)
    cluster.advance(5)
    cluster.share_topology(1, 2)
    cluster.stop(3)
    cluster.stop(2)
    cluster.restart(2)
    outcomes = propose(cluster, 1, b"id", CreateKeyspace("visits", {}), s=10)
    cluster.advance(1.9)
    assert outcomes == []
    cluster.advance(4)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_timeout_in_the_accept_phase_is_uncertain_and_a_retry_completes_it() -> None:
    cluster = voting_cluster(3)
    outcomes = propose(cluster, 1, b"id", CARTS, s=1.0)
    advance_undecided(cluster, 2)
    assert [one.result for one in outcomes] == [ProposalResult.UNCERTAIN]
    again = propose(cluster, 2, b"id", CARTS)
    cluster.advance(5)
    assert [(one.result, one.epoch) for one in again] == [(ProposalResult.MADE, 2)]


@pytest.mark.parametrize(
    ("change", "epoch", "fate"),
    [
        (CreateKeyspace("default", {}), 0, ProposalResult.IMPOSSIBLE),
        (DropKeyspace("carts"), 0, ProposalResult.UNKNOWN),
        (CARTS, 7, ProposalResult.UNAVAILABLE),
    ],
)
def test_impossible_change_fails_quickly_with_a_reason(
    change: CreateKeyspace, epoch: int, fate: ProposalResult
) -> None:
    cluster = voting_cluster(3)
    outcomes = propose(cluster, 1, b"id", change, epoch=epoch)
    cluster.advance(0.4)
    assert [one.result for one in outcomes] == [fate]
    assert outcomes[0].why


def test_outdated_member_catches_up_instead_of_rejecting_a_valid_change() -> None:
    cluster = voting_cluster(3)
    cluster.stop(3)
    propose(cluster, 1, b"id", CARTS)
    cluster.advance(1)
    cluster.restart(3)
    outcomes = propose(cluster, 3, b"drop", DropKeyspace("carts"))
    cluster.turn(3)
    assert (cluster[3].node.topology.epoch, outcomes) == (1, [])
    cluster.advance(2)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_plan_stays_valid_across_rebalancing_steps_but_not_across_other_changes() -> None:
    cluster = voting_cluster(3)
    propose(cluster, 1, b"grow", AddNode("n4", "127.0.0.1:7004"))
    cluster.advance(1)
    member = cluster[1].node
    member.proposer.propose(replace(member.topology, epoch=3))  # a rebalancing step
    member.runner.wake()
    cluster.advance(1)
    assert member.topology.epoch == 3
    planned = propose(cluster, 1, b"one", CARTS, epoch=2)
    cluster.advance(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 4)]
    late = propose(cluster, 1, b"two", DropKeyspace("carts"), epoch=3)
    cluster.advance(1)
    assert [one.result for one in late] == [ProposalResult.STALE]
    assert "(it changed in epoch 4, and the plan is from epoch 3)" in late[0].why


def test_plan_stays_valid_when_conditional_writes_are_enabled():
    cluster = voting_cluster(3)
    propose(cluster, 1, ENABLING_ID, EnableConditionalWrites())
    cluster.advance(1)
    planned = propose(cluster, 1, b"one", CARTS, epoch=1)
    cluster.advance(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 3)]
    assert cluster[1].node.topology.has_conditional_writes


def test_plan_stays_valid_after_a_flush():
    cluster = voting_cluster(3)
    propose(cluster, 1, FLUSH_ID_PREFIX + b"1", FlushKeyspaces(("default",)))
    cluster.advance(1)
    planned = propose(cluster, 1, b"one", CARTS, epoch=1)
    cluster.advance(1)
    assert [(one.result, one.epoch) for one in planned] == [(ProposalResult.MADE, 3)]


def test_wiped_member_votes_again_once_the_topology_has_its_new_store_id() -> None:
    cluster = voting_cluster(3)
    cluster.restart(3, is_wiped=True)
    cluster.advance(2)
    voters = {member.node.topology.by_number(3).voter for member in cluster.hosts.values()}
    proposer = cluster[3].node.proposer
    assert voters >= {proposer.voter.store_id}
    cluster.share_topology(1, 2)
    cluster.share_topology(1, 3)
    cluster.stop(1)
    outcomes = propose(cluster, 2, b"id", CARTS)
    cluster.advance(5)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_change_names_the_wiped_member_and_the_dead_one_that_leave_no_majority() -> None:
    cluster = voting_cluster(4)
    propose(cluster, 1, b"first", CreateKeyspace("visits", {}))
    cluster.advance(1)
    for number in (2, 3, 4):
        cluster.share_topology(1, number)
    cluster.stop(2)
    cluster.restart(4, is_wiped=True)
    outcomes = propose(cluster, 4, b"id", CARTS)
    cluster.advance(6)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert "n4 cannot vote" in outcomes[0].why and "recover --lost n2" in outcomes[0].why
    outcomes = propose(cluster, 4, b"advised", Recover(("n2",)))
    cluster.advance(6)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


def test_dead_joining_nodes_do_not_block_changes() -> None:
    cluster = voting_cluster(3)
    propose(cluster, 1, b"grow", *(AddNode(f"n{n}", f"127.0.0.1:{7000 + n}") for n in (4, 5, 6)))
    cluster.advance(1)
    outcomes = propose(cluster, 1, b"id", CARTS)
    cluster.advance(1)
    assert [(one.result, one.epoch) for one in outcomes] == [(ProposalResult.MADE, 3)]


def test_first_change_waits_until_every_member_is_known_to_have_run() -> None:
    cluster = voting_cluster(3)
    cluster.stop(3)
    cluster.restart(1)
    cluster.restart(2)
    outcomes = propose(cluster, 1, b"id", CARTS, s=1.0)
    cluster.advance(2)
    assert [one.result for one in outcomes] == [ProposalResult.UNAVAILABLE]
    assert outcomes[0].why.endswith("n3")
    cluster[1].node.proposer.on_remembered(3)
    outcomes = propose(cluster, 1, b"id", CARTS, s=10.0)
    cluster.advance(10)
    assert [one.result for one in outcomes] == [ProposalResult.MADE]


@pytest.mark.parametrize("ended_by", ["the last hello", "the time"])
def test_restarted_member_does_not_vote_while_a_peer_may_yet_report_a_restored_disk(ended_by):
    cluster = voting_cluster(3)
    cluster.restart(2, is_connected=False)
    cluster.connect(2, 1)
    proposer = cluster[2].node.proposer
    proposer.on_remembered(3)

    def votes():
        prepare = Ballot(BallotKind.PREPARE, cluster.topology.epoch, Round(1, 1), 0)
        proposer.on_ballots(1, [prepare], WriteBatch(), out := Outbox())
        return [ballot.kind for ballot in out.held_peers.get(1, [])]

    assert votes() == []
    if ended_by == "the last hello":
        proposer.on_handshake(3)
    else:
        proposer.on_time(proposer.voter.meets_until, Outbox())
    assert votes() == [BallotKind.PROMISED]


def test_first_change_can_remove_a_lost_node_that_is_not_known_to_have_run() -> None:
    cluster = voting_cluster(5)
    for number in range(1, 6):
        cluster.stop(number)
    for number in (1, 3, 4, 5):
        cluster.restart(number)
    others = propose(cluster, 1, b"other", CARTS, s=1.0)
    cluster.advance(2)
    outcomes = propose(cluster, 1, b"id", RemoveNode("n2", lost=True, accepts_loss=True))
    cluster.advance(2)
    assert [one.result for one in (*others, *outcomes)] == [
        ProposalResult.UNAVAILABLE,
        ProposalResult.MADE,
    ]
