"""Tests that no epoch gets two topologies despite delays, losses, crashes and single wipes."""

from __future__ import annotations

import random

import pytest

from kvnode.core.messages import Instant
from kvnode.core.paxos.proposal import ProposalResult
from kvnode.core.ring.changes import CreateKeyspace
from tests.support.council import Council
from tests.support.seeds import derive, run_seed


@pytest.mark.slow
@pytest.mark.parametrize("history", range(60))
def test_each_epoch_has_one_topology_in_any_history(history: int) -> None:
    chance = random.Random(derive(run_seed(), f"agreement {history}"))
    council = Council(chance.choice((3, 4, 5)))
    outcomes, changes = [], 0
    wiped_at = -100_000_000
    for _ in range(chance.randrange(300, 900)):
        what, number = chance.random(), chance.choice([*council.seats])
        is_up = council.seats[number].proposer is not None
        if what < 0.7 and council.letters:
            letter = council.letters.pop(chance.randrange(len(council.letters)))
            if chance.random() < 0.05:
                council.letters.append(letter)  # delivered twice
            if chance.random() > 0.05:
                council.turn(letter[1], letter[0], letter[2])
        elif what < 0.85:
            council.turn(number)
            council.now = Instant(council.now + chance.randrange(100_000))
        elif what < 0.90:
            council.tell(number, chance.choice([*council.seats]))
        elif what < 0.93 and is_up:
            changes += 1
            outcomes += [
                council.propose(number, b"%d" % changes, CreateKeyspace(f"k{changes}", {}))
            ]
        elif what < 0.96 and sum(s.proposer is None for s in council.seats.values()) < 2:
            council.stop(number)
        elif what < 0.965 and council.now > wiped_at + 30_000_000 and council.all_vote:
            # Wipe one store at a time. With two lost at once, no node may know their promises, and
            # one node cannot continue alone.
            council.wipe(number)
            wiped_at = council.now
        elif not is_up:
            council.start(number)
    for number, seat in council.seats.items():
        if seat.proposer is None:
            council.start(number)
    council.settle(8)
    last = council.propose(1, b"last", CreateKeyspace("last", {}))
    council.settle(8)
    assert [one.result for one in last] == [ProposalResult.MADE]
    newest = max((seat.topology for seat in council.seats.values()), key=lambda each: each.epoch)
    made = {one.id for one in newest.made}
    told = [each for box in outcomes for each in box]
    assert all(len(box) <= 1 for box in outcomes)
    assert sum(each.result is ProposalResult.MADE for each in told) <= len(made)
