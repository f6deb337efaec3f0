"""Issues dots: the (actor, counter) ids of the writes that this node coordinates.

Within one run of the process, the counters of a partition start at 1 and have no gaps, because a
counter is consumed only once its write is stored. No dot ever identifies two writes.
"""

from __future__ import annotations

from kvnode.core.keys import Partition
from kvnode.core.versions.dvvset import Dot

_CHANCE_BITS = 37
_new = tuple.__new__  # Creates a named tuple twice as fast as its own constructor.


def new_actor(wall_ms: int, chance: int) -> int:
    """Return a unique 63-bit actor id, which identifies a newly started process in version vectors.

    The top bits are the current minute, so that a causal context that has reached its size limit
    can drop the oldest actors first. `chance` must contain at least 37 random bits.
    """
    return (wall_ms // 60_000) << _CHANCE_BITS | chance % (1 << _CHANCE_BITS) | 1


class DotIssuer:
    """Issues the ids (dots) of the versions that this process writes.

    A dot is this process's actor id and a counter. Each partition has its own counter.
    """

    __slots__ = ("_counters", "actor")

    def __init__(self, actor: int) -> None:
        self.actor = actor
        self._counters: dict[Partition, int] = {}

    def last(self, partition: Partition) -> Dot:
        """Return the id (dot) of this actor's last stored write in a partition; its counter is 0 if
        there is none.
        """
        return Dot(self.actor, self._counters.get(partition, 0))

    def next(self, partition: Partition) -> Dot:
        """Return the id (dot) that the partition's next write will get, without consuming it."""
        return _new(Dot, (self.actor, self._counters.get(partition, 0) + 1))

    def spend(self, partition: Partition, dot: Dot) -> None:
        """Mark a version id (dot) as consumed, because its write is stored.

        Dots of other actors are ignored.
        """
        if dot.actor == self.actor and dot.counter > self._counters.get(partition, 0):
            self._counters[partition] = dot.counter
