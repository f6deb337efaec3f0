"""Adjusts the length of the preference lists to the largest n of any keyspace.

Every remaining owner keeps its position, unless `with_vacancies_last` closes a gap before it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from kvnode.core.ring.assignment.ownership import Owners, widen
from kvnode.core.ring.assignment.placement import wider_groups
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT, Keyspace, PreferenceList, TargetReplicas
from kvnode.core.ring.vacancies import vacancies_last


def with_keyspaces(topology: Topology, keyspaces: Iterable[Keyspace]) -> Topology:
    """Return the topology with these keyspaces, and with all preference lists resized to fit
    them.
    """
    kept = tuple(keyspaces)
    length, wanted = len(topology.owner_numbers[0]), max(each.copies for each in kept)
    if wanted == length:
        return replace(topology, keyspaces=kept)
    if wanted < length:
        topology = _with_trades_postponed(topology)
        shorter = tuple(nodes[:wanted] for nodes in topology.owner_numbers)
        return _with_lists(topology, kept, shorter, lambda nodes, _: nodes[:wanted])
    owning = [member for member in topology.members if member.owns]
    choices = wider_groups(topology.target_lists(), owning, replicas=wanted)
    owners = widen(topology.owner_numbers, owning, choices, replicas=wanted)
    return _with_lists(
        topology,
        kept,
        owners,
        lambda nodes, partition: _extended(nodes, owners[partition], choices[partition]),
    )


def with_vacancies_last(topology: Topology) -> Topology:
    """Return the topology with vacant positions (lost replicas) moved to the end of each preference
    list, so that lowering n keeps the replicas that exist.

    A list is changed only if every keyspace keeps the same owners.
    """
    ns = {each.n for each in topology.keyspaces}

    def closed(nodes: PreferenceList) -> PreferenceList:
        last = vacancies_last(nodes)
        return last if all({*last[:n]} - {VACANT} == {*nodes[:n]} - {VACANT} for n in ns) else nodes

    return replace(topology, owner_numbers=tuple(map(closed, topology.owner_numbers)))


def _with_trades_postponed(topology: Topology) -> Topology:
    """Return the topology in which the transfers that promote an owner wait to start again.

    A shorter list may no longer include the promoted owner. It must then catch up as a new replica,
    in a new term.
    """
    trades = {each.partition: each.owners for each in topology.transfers}
    trades = {at: owners for at, owners in trades.items() if topology.promoted(at)}
    goals = trades | {each.partition: each.owners for each in topology.goals}
    return replace(
        topology,
        transfers=tuple(each for each in topology.transfers if each.partition not in trades),
        goals=tuple(TargetReplicas(*goal) for goal in sorted(goals.items())),
    )


def _extended(
    nodes: PreferenceList, current: PreferenceList, owning: Sequence[int]
) -> PreferenceList:
    """Extend a partition's pending or target preference list `nodes` to the length of its current
    list `current`, adding the same owners as in `current` where possible.
    """
    more = dict.fromkeys(each for each in (*current[len(nodes) :], *owning) if each not in nodes)
    return nodes + tuple(more)[: len(current) - len(nodes)]


def _with_lists(
    topology: Topology,
    keyspaces: tuple[Keyspace, ...],
    owners: Owners,
    fitted: Callable[[PreferenceList, int], PreferenceList],
) -> Topology:
    return replace(
        topology,
        keyspaces=keyspaces,
        owner_numbers=owners,
        transfers=tuple(
            each._replace(owners=fitted(each.owners, each.partition)) for each in topology.transfers
        ),
        goals=tuple(
            each._replace(owners=fitted(each.owners, each.partition)) for each in topology.goals
        ),
    )
