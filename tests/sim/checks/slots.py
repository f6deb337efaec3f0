"""Tracks which replica's slot in the write quorum each node fills, for each attempt of a write.

A replica and all its fallback nodes together fill one slot. An attempt is one operation at one
coordinator, and each attempt chooses its own fallbacks. When the key's replicas change, the
operation continues under a new id and keeps its acknowledgements, so an attempt is identified by
the dot that it writes. A concurrent retry at the same coordinator has the same dot.

- 1-a-slot-counts-once: the nodes named in an `ok` fill w slots, regardless of what is on disk.

Unknowns are resolved in the store's favour: which slot a coordinator fills that is not a replica,
and which of the possible attempts a response belongs to.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientWrite, NodeNumber, ReplicaWrite, WriteKind
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import DamagedRecord, Encoded, decode

Attempt = tuple[NodeNumber, int | Dot]
"""The coordinator and the dot that it writes, or its operation id if the message has no dot."""
Targets = dict[NodeNumber, NodeNumber]
"""For each node, the replica whose slot it was asked to fill."""
_UNKNOWN = NodeNumber(0)


class Slots:
    """Records which nodes were asked to store each write, and for which replica."""

    def __init__(self) -> None:
        self._took: dict[bytes, dict[NodeNumber, None]] = {}
        """The nodes that were asked to coordinate each write id."""
        self._targets: dict[StorageKey, dict[Attempt, dict[int, Targets]]] = {}
        """For each attempt and each of its operation ids, the nodes that were asked to store it."""

    def on_put(self, node: NodeNumber, put: ClientWrite) -> None:
        """Record that a client or another node asks a node to coordinate a write."""
        self._took.setdefault(put.write_id, {})[node] = None

    def on_message(self, source: NodeNumber, target: NodeNumber, message: ReplicaWrite) -> None:
        """Record that a node is asked to store a write."""
        if message.kind is WriteKind.HANDOFF:
            return
        attempts = self._targets.setdefault(message.key, {})
        targets = attempts.setdefault((source, _written(message)), {}).setdefault(message.id, {})
        slot = message.fallback_for or target
        if targets.setdefault(target, slot) != slot:
            targets[target] = _UNKNOWN  # operation ids restart with each incarnation

    def filled(
        self,
        key: StorageKey,
        write_id: bytes,
        row: Sequence[NodeNumber],
        acked: Collection[NodeNumber],
        beside: Sequence[NodeNumber] = (),
    ) -> int:
        """Return the most slots of a preference list that the acknowledging nodes can fill.

        `beside` has the replicas in the key's other preference list while its partition moves.
        """
        holders = frozenset((*row, *beside))
        if all(node in holders for node in acked):
            return sum(node in row for node in acked)
        took = self._took.get(write_id, {})
        found = [
            _count(coordinator, row, holders, acked, targets)
            for (coordinator, _), numbers in self._targets.get(key, {}).items()
            if coordinator in took
            for targets in _so_far(numbers)
            if all(node in targets or node in holders or node == coordinator for node in acked)
        ]
        return max(found, default=len(acked))


def _so_far(numbers: dict[int, Targets]) -> Iterator[Targets]:
    """Yield the cumulative requests up to each operation id; a response may belong to any."""
    targets: Targets = {}
    for number in sorted(numbers):
        targets = targets | numbers[number]
        yield targets


def _written(message: ReplicaWrite) -> int | Dot:
    """Return the dot that a message writes, or its operation id if it names none."""
    dots = _dots(message.key, message.record) if message.kind is WriteKind.WRITE else ()
    return dots[message.version] if message.version < len(dots) else message.id


@lru_cache(maxsize=64)
def _dots(key: StorageKey, record: Encoded) -> tuple[Dot, ...]:
    try:
        return tuple(version.dot for version in decode(key, record).versions)
    except DamagedRecord:
        return ()


def _count(
    coordinator: NodeNumber,
    row: Sequence[NodeNumber],
    holders: frozenset[NodeNumber],
    acked: Collection[NodeNumber],
    targets: Targets,
) -> int:
    """Return how many slots the acknowledging nodes fill, assuming this attempt."""
    known = {node: node for node in holders} | targets
    if coordinator not in holders:
        known[coordinator] = _UNKNOWN
    slots = [known[node] for node in acked]
    return len({slot for slot in slots if slot in row}) + slots.count(_UNKNOWN)
