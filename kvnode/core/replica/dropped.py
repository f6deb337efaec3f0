"""Recognises the records of dropped keyspaces by the name that they are stored under.

A topology lists only the latest `DROPPED_MAX` dropped keyspaces. A node that was down while more
keyspaces than that were dropped can hold records of a keyspace that no topology lists any more. The
node must recognise and remove those records itself, because anti-entropy removes a record only if
another replica knows it to be superseded.
"""

from __future__ import annotations

from kvnode.core.constants import DROPPED_MAX
from kvnode.core.keys import split_stored
from kvnode.core.ring.topology import Topology


class DroppedKeyspaces:
    """The set of dropped keyspaces, identified by the names that their storage keys contain."""

    __slots__ = ("_current", "_forgotten_before", "_named")

    def __init__(self, topology: Topology) -> None:
        self._named = frozenset(each.stored for each in topology.dropped)
        self._current = frozenset(each.stored for each in topology.keyspaces)
        is_full = len(topology.dropped) >= DROPPED_MAX
        self._forgotten_before = topology.dropped[0].epoch if is_full else 0
        """Keyspaces that were dropped before this epoch may no longer be listed in the topology."""

    def __contains__(self, stored: object) -> bool:
        if stored in self._named:
            return True
        if not self._forgotten_before or stored in self._current:
            return False
        # A stored name ends with the epoch that created the keyspace. An unknown keyspace with a
        # later epoch may come from a topology that this node has not received yet.
        return split_stored(str(stored))[1] < self._forgotten_before


def dropped_in(topology: Topology) -> DroppedKeyspaces | None:
    """Return the set of dropped keyspaces, or None if it is empty, so that hot paths can skip the
    lookup.
    """
    return DroppedKeyspaces(topology) if topology.dropped else None
