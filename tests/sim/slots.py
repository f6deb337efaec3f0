"""Whose slot each node fills that holds a write, attempt by attempt.

What it decides: whether those whom an `ok` names fill as many slots as were asked for: an owner and
all who stand in for it are one. An attempt is one operation of one coordinator; each has stand-ins
of its own, and a retry elsewhere has others. While the key's owners change an operation goes on
under another number, and keeps whom it has heard; it is known by the dot that it writes. So is
a retry at the same coordinator, which runs beside it.

    1-a-slot-counts-once    the nodes that an `ok` names fill w slots, whatever came of it on disks

Laws: what is not known counts for the store: whose slot a coordinator fills that owns nothing of
the key, and which attempt, of all that may have been, an answer is of.
Source: docs/internals/testing.md. Its tests are tests/sim/test_checks.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache

from kvnode.core.keys import StorageKey
from kvnode.core.messages import ClientPut, NodeNumber, ReplicaWrite, WriteKind
from kvnode.core.versions.dvvset import Dot
from kvnode.core.versions.record import DamagedRecord, Encoded, decode

Attempt = tuple[NodeNumber, int | Dot]
"""The coordinator, and the dot that it writes; where none is told, its number for the operation."""
Asked = dict[NodeNumber, NodeNumber]
"""Whose slot each node was asked to fill."""
_UNKNOWN = NodeNumber(0)


class Slots:
    """Who was asked to hold what, and for whom."""

    def __init__(self) -> None:
        self._took: dict[bytes, dict[NodeNumber, None]] = {}
        """By write id: those who were asked to coordinate."""
        self._asked: dict[StorageKey, dict[Attempt, dict[int, Asked]]] = {}
        """Of each attempt, by its numbers: those who were asked to hold it."""

    def on_put(self, node: NodeNumber, put: ClientPut) -> None:
        """A node is asked to coordinate a write, by a client or by another node."""
        self._took.setdefault(put.write_id, {})[node] = None

    def on_message(self, source: NodeNumber, target: NodeNumber, message: ReplicaWrite) -> None:
        """A node is asked to hold something."""
        if message.kind is WriteKind.HANDOFF:
            return
        attempts = self._asked.setdefault(message.key, {})
        asked = attempts.setdefault((source, _written(message)), {}).setdefault(message.id, {})
        slot = message.stand_in_for or target
        if asked.setdefault(target, slot) != slot:
            asked[target] = _UNKNOWN  # numbers of operations begin anew with each life

    def filled(
        self,
        key: StorageKey,
        write_id: bytes,
        row: Sequence[NodeNumber],
        acked: Collection[NodeNumber],
        beside: Sequence[NodeNumber] = (),
    ) -> int:
        """Return how many slots of a row those fill who acknowledged a write, at most. `beside`:
        who is in the key's other row while its copies move."""
        holders = frozenset((*row, *beside))
        if all(node in holders for node in acked):
            return sum(node in row for node in acked)
        took = self._took.get(write_id, {})
        found = [
            _count(coordinator, row, holders, acked, asked)
            for (coordinator, _), numbers in self._asked.get(key, {}).items()
            if coordinator in took
            for asked in _so_far(numbers)
            if all(node in asked or node in holders or node == coordinator for node in acked)
        ]
        return max(found, default=len(acked))


def _so_far(numbers: dict[int, Asked]) -> Iterator[Asked]:
    """Yield what had been asked up to each number: an answer may be of any of them."""
    asked: Asked = {}
    for number in sorted(numbers):
        asked = asked | numbers[number]
        yield asked


def _written(message: ReplicaWrite) -> int | Dot:
    """Return the dot that an operation writes; its number if it says none."""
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
    asked: Asked,
) -> int:
    """Return how many slots they fill if this attempt is the one."""
    known = {node: node for node in holders} | asked
    if coordinator not in holders:
        known[coordinator] = _UNKNOWN
    slots = [known[node] for node in acked]
    return len({slot for slot in slots if slot in row}) + slots.count(_UNKNOWN)
