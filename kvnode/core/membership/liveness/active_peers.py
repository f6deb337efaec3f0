"""Hides the links of expelled members from the parts of a node that exchange data.

An expelled member keeps its links, because it votes on topology changes and proposes its own
readmission (kvnode.core.jobs.rebalance.expulsion). For every other purpose it is down, and all its
peers are down for it.
"""

from __future__ import annotations

from kvnode.core.messages.events import NodeNumber, PeerDown, PeerResponsive, PeerSuspect, PeerUp
from kvnode.core.ring.topology import Topology

PeerChange = PeerUp | PeerDown | PeerSuspect | PeerResponsive


class ActivePeers:
    """Filters the failure detector's events, and adds those that a new topology causes."""

    __slots__ = ("_expelled", "_linked", "_number")

    def __init__(self, number: NodeNumber, topology: Topology) -> None:
        self._number, self._expelled = number, topology.expelled
        self._linked: dict[NodeNumber, bool] = {}
        """The peers that are not down, and whether each is suspected."""

    def admits(self, event: PeerChange) -> bool:
        """Record an event of the failure detector, and return whether it must be passed on."""
        if isinstance(event, PeerDown):
            self._linked.pop(event.node, None)
        else:
            self._linked[event.node] = isinstance(event, PeerSuspect)
        return self._is_active(event.node)

    def follow(self, topology: Topology) -> list[PeerChange]:
        """Apply a topology, and return the events for the links that it hides or reveals."""
        before = {node: self._is_active(node) for node in self._linked}
        self._expelled = topology.expelled
        events: list[PeerChange] = []
        for node, is_suspect in self._linked.items():
            if before[node] and not self._is_active(node):
                events.append(PeerDown(node))
            elif self._is_active(node) and not before[node]:
                events += [PeerUp(node), PeerSuspect(node)] if is_suspect else [PeerUp(node)]
        return events

    def _is_active(self, node: NodeNumber) -> bool:
        return self._expelled.isdisjoint((self._number, node))
