"""The rows of all partitions while the next topology is made of one: read, on their way, wanted.

Laws: a term begins with the epoch that makes a member a holder of a partition, and ends once it is
one no more; nobody moves forward in a row to a keyspace of which it has no copy, since whoever was
a holder before is believed there. Tests: tests/unit/core/ring/test_preference_lists.py. Left out:
which rows are wanted (kvnode.core.ring.targets), when a stage ends (kvnode.core.rebalance.steps).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, OwnerTerm, Row, TargetReplicas, Transfer, TransferStage


class PreferenceLists:
    """What may still be changed of a topology's rows."""

    __slots__ = ("_ns", "_topology", "epoch", "goals", "moving", "read")

    def __init__(self, topology: Topology, epoch: int) -> None:
        """Begin with those of a topology; `epoch` is that of the next one."""
        self._topology = topology
        ns = {each.n for each in topology.keyspaces}
        self._ns = sorted(ns | {each.other.n for each in topology.altering if each.other})
        self.epoch = epoch
        width = topology.replicas
        self.read = [_wide(row, width) for row in topology.owner_numbers]
        self.moving = {
            each.partition: each._replace(row=_wide(each.row, width)) for each in topology.transfers
        }
        self.goals = {each.partition: _wide(each.row, width) for each in topology.goals}

    def end(self, partition: int) -> Row:
        """Return the row that a partition has once it moves no more."""
        transfer = self.moving.get(partition)
        is_new = transfer is not None and transfer.stage is TransferStage.FILLING
        return transfer.row if transfer and is_new else self.read[partition]

    def fill(self, partition: int, row: Row) -> None:
        """Have a partition begin to move."""
        self.moving[partition] = Transfer(partition, row, TransferStage.FILLING, self.epoch)

    def hand_over(self, partition: int) -> None:
        """Have the row that was filled be read."""
        old, self.read[partition] = self.read[partition], self.moving[partition].row
        self.moving[partition] = Transfer(partition, old, TransferStage.HANDING_OVER, self.epoch)

    def is_same(self, one: Row, other: Row) -> bool:
        """Say whether every keyspace has the same owners by both rows, in whatever order."""
        return one == other or all({*one[:n]} == {*other[:n]} for n in self._ns)

    @property
    def is_free(self) -> bool:
        """Whether owners may change places: all keyspaces have as many copies."""
        return len(self._ns) == 1

    def ordered(self, wanted: Sequence[int], held: Row) -> Row:
        """Return the owners in the order wanted. Where places are kept, those in the row `held`
        stay where they are, and newcomers take the places of the others, as far as there are any.
        """
        if self.is_free:
            return _wide(tuple(wanted), len(held))
        kept = {*wanted} - {NOBODY}
        new = iter([number for number in wanted if number in kept and number not in held])
        row = tuple(number if number in kept else next(new, NOBODY) for number in held)
        assert next(new, None) is None, (wanted, held)
        return row

    def is_as_before(self) -> bool:
        """Say whether nothing has changed."""
        same = PreferenceLists(self._topology, self.epoch)
        return (self.read, self.moving, self.goals) == (same.read, same.moving, same.goals)

    def built(self, **changes: Any) -> Topology:
        """Return the topology with these rows and further changes of its fields."""
        transfers = tuple(self.moving[partition] for partition in sorted(self.moving))
        return replace(
            self._topology,
            owner_numbers=tuple(self.read),
            transfers=transfers,
            goals=tuple(TargetReplicas(*goal) for goal in sorted(self.goals.items())),
            **changes,
        )


def terms_after(
    before: Topology,
    known: Iterable[OwnerTerm],
    read: Sequence[Row],
    moving: Mapping[int, Transfer],
    epoch: int,
) -> tuple[OwnerTerm, ...]:
    """Return the terms of the epoch whose rows these are; `known` are those so far."""
    terms = {(each.partition, each.owner): each.epoch for each in known}
    for partition, rows in enumerate(zip(before.owner_numbers, read, strict=True)):
        was, now = before.transfer(partition), moving.get(partition)
        if rows[0] == rows[1] and was == now:
            continue
        held, holds = _holders(rows[0], was), _holders(rows[1], now)
        for owner in held:
            if owner not in holds:
                terms.pop((partition, owner), None)
        terms |= {(partition, owner): epoch for owner in holds if owner not in held}
    return tuple(OwnerTerm(*place, began) for place, began in sorted(terms.items()))


def _holders(read: Row, transfer: Transfer | None) -> Mapping[int, None]:
    both = read if transfer is None else read + transfer.row
    return dict.fromkeys(number for number in both if number != NOBODY)


def _wide(row: Row, width: int) -> Row:
    return row if len(row) == width else row + (NOBODY,) * (width - len(row))
