"""Adjusts the length of the preference lists to the largest n of any keyspace.

Every remaining owner keeps its position, except when `closed_up` removes vacant positions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from kvnode.core.ring.assignment.ownership import Owners, widen
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import NOBODY, Keyspace, Row


def with_keyspaces(topology: Topology, keyspaces: Iterable[Keyspace]) -> Topology:
    """Return the topology with these keyspaces, and with all preference lists resized to fit
    them.
    """
    kept = tuple(keyspaces)
    length, wanted = len(topology.owner_numbers[0]), max(each.copies for each in kept)
    if wanted == length:
        return replace(topology, keyspaces=kept)
    if wanted < length:
        shorter = tuple(row[:wanted] for row in topology.owner_numbers)
        return _with_rows(topology, kept, shorter, lambda row, _: row[:wanted])
    owning = [member for member in topology.members if member.owns]
    owners = widen(topology.owner_numbers, owning, replicas=wanted)
    heirs = [member.number for member in owning]
    return _with_rows(
        topology, kept, owners, lambda row, partition: _longer(row, owners[partition], heirs)
    )


def closed_up(topology: Topology) -> Topology:
    """Return the topology with vacant positions (lost replicas) moved to the end of each preference
    list, so that lowering n keeps the replicas that exist.

    A list is changed only if every keyspace keeps the same owners.
    """
    ns = {each.n for each in topology.keyspaces}

    def closed(row: Row) -> Row:
        last = tuple(sorted(row, key=lambda number: number == NOBODY))
        return last if all({*last[:n]} - {NOBODY} == {*row[:n]} - {NOBODY} for n in ns) else row

    return replace(topology, owner_numbers=tuple(map(closed, topology.owner_numbers)))


def _longer(row: Row, read: Row, owning: Sequence[int]) -> Row:
    """Extend a partition's pending or target preference list `row` to the length of its current
    list `read`, adding the same owners as in `read` where possible.
    """
    more = dict.fromkeys(each for each in (*read[len(row) :], *owning) if each not in row)
    return row + tuple(more)[: len(read) - len(row)]


def _with_rows(
    topology: Topology,
    keyspaces: tuple[Keyspace, ...],
    owners: Owners,
    fitted: Callable[[Row, int], Row],
) -> Topology:
    return replace(
        topology,
        keyspaces=keyspaces,
        owner_numbers=owners,
        transfers=tuple(
            each._replace(row=fitted(each.row, each.partition)) for each in topology.transfers
        ),
        goals=tuple(each._replace(row=fitted(each.row, each.partition)) for each in topology.goals),
    )
