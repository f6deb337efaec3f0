"""Issues the dots that identify the writes which this node coordinates.

Within one incarnation, the counters of a partition start at 1 and have no gaps, because a dot is
spent only once its write is stored. No dot ever identifies two writes.
"""

from __future__ import annotations

import struct

from kvnode.core.keys import Partition
from kvnode.core.messages import ClientPut
from kvnode.core.versions.counter_state import TYPE as COUNTER
from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import seal

_CHANCE_BITS = 37
_NAME = struct.Struct(">QQ")


def new_actor(wall_ms: int, chance: int) -> int:
    """Return a unique 63-bit actor id for an incarnation that starts now.

    The top bits are the current minute, so that a full context can drop the oldest actors first.
    `chance` must contain at least 37 random bits.
    """
    return (wall_ms // 60_000) << _CHANCE_BITS | chance % (1 << _CHANCE_BITS) | 1


class DotIssuer:
    """The last counter that one actor has issued in each partition."""

    __slots__ = ("_counters", "actor")

    def __init__(self, actor: int) -> None:
        self.actor = actor
        self._counters: dict[Partition, int] = {}

    def seal_next(self, request: ClientPut, partition: Partition, *, memory: bytes) -> Version:
        """Return a version for a client's write under the next dot, without spending the dot.

        `memory` lists the writes that it replaces (kvnode.core.versions.duplicates).
        """
        return seal(
            request.key,
            dot=Dot(self.actor, self._counters.get(partition, 0) + 1),
            timestamp=Timestamp(request.timestamp),
            write_id=request.write_id,
            value=request.value,
            expires_ms=request.expires_ms,
            is_tombstone=request.is_delete,
            is_explicit=request.is_explicit,
            extension=memory,
        )

    def seal_count(self, request: ClientPut, partition: Partition, state: bytes) -> Version:
        """Return a version with a counter's new state under the next dot, without spending the dot.

        Its write id is derived from the dot, because a retry of the same write can give another
        state.
        """
        dot = Dot(self.actor, self._counters.get(partition, 0) + 1)
        return seal(
            request.key,
            dot=dot,
            timestamp=Timestamp(request.timestamp),
            write_id=_NAME.pack(*dot),
            value=state,
            is_explicit=True,
            type_tag=COUNTER,
        )

    def last(self, partition: Partition) -> Dot:
        """Return the last dot that was spent. Its counter is 0 if none was."""
        return Dot(self.actor, self._counters.get(partition, 0))

    def next(self, partition: Partition) -> Dot:
        """Return the dot for the next write, without spending it."""
        return Dot(self.actor, self._counters.get(partition, 0) + 1)

    def spend(self, partition: Partition, dot: Dot) -> None:
        """Record that the write with this dot is stored. Dots of other actors are ignored."""
        if dot.actor == self.actor and dot.counter > self._counters.get(partition, 0):
            self._counters[partition] = dot.counter
