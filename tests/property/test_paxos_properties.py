"""Tests that no epoch gets two topologies despite delays, losses, crashes and single wipes."""

from __future__ import annotations

import random
from contextlib import contextmanager

import pytest

from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.messages.events import Instant
from kvnode.core.ring.changes import CreateKeyspace
from tests.support.core.proposals import propose, voting_cluster
from tests.support.seeds import derive, run_seed
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


def all_vote(cluster):
    """Return whether every member may vote. A wiped member may not until an epoch admits it."""
    return all(
        each.voter == cluster[each.number].node.proposer.voter.store_id
        for each in cluster.topology.members
    )


@contextmanager
def messages_kept(cluster):
    """Let the messages in flight outlive the processes that they are from or for."""
    in_flight = [*cluster.network]
    cluster.network.clear()
    yield
    cluster.network += in_flight


@pytest.mark.parametrize("history", long_except(range(60), *range(8)))
def test_each_epoch_has_one_topology_in_any_history(history: int) -> None:
    rng = random.Random(derive(run_seed(), f"agreement {history}"))
    cluster = voting_cluster(rng.choice((3, 4, 5)))
    outcomes, changes = [], 0
    wiped_at = -100_000_000
    for _ in range(rng.randrange(300, 900)):
        what, number = rng.random(), rng.choice([*cluster.hosts])
        is_up = number in cluster.running
        if what < 0.7 and cluster.network:
            message = rng.choice(cluster.network)
            cluster.network.remove(message)
            if rng.random() < 0.05:
                cluster.network.append(message)  # delivered twice
            if rng.random() > 0.05:
                cluster.receive(*message)
        elif what < 0.85:
            cluster.turn(number)
            cluster.now = Instant(cluster.now + rng.randrange(100_000))
        elif what < 0.90:
            cluster.share_topology(number, rng.choice([*cluster.hosts]))
        elif what < 0.93 and is_up:
            changes += 1
            outcomes += [
                propose(cluster, number, b"%d" % changes, CreateKeyspace(f"k{changes}", {}))
            ]
        elif what < 0.96 and len(cluster.stopped) < 2:
            with messages_kept(cluster):
                cluster.stop(number)
        elif what < 0.965 and cluster.now > wiped_at + 30_000_000 and all_vote(cluster):
            # Wipe one store at a time. With two lost at once, no node may know their promises, and
            # one node cannot continue alone.
            with messages_kept(cluster):
                cluster.restart(number, is_wiped=True)
            wiped_at = cluster.now
        elif not is_up:
            with messages_kept(cluster):
                cluster.restart(number)
    for number in sorted(cluster.stopped):
        cluster.restart(number)
    cluster.advance(8)
    last = propose(cluster, 1, b"last", CreateKeyspace("last", {}))
    cluster.advance(8)
    assert [one.result for one in last] == [ProposalResult.MADE]
    made = {one.id for one in cluster.topology.made}
    results = [each for box in outcomes for each in box]
    assert all(len(box) <= 1 for box in outcomes)
    assert sum(each.result is ProposalResult.MADE for each in results) <= len(made)
