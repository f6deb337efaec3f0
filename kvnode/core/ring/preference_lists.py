"""A mutable copy of all preference lists, from which the next topology is built.

Each partition has a current list that reads use, and may have a second one in transition and a
target list.

Invariants:
- A member's term begins in the epoch that makes it a replica of a partition, and ends when it stops
  being one. A new term also begins whenever it gains a keyspace by moving to an earlier position of
  either list, because its node clock may cover that keyspace's writes, which it lacks.
- An owner moves up to a position that adds a keyspace only as a pending replica, because it would
  otherwise be trusted for that keyspace at once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import (
    VACANT,
    OwnerTerm,
    PreferenceList,
    TargetReplicas,
    Transfer,
    TransferStage,
)


class PreferenceLists:
    """A mutable copy of every partition's preference lists: the one that reads use, the other one
    of a running transfer, and the target of a planned move.
    """

    __slots__ = ("_ns", "_topology", "epoch", "goals", "moving", "read")

    def __init__(self, topology: Topology, epoch: int) -> None:
        """Copy the lists of a topology. `epoch` is that of the topology being built."""
        self._topology = topology
        ns = {each.n for each in topology.keyspaces}
        self._ns = sorted(ns | {each.other.n for each in topology.altering if each.other})
        self.epoch = epoch
        width = topology.replicas
        self.read = [_padded(owners, width) for owners in topology.owner_numbers]
        self.moving = {
            each.partition: each._replace(owners=_padded(each.owners, width))
            for each in topology.transfers
        }
        self.goals = {each.partition: _padded(each.owners, width) for each in topology.goals}

    def end(self, partition: int) -> PreferenceList:
        """Return the preference list that a partition will have once its current transfer has
        finished.
        """
        transfer = self.moving.get(partition)
        is_new = transfer is not None and transfer.stage is TransferStage.FILLING
        return transfer.owners if transfer and is_new else self.read[partition]

    def fill(self, partition: int, owners: PreferenceList) -> None:
        """Start moving a partition to a new preference list."""
        self.moving[partition] = Transfer(partition, owners, TransferStage.FILLING, self.epoch)

    def hand_over(self, partition: int) -> None:
        """Switch a partition's reads to its new preference list, whose replicas have received the
        data.
        """
        old, self.read[partition] = self.read[partition], self.moving[partition].owners
        self.moving[partition] = Transfer(partition, old, TransferStage.HANDING_OVER, self.epoch)

    def is_same(self, one: PreferenceList, other: PreferenceList) -> bool:
        """Return whether two lists give every keyspace the same owners, in any order."""
        return one == other or all({*one[:n]} == {*other[:n]} for n in self._ns)

    @property
    def is_free(self) -> bool:
        """Whether the order of owners within a preference list is irrelevant, which is so if all
        keyspaces have the same n.
        """
        return len(self._ns) == 1

    @property
    def keeps_positions(self) -> bool:
        """Whether an owner's position decides which keyspaces it replicates."""
        return not (self.is_free or self._topology.is_multi_region)

    def tier(self, position: int) -> int:
        """Return a number that is equal for positions that replicate the same keyspaces."""
        return bisect_right(self._ns, position)

    def ordered(self, wanted: Sequence[int], held: PreferenceList) -> PreferenceList:
        """Arrange the wanted owners into a preference list.

        If keyspaces have different n, positions matter. The owners in the current list `held` then
        keep their positions, and new owners fill the vacated ones. With several regions, `wanted`
        already has each owner in a position of its region.
        """
        if not self.keeps_positions:
            return _padded(tuple(wanted), len(held))
        kept = {*wanted} - {VACANT}
        new = iter([number for number in wanted if number in kept and number not in held])
        owners = tuple(number if number in kept else next(new, VACANT) for number in held)
        assert next(new, None) is None, (wanted, held)
        return owners

    def is_unchanged(self) -> bool:
        """Return whether no list has changed."""
        same = PreferenceLists(self._topology, self.epoch)
        return (self.read, self.moving, self.goals) == (same.read, same.moving, same.goals)

    def built(self, **changes: Any) -> Topology:
        """Return the topology with these lists and with the given fields changed."""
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
    read: Sequence[PreferenceList],
    moving: Mapping[int, Transfer],
    epoch: int,
) -> tuple[OwnerTerm, ...]:
    """Return the ownership terms of a new topology. A term is the epoch since which a node has
    replicated a partition without interruption.

    `read` and `moving` are the new topology's preference lists and transfers, and `known` are the
    terms so far.
    """
    terms = {(each.partition, each.owner): each.epoch for each in known}
    ns = sorted({keyspace.copies for keyspace in before.keyspaces})
    for partition, lists in enumerate(zip(before.owner_numbers, read, strict=True)):
        was, now = before.transfer(partition), moving.get(partition)
        if lists[0] == lists[1] and was == now:
            continue
        held, holds = _all_replicas(lists[0], was), _all_replicas(lists[1], now)
        for owner in held:
            if owner not in holds:
                terms.pop((partition, owner), None)
        terms |= {(partition, owner): epoch for owner in holds if owner not in held}
        for n in ns:
            # A keyspace's only replica has no other from which it could catch up.
            if len(replicas := _all_replicas(lists[1], now, n)) > 1:
                earlier = before.holders(partition, n)
                terms |= {(partition, owner): epoch for owner in replicas if owner not in earlier}
    return tuple(OwnerTerm(*place, began) for place, began in sorted(terms.items()))


def _all_replicas(
    read: PreferenceList, transfer: Transfer | None, n: int | None = None
) -> Mapping[int, None]:
    both = read[:n] if transfer is None else read[:n] + transfer.owners[:n]
    return dict.fromkeys(number for number in both if number != VACANT)


def _padded(owners: PreferenceList, width: int) -> PreferenceList:
    return owners if len(owners) == width else owners + (VACANT,) * (width - len(owners))
