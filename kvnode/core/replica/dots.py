"""The dots of one life of a node: which one its next write gets.

Laws: counters of a partition are contiguous from 1 in each life: a dot is spent only once its write
is stored; no dot names two writes. Test: tests/unit/core/replica/test_dots.py. Source:
docs/internals/write-path.md.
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
    """Return the actor of a life that begins now: 63 bits that no other life ever has.

    A later life has a greater one, by the minute, so that contexts know whom to forget first.
    `chance`: at least 37 random bits.
    """
    return (wall_ms // 60_000) << _CHANCE_BITS | chance % (1 << _CHANCE_BITS) | 1


class DotIssuer:
    """The counters of one actor, by partition."""

    __slots__ = ("_counters", "actor")

    def __init__(self, actor: int) -> None:
        self.actor = actor
        self._counters: dict[Partition, int] = {}

    def seal_next(self, request: ClientPut, partition: Partition, *, memory: bytes) -> Version:
        """Return a client's write under the next dot, which is not spent yet; `memory` says what
        it replaces (kvnode.core.versions.duplicates)."""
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
        """Return what a counter has come to with a client's write, under the next dot.

        It is named by its dot, not by the write: that of another attempt may say other things.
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
        """Return the last dot that was spent; counter 0: none."""
        return Dot(self.actor, self._counters.get(partition, 0))

    def next(self, partition: Partition) -> Dot:
        """Return the dot of the next write, which is not spent yet."""
        return Dot(self.actor, self._counters.get(partition, 0) + 1)

    def spend(self, partition: Partition, dot: Dot) -> None:
        """A write with this dot is stored; others' dots are none of ours."""
        if dot.actor == self.actor and dot.counter > self._counters.get(partition, 0):
            self._counters[partition] = dot.counter
