"""Tests for tracking the epoch in which each partition's replicas last changed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.keys import Partition
from kvnode.core.ring.ownership_epochs import OwnershipEpochs, changed_partitions
from kvnode.core.ring.topology import OwnerTerm, Topology, Transfer, TransferStage
from tests.support.core.exchanges import three_owners

BEFORE = three_owners(nodes=4)
P, Q = Partition(0), Partition(1)


def with_row(topology: Topology, row: tuple[int, ...]) -> Topology:
    return replace(topology, owner_numbers=(row, *topology.owner_numbers[1:]))


@pytest.mark.parametrize(
    "now",
    [
        with_row(BEFORE, BEFORE.owner_numbers[P][::-1]),
        replace(BEFORE, transfers=(Transfer(P, (1, 2, 4), TransferStage.FILLING),)),
        replace(BEFORE, terms=(OwnerTerm(P, 1, 7),)),
    ],
    ids=["row", "stage", "term"],
)
def test_change_of_replicas_stage_or_term_marks_the_partition_changed(now: Topology) -> None:
    assert changed_partitions(BEFORE, now) == changed_partitions(now, BEFORE) == [P]


def test_epoch_that_does_not_affect_a_partition_keeps_its_ownership_epoch() -> None:
    epochs = OwnershipEpochs(BEFORE)
    later = replace(BEFORE, epoch=5, next_number=9)
    epochs.follow(later)
    assert (epochs.since(P), epochs.since(Q), epochs.changed_after(1)) == (1, 1, frozenset())
    epochs.follow(replace(with_row(BEFORE, (4, 2, 1)), epoch=7))
    assert (epochs.since(P), epochs.since(Q), epochs.changed_after(5)) == (7, 1, {P})
    assert epochs.changed_after(7) == frozenset()
    assert epochs.epoch == 7


def test_replication_change_marks_all_partitions_changed() -> None:
    now = replace(BEFORE, keyspaces=(replace(BEFORE.keyspaces[0], since=7),))
    assert changed_partitions(BEFORE, now) == [*range(BEFORE.partitions)]
