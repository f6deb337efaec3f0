"""Forgetting what was reaped, once nobody can bring anything older.

A plain put that stand-ins alone acknowledged, on the other side of a cut, is older than a tombstone
that never covered it. So who reaps remembers the stamp (kvnode.core.replica.tombstones) until every
other member has said, asked after the record was over by every clock, that it keeps no hint for
this node: whatever stand-ins take from then on was acknowledged after the delete had begun, and is
newer. Where all had said so before it was reaped, nothing needs to be remembered.

Laws: an answer counts for what was over when its question was asked, and for partitions that had
their owners by then; one that does not come, or says that something is kept, has everything
remembered. Tests:
tests/unit/core/reaping/test_reaped_expiry.py, tests/unit/core/reaping/test_reaper.py; as
whole clusters: tests/sim/test_forgotten_deletes.py. Source:
docs/decisions/0016-reaped-and-remembered.md. Left out: asking, and when to walk
(kvnode.core.reaping.reaper).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from kvnode.core.batch import Family
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import NodeNumber
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.tombstones import ReapedRecord, due_of, reaped_of


class ReapedExpiry:
    """What one node must still know of records that it has reaped."""

    __slots__ = ("_asked", "_changed", "_kept", "_nothing_kept", "_replica")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._asked = 0
        """The question that all members were last asked."""
        self._nothing_kept: dict[NodeNumber, int] = {}
        """The last one to which a member said that it keeps no hint for this node."""
        self._changed: dict[Partition, int] = {}
        """The last question that was asked before a partition got the owners that it has: hints for
        others may have been on their way to this node since."""
        self._kept: dict[Partition, int] = {}
        """How many records the latest walks left, where they left any."""

    @property
    def remembered(self) -> int:
        """How many reaped records must still be known, as of the latest walks."""
        return sum(self._kept.values())

    def on_asked(self, question: int) -> None:
        """All members are asked whether they keep hints for this node."""
        self._asked = question

    def on_nothing_kept(self, member: NodeNumber) -> None:
        """A member has said that it keeps none, in answer to the latest question."""
        self._nothing_kept[member] = self._asked

    def follow(self, changed: Set[Partition]) -> None:
        """These partitions have other owners: all must say anew."""
        self._changed.update(dict.fromkeys(sorted(changed), self._replica.questions.last))

    def is_nothing_kept(self, partition: Partition) -> bool:
        """Say whether every other member has said so, in answer to the latest question."""
        return self._asked > self._changed.get(partition, 0) and self._have_all_said

    @property
    def _have_all_said(self) -> bool:
        return all(self._nothing_kept.get(node) == self._asked for node in self._others())

    def due(self) -> list[Partition]:
        """Return the partitions where something can be forgotten, or which were never looked at."""
        all_of_them = self._have_all_said
        known = self._replica.tombstones.remembered
        return [each for each in known if all_of_them or each not in self._kept]

    def on_given_up(self, partition: Partition) -> None:
        """Nothing is held of a partition any more."""
        if partition in self._kept:
            self._kept[partition] = 0

    def begin(self, partition: Partition) -> None:
        """A walk over a partition begins: what is reaped from here on is noted anew."""
        self._replica.tombstones.remembered.pop(partition, None)
        self._kept[partition] = 0

    def take(self, partition: Partition, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Forget what of a slice can be forgotten; queue tombstones as older stores have them."""
        tombstones, batch = self._replica.tombstones, self._replica.batch
        for name, value in pairs:
            reaped = reaped_of(value)
            if reaped is not None and not self._is_forgettable(partition, reaped):
                self._kept[partition] += 1
                continue
            batch.delete(Family.TOMBSTONES, name)
            if reaped is None:
                tombstones.queue(partition, due_of(value), StorageKey(name), batch)

    def end(self, partition: Partition) -> None:
        """The walk over a partition has ended."""
        if self._kept[partition]:
            self._replica.tombstones.remembered[partition] = None
        else:
            del self._kept[partition]

    def _is_forgettable(self, partition: Partition, reaped: ReapedRecord) -> bool:
        """Say whether no member keeps a hint from before a record was reaped."""
        kept, last = self._nothing_kept, self._replica.questions.last
        changed = self._changed.get(partition, 0)
        return all(
            # What went since that question has a number from there on; what an earlier life reaped
            # has one of its own.
            kept.get(node, 0) > changed and not kept[node] <= reaped.asked <= last
            for node in self._others()
        )

    def _others(self) -> Iterable[NodeNumber]:
        own = self._replica.number
        return (each.number for each in self._replica.topology.members if each.number != own)
