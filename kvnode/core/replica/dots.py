"""Issues dots: the (actor, counter) ids of the writes that this node coordinates.

Within one run of the process, the counters of a partition start at 1 and have no gaps, because a
counter is consumed only once its write is stored. No dot ever identifies two writes.
"""

from __future__ import annotations

import struct

from kvnode.core.keys import Partition
from kvnode.core.messages import ClientPut
from kvnode.core.versions.dvvset import Dot, Version
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import make_version
from kvnode.core.versions.types.counter import COUNTER

_CHANCE_BITS = 37
_NAME = struct.Struct(">QQ")


def new_actor(wall_ms: int, chance: int) -> int:
    """Return a unique 63-bit actor id, under which a newly started process issues its writes.

    The top bits are the current minute, so that a causal context that has reached its size limit
    can drop the oldest actors first. `chance` must contain at least 37 random bits.
    """
    return (wall_ms // 60_000) << _CHANCE_BITS | chance % (1 << _CHANCE_BITS) | 1


class DotIssuer:
    """Issues one actor's version ids (dots), by tracking its last counter in each partition."""

    __slots__ = ("_counters", "actor")

    def __init__(self, actor: int) -> None:
        self.actor = actor
        self._counters: dict[Partition, int] = {}

    def seal_next(self, request: ClientPut, partition: Partition, *, memory: bytes) -> Version:
        """Build the version for a client's write, using the partition's next version id (dot).

        The dot is not consumed until `spend` is called. `memory` lists the writes that this one
        replaces (kvnode.core.versions.duplicates).
        """
        return make_version(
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
        """Build the version that holds a counter's new state, using the partition's next dot.

        The dot (the version's id) is not consumed until `spend` is called. The version's write id
        is derived from the dot instead of the request, because a retried increment can produce a
        different state.
        """
        dot = Dot(self.actor, self._counters.get(partition, 0) + 1)
        return make_version(
            request.key,
            dot=dot,
            timestamp=Timestamp(request.timestamp),
            write_id=_NAME.pack(*dot),
            value=state,
            is_explicit=True,
            type_tag=COUNTER.tag,
        )

    def last(self, partition: Partition) -> Dot:
        """Return the id (dot) of this actor's last stored write in a partition; its counter is 0 if
        there is none.
        """
        return Dot(self.actor, self._counters.get(partition, 0))

    def next(self, partition: Partition) -> Dot:
        """Return the id (dot) that the partition's next write will get, without consuming it."""
        return Dot(self.actor, self._counters.get(partition, 0) + 1)

    def spend(self, partition: Partition, dot: Dot) -> None:
        """Mark a version id (dot) as consumed, because its write is stored.

        Dots of other actors are ignored.
        """
        if dot.actor == self.actor and dot.counter > self._counters.get(partition, 0):
            self._counters[partition] = dot.counter
