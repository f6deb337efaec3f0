"""Issues dots: the (actor, counter) ids of the writes that this node coordinates.

An actor's counters in a partition start at 1 and have no gaps, because a counter stays consumed
only if its write is stored. No dot ever identifies two writes.

A write's context covers all earlier writes of its actor to the same key. So an actor may continue
only while its node can still find those writes. A new process is a new actor, and a running one
*retires* its actor in a partition if it loses track of them there.
"""

from __future__ import annotations

from kvnode.core.keys import Partition
from kvnode.core.versions.dvvset import Dot

_CHANCE_BITS = 37
_SUCCESSOR_STEP = 1_000_003
"""The distance between an actor and its successor. Any small number would do, because the ids of
processes are spread randomly over a far larger range.
"""


def new_actor(wall_ms: int, chance: int) -> int:
    """Return a unique 63-bit actor id, which identifies a newly started process in version vectors.

    The top bits are the current minute, so that a causal context that has reached its size limit
    can drop the oldest actors first. `chance` must contain at least 37 random bits.
    """
    return (wall_ms // 60_000) << _CHANCE_BITS | chance % (1 << _CHANCE_BITS) | 1


def successor(actor: int) -> int:
    """Return the actor that replaces a retired one. A full context drops the older first."""
    return actor + _SUCCESSOR_STEP


class DotIssuer:
    """Issues the ids (dots) of the versions that this process writes.

    Each partition has its own counter, and begins with this process's actor.
    """

    __slots__ = ("_last", "_start", "actor")

    def __init__(self, actor: int) -> None:
        self.actor = actor
        self._start = Dot(actor, 0)
        self._last: dict[Partition, Dot] = {}

    def last(self, partition: Partition) -> Dot:
        """Return the id (dot) of the current actor's last stored write in a partition; its counter
        is 0 if there is none.
        """
        return self._last.get(partition, self._start)

    def next(self, partition: Partition) -> Dot:
        """Return the id (dot) that the partition's next write will get, without consuming it."""
        actor, counter = self._last.get(partition, self._start)
        return tuple.__new__(Dot, (actor, counter + 1))  # The constructor takes twice as long.

    def spend(self, partition: Partition, dot: Dot) -> None:
        """Mark a version id (dot) as consumed, because its write is stored.

        Dots of other actors are ignored.
        """
        actor, counter = self._last.get(partition, self._start)
        if dot.actor == actor and dot.counter > counter:
            self._last[partition] = dot

    def give_back(self, partition: Partition, dot: Dot) -> None:
        """Undo the latest `spend`, whose write was neither stored nor sent."""
        if self._last.get(partition) == dot:
            self._last[partition] = Dot(dot.actor, dot.counter - 1)

    def written(self) -> list[Partition]:
        """Return the partitions whose current actor has a write."""
        return [partition for partition, dot in self._last.items() if dot.counter]

    def retire(self, partition: Partition) -> None:
        """Give a partition's further writes a new actor, unless the current one has no write."""
        actor, counter = self.last(partition)
        if counter:
            self._last[partition] = Dot(successor(actor), 0)
