"""Tracks what faults have made one node lose, so that the checker excuses no more than that.

- A store that was wiped, restored or opened with damage loses its journal. The node may learn that
  from its peers only later, and then discards its journal and node clocks again. The loss therefore
  lasts until the node has met every member and has caught up.
- A garbled record costs the node clock of its own partition, until the record has been replaced.

Other damage, such as a flipped bit in the log, loses nothing until the store is opened again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.core.base.batch import Family
from kvnode.core.keys import Partition
from kvnode.core.replica.dots import successor
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import Dot

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster
    from tests.sim.world.host import Host


def actors_of(replica: Replica, partition: Partition) -> list[int]:
    """Return the actors that a running process has had in a partition, the current one last."""
    actors = [replica.actor]
    while actors[-1] != replica.last_own(partition).actor:
        actors.append(successor(actors[-1]))
    return actors


class Losses:
    """The journals and dots that one node had a reason to lose."""

    def __init__(self, host: Host, world: Cluster) -> None:
        self._host, self._world = host, world
        self.is_recovering = False
        self._journals: set[int] = set()
        self._exposed: set[Partition] = set()
        """The partitions whose node clocks were at risk at the last look."""
        self._garbled = 0
        """How many records had been garbled at the last look."""
        self._issued: dict[tuple[Partition, int], int] = {}
        """For each partition and actor, the last counter issued. A node forgets a retired one's."""
        self._dots: dict[tuple[Partition, int], int] = {}
        """For each partition and actor, the last counter issued while its clock was at risk."""

    def on_store_lost(self) -> None:
        """Record that the store was wiped, restored or opened with damage, or runs twice."""
        self.is_recovering = True
        self.note_journal()

    def note_journal(self) -> None:
        """Count the current journal as lost, unless the store has recovered from its last loss."""
        if self.is_recovering and self._host.journal is not None:
            self._journals.add(self._host.journal.id)

    def note_issued(self, replica: Replica) -> None:
        """Record the last dot of each current actor. Call this whenever the node writes."""
        for partition in replica._issuer.written():
            actor, counter = replica.last_own(partition)
            self._issued[partition, actor] = counter

    def look(self) -> None:
        """Note the dots that are at risk, and whether the risk has ended. Call this after syncs."""
        host, world = self._host, self._world
        if host.incarnation is None:
            return
        replica, records = host.incarnation.replica, host.disk.spaces.families[Family.RECORDS]
        exposed = {
            world.partition_of(key)
            for number, (key, data) in enumerate(host.disk.garbled)
            if number >= self._garbled or records.get(key) == data
        }
        self._garbled = len(host.disk.garbled)
        if self.is_recovering:
            exposed.update(replica.proofs.owned())
            has_met_all = world.hosts.keys() <= {
                host.number,
                *host.incarnation.coordinator.reachable,
            }
            has_copy = any(ghost.number == host.number for ghost in world.ghosts)
            self.is_recovering = has_copy or not (has_met_all and replica.is_proven)
        for partition in exposed | self._exposed:
            *retired, current = actors_of(replica, partition)
            for actor in retired:
                self._dots[partition, actor] = self._issued.get((partition, actor), 0)
            self._dots[partition, current] = replica.last_own(partition).counter
        self._exposed = exposed

    def has_lost_journal(self, journal_id: int) -> bool:
        """Return whether the journal with this id may have been lost with the store."""
        return journal_id in self._journals

    def has_garbled(self, partition: Partition) -> bool:
        """Return whether a record of the partition was garbled, which costs its node clock."""
        return any(self._world.partition_of(key) == partition for key, _ in self._host.disk.garbled)

    def may_have_lost(self, partition: Partition, dot: Dot) -> bool:
        """Return whether the running process may have discarded its own dot from its node clock."""
        self.look()
        return dot.counter <= self._dots.get((partition, dot.actor), 0)
