"""Recognises the records of dropped and flushed keyspaces by the name that they are stored under.

A topology lists only the latest `DROPPED_MAX` dropped keyspaces. A node that was down while more
keyspaces than that were dropped can hold records of a keyspace that no topology lists any more. The
node must recognise and remove those records itself, because anti-entropy removes a record only if
another replica knows it to be superseded.

A flush adds nothing to that list. Generations only grow, so the entry of a flushed keyspace stands
for all earlier generations of its name, also after the keyspace has been dropped.
"""

from __future__ import annotations

from kvnode.core.constants import DROPPED_MAX
from kvnode.core.keys import split_stored
from kvnode.core.ring.topology import Topology


class DroppedKeyspaces:
    """The set of obsolete generations, identified by the names that their storage keys contain."""

    __slots__ = ("_current", "_flushed", "_forgotten_before", "_named")

    def __init__(self, topology: Topology) -> None:
        self._named = frozenset(each.stored for each in topology.dropped)
        self._current = frozenset(each.stored for each in topology.keyspaces)
        is_full = len(topology.dropped) >= DROPPED_MAX
        self._forgotten_before = topology.dropped[0].epoch if is_full else 0
        """Keyspaces that were dropped before this epoch may no longer be listed in the topology."""
        self._flushed: dict[str, list[tuple[int, int]]] = {}
        """For each name, the generation and the n of its flushed keyspaces, oldest first."""
        flushed = [(each.stored, each.n) for each in topology.dropped if each.flushed]
        flushed += [(each.stored, each.copies) for each in topology.keyspaces if each.flushed]
        for stored, n in flushed:
            name, generation = split_stored(stored)
            self._flushed.setdefault(name, []).append((generation, n))

    def __contains__(self, stored: object) -> bool:
        if stored in self._current:
            return False
        if stored in self._named or self.n_of_flushed(str(stored)):
            return True
        # A stored name ends with the epoch that created the keyspace. An unknown keyspace with a
        # later epoch may come from a topology that this node has not received yet.
        return split_stored(str(stored))[1] < self._forgotten_before

    def n_of_flushed(self, stored: str) -> int:
        """Return the n of the keyspace whose flush made a generation obsolete, or 0 if none did."""
        name, generation = split_stored(stored)
        return next((n for later, n in self._flushed.get(name, ()) if later > generation), 0)


def dropped_in(topology: Topology) -> DroppedKeyspaces | None:
    """Return the set of obsolete generations, or None if it is empty, so that hot paths can skip
    the lookup.
    """
    return DroppedKeyspaces(topology) if topology.discarded_at else None
