"""Tests that no epoch gets two topologies despite delays, losses, crashes and single wipes."""

from __future__ import annotations

import random

import pytest

from kvnode.core.messages import Instant
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.ring.changes import CreateKeyspace
from tests.support.paxos_group import PaxosGroup
from tests.support.seeds import derive, run_seed


@pytest.mark.slow
@pytest.mark.parametrize("history", range(60))
def test_each_epoch_has_one_topology_in_any_history(history: int) -> None:
    rng = random.Random(derive(run_seed(), f"agreement {history}"))
    group = PaxosGroup(rng.choice((3, 4, 5)))
    outcomes, changes = [], 0
    wiped_at = -100_000_000
    for _ in range(rng.randrange(300, 900)):
        what, number = rng.random(), rng.choice([*group.members])
        is_up = group.members[number].proposer is not None
        if what < 0.7 and group.in_flight:
            message = group.in_flight.pop(rng.randrange(len(group.in_flight)))
            if rng.random() < 0.05:
                group.in_flight.append(message)  # delivered twice
            if rng.random() > 0.05:
                group.turn(message[1], message[0], message[2])
        elif what < 0.85:
            group.turn(number)
            group.now = Instant(group.now + rng.randrange(100_000))
        elif what < 0.90:
            group.send_topology(number, rng.choice([*group.members]))
        elif what < 0.93 and is_up:
            changes += 1
            outcomes += [group.propose(number, b"%d" % changes, CreateKeyspace(f"k{changes}", {}))]
        elif what < 0.96 and sum(s.proposer is None for s in group.members.values()) < 2:
            group.stop(number)
        elif what < 0.965 and group.now > wiped_at + 30_000_000 and group.all_vote:
            # Wipe one store at a time. With two lost at once, no node may know their promises, and
            # one node cannot continue alone.
            group.wipe(number)
            wiped_at = group.now
        elif not is_up:
            group.start(number)
    for number, member in group.members.items():
        if member.proposer is None:
            group.start(number)
    group.settle(8)
    last = group.propose(1, b"last", CreateKeyspace("last", {}))
    group.settle(8)
    assert [one.result for one in last] == [ProposalResult.MADE]
    newest = max(
        (member.topology for member in group.members.values()), key=lambda each: each.epoch
    )
    made = {one.id for one in newest.made}
    results = [each for box in outcomes for each in box]
    assert all(len(box) <= 1 for box in outcomes)
    assert sum(each.result is ProposalResult.MADE for each in results) <= len(made)
