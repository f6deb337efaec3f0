"""Finds the partitions that depend on one machine although other racks would spread them.

`kvnode status` and the web UI share this check. It tries its advice on the topology, and reports
only a placement that the advice improves. A cluster on one host therefore passes, and so does a
keyspace whose w is 1. A running rebalancing counts as finished.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from kvnode.core.ring.changes import InvalidChange, SetNode, changed
from kvnode.core.ring.layout_report import crowded_racks, stuck_in_racks
from kvnode.core.ring.quorums import Scope, are_met, quorums
from kvnode.core.ring.racks import host_of, rack_at
from kvnode.core.ring.topology import Member, Topology
from kvnode.core.ring.types import PreferenceList
from kvproto.text.formatting import count


class SharedHosts(NamedTuple):
    """A placement that depends on single machines, and how to correct it."""

    what: str
    commands: tuple[str, ...]
    """The arguments of the `kvnode` commands to run, in order."""


class _Exposure(NamedTuple):
    """How many partitions depend on one host, summed over the keyspaces' distinct settings."""

    quorums: int
    """The host can acknowledge a write alone."""
    wholes: int
    """The host has all the replicas."""


def shared_hosts(topology: Topology) -> SharedHosts | None:
    """Return the correction for a placement that needlessly depends on one machine, or None."""
    hosts = Counter(host_of(member.address) for member in topology.members if member.owns)
    if not 1 < len(hosts) < hosts.total():
        return None
    lists = topology.owner_numbers if topology.is_paused else topology.target_lists()
    best, partitions = _exposure(topology, lists)
    if not partitions:
        return None
    kept = _one_rack_per_host(topology.members)
    by_host = [replace(each, rack=host_of(each.address)) for each in topology.members]
    found = []
    for wanted in (kept,) if kept == by_host else (kept, by_host):
        changes = _changes_to(topology, wanted)
        try:
            after = changed(topology, changes, b"").target_lists()
        except InvalidChange:  # A region or a keyspace is changing, so no replica can move now.
            return None
        # The racks that were given may go only if the replicas still lie in as many of them.
        is_spread = wanted is kept or not crowded_racks(replace(topology, members=(*kept,)), after)
        if is_spread and (exposure := _exposure(topology, after)[0]) < best:
            best, found = exposure, changes
    if not found:
        return None
    total = count(topology.partitions, "partition")
    words = (shlex.join(["set", each.node, "--rack", each.rack or ""]) for each in found)
    return SharedHosts(
        f"One machine holds a write quorum of {partitions:,} of {total}",
        (" and ".join(words), *(["transfers --resume"] if topology.is_paused else [])),
    )


def _one_rack_per_host(members: Sequence[Member]) -> list[Member]:
    """Return the members with each host in one rack: the one that it was given, or its own."""
    racks = {host_of(each.address): rack_at(each.address, members) for each in members}
    return [replace(each, rack=racks[host_of(each.address)]) for each in members]


def _changes_to(topology: Topology, wanted: Sequence[Member]) -> list[SetNode]:
    """Return the changes that give the members these racks, and place the replicas by them."""
    differing = [new for old, new in zip(topology.members, wanted, strict=True) if new != old]
    if not differing and stuck_in_racks(topology):
        differing = [wanted[0]]  # Setting a rack again restarts a cancelled rebalancing.
    return [SetNode(each.id, rack=each.rack) for each in differing]


def _exposure(topology: Topology, lists: Sequence[PreferenceList]) -> tuple[_Exposure, int]:
    """Return the exposure, and the number of partitions that add to it."""
    hosts = {member.number: host_of(member.address) for member in topology.members}
    writes = dict.fromkeys(
        (each.n, each.w, Scope(member.region, each.consistency))
        for each in topology.keyspaces
        for member in topology.members
    )
    alone = wholes = exposed = 0
    for owners, partitions in Counter(lists).items():
        before = alone
        for n, w, scope in writes:
            needed = quorums(topology, owners[:n], scope, w)
            replicas = [node for node in needed[0].nodes if node in hosts]
            machines = {
                frozenset(other for other in replicas if hosts[other] == hosts[node])
                for node in replicas
            }
            if any(len(nodes) > 1 and are_met(needed, nodes) for nodes in machines):
                alone += partitions
                wholes += partitions * (len(machines) == 1)
        exposed += partitions * (alone > before)
    return _Exposure(alone, wholes), exposed
