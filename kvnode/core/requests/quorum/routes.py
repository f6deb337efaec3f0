"""Finds the replicas and the quorums of a request, and caches them.

Every request has a list of quorums, which it must all meet (kvnode.core.ring.quorums). In one
region the list normally has one entry: r or w of the key's replicas. Regions, a moving partition
and a change of the keyspace's settings add further entries.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple, TypeVar

from kvnode.core.keys import Partition
from kvnode.core.messages.events import ClientGet, ClientWrite, NodeNumber
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.strict_read import strict_quorums
from kvnode.core.ring.quorums import (
    Quorum,
    Quorums,
    Scope,
    are_met,
    is_counted,
    read_quorums,
    write_quorums,
)
from kvnode.core.ring.topology import Consistency, Keyspace, Topology

_ROUTES_MAX = 16_384
"""A cache of routes is emptied at this size."""


class WriteRoute(NamedTuple):
    """The replicas and quorums for writes that have the same partition, keyspace, w and scope."""

    topology: Topology
    keyspace: Keyspace
    holders: tuple[NodeNumber, ...]
    """The partition's replicas, including those that are still receiving its data."""
    counted: tuple[NodeNumber, ...]
    """The replicas in `holders` that are part of a quorum. The write never waits for the others."""
    quorums: Quorums
    is_holder: bool
    """Whether this node is one of `holders`."""
    peers: frozenset[NodeNumber]
    """The replicas in `counted` other than this node."""
    can_meet_w: bool
    """Whether the partition has enough replicas to meet the quorums."""
    batch: Hashable
    """A grouping key. Writes whose routes have equal keys can be replicated in one batch."""


class ReadRoute(NamedTuple):
    """The replicas and quorums for reads that have the same partition, keyspace, r and scope."""

    topology: Topology
    keyspace: Keyspace
    holders: tuple[NodeNumber, ...]
    """The owners and the pending replicas. At the level `local`, none of them is remote."""
    owners: tuple[NodeNumber, ...]
    """The replicas that count towards `r`."""
    r: int
    regions: Quorums
    """At the level `each`, the majority of every region."""
    further: Quorums = ()
    """The other quorums of a strict read."""


_Route = TypeVar("_Route", WriteRoute, ReadRoute)


class Routes:
    """The routes of one coordinator under its current topology."""

    __slots__ = ("_reads", "_replica", "_writes")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._writes: dict[Hashable, WriteRoute] = {}
        self._reads: dict[Hashable, ReadRoute] = {}

    def clear(self) -> None:
        """Discard the routes of the previous topology."""
        self._writes.clear()
        self._reads.clear()

    def of_write(self, write: ClientWrite) -> WriteRoute:
        """Return the route of a write."""
        topology, keyspace = self._replica.topology, write.keyspace
        partition = int.from_bytes(write.key[:8]) >> 64 - topology.partition_bits
        route = self._writes.get(name := (partition, keyspace.name, write.w, write.scope))
        if route is None or route.topology is not topology or route.keyspace is not keyspace:
            route = _cached(self._writes, name, self._write_route(Partition(partition), write))
        return route

    def of_read(self, get: ClientGet, *, is_strict: bool = False) -> ReadRoute:
        """Return the route of an ordinary read, or of a strict one."""
        topology, keyspace = self._replica.topology, get.keyspace
        partition = int.from_bytes(get.key[:8]) >> 64 - topology.partition_bits
        route = self._reads.get(name := (partition, keyspace.name, get.r, get.scope, is_strict))
        if route is None or route.topology is not topology or route.keyspace is not keyspace:
            find = self._strict_route if is_strict else self._read_route
            route = _cached(self._reads, name, find(Partition(partition), get))
        return route

    def _write_route(self, partition: Partition, write: ClientWrite) -> WriteRoute:
        topology, keyspace, number = self._replica.topology, write.keyspace, self._replica.number
        holders = topology.holders(partition, keyspace.copies)
        scope = write.scope or Scope("", Consistency.GLOBAL, write.w)
        # Sorting lets partitions that have the same replicas share a batch.
        quorums = tuple(
            Quorum(tuple(sorted(nodes)), needed)
            for nodes, needed in write_quorums(topology, partition, keyspace, scope)
        )
        counted = tuple([node for node in holders if is_counted(quorums, node)])
        return WriteRoute(
            topology, keyspace, holders, counted, quorums, is_holder=number in holders,
            peers=frozenset(counted) - {number}, can_meet_w=are_met(quorums, holders),
            batch=(frozenset(holders), quorums, write.w),
        )  # fmt: skip

    def _read_route(self, partition: Partition, get: ClientGet) -> ReadRoute:
        topology, keyspace = self._replica.topology, get.keyspace
        scope = get.scope or Scope("", Consistency.GLOBAL, get.r)
        (owners, r), *regions = read_quorums(topology, partition, keyspace, scope)
        holders = topology.holders(partition, keyspace.copies)
        if owners != topology.current_replicas(partition, keyspace.n):
            region_of = topology.region_of
            holders = tuple([n for name in scope.regions for n in holders if region_of[n] == name])
        return ReadRoute(topology, keyspace, holders, owners, r, tuple(regions))

    def _strict_route(self, partition: Partition, get: ClientGet) -> ReadRoute:
        topology, keyspace = self._replica.topology, get.keyspace
        quorums = strict_quorums(topology, partition, keyspace, get.scope)
        (owners, r), further = quorums[0], quorums[1:]
        every = topology.holders(partition, keyspace.copies)
        holders = tuple([node for node in every if is_counted(quorums, node)])
        regions = self._read_route(partition, get).regions
        # A partition without replicas keeps an r that cannot be met.
        return ReadRoute(topology, keyspace, holders, owners, r or get.r, regions, further)


def _cached(routes: dict[Hashable, _Route], name: Hashable, route: _Route) -> _Route:
    if len(routes) >= _ROUTES_MAX:
        routes.clear()
    routes[name] = route
    return route
