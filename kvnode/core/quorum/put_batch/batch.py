"""Writes that came together and that the same owners are to hold: acknowledged and answered as one.

    first id, ... , last id   --w owners hold all that are left--> each is ok
        '--anything unusual--> is released: a write by itself (kvnode.core.quorum.put_op)

Laws: a member is answered once, here or by itself; it is ok only where w owners have acknowledged
it, however often one of them has. Cost: that of a few numbers, however many members.
Tests: tests/unit/core/quorum/put_batch/test_batch.py.
Left out: what becomes of those that are released (kvnode.core.quorum.put_batch.bundles).
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages import ClientPut, Instant, NodeNumber
from kvnode.core.versions.record import Encoded


class PutBatch:
    """Common writes in progress, with ids that follow each other."""

    __slots__ = (
        "_acked", "_here", "epoch", "first", "holders", "origin", "puts", "records", "released",
        "started_us", "w",
    )  # fmt: skip

    def __init__(
        self,
        first: int,
        puts: Sequence[ClientPut],
        records: Sequence[Encoded],
        *,
        origin: int,
        holders: tuple[NodeNumber, ...],
        w: int,
        started_us: Instant,
        epoch: int,
    ) -> None:
        self.first = first
        self.puts = puts
        self.records = records
        """What each member has left at its coordinator, and its owners are sent."""
        self.origin = origin
        self.holders = holders
        self.w = w
        self.started_us = started_us
        self.epoch = epoch
        self.released: dict[int, None] = {}
        """Ids of members that go on by themselves."""
        self._here = (1 << len(puts)) - 1
        """The others, a bit each: the first id's is the lowest."""
        self._acked: dict[NodeNumber, int] = {}
        """What each owner has acknowledged, likewise."""

    @property
    def ids(self) -> range:
        """The members' ids."""
        return range(self.first, self.first + len(self.puts))

    def on_acks(self, node: NodeNumber, ids: range) -> bool:
        """An owner holds these members durably; say whether w owners hold all that are here."""
        if node not in self.holders:
            return False
        bits = (1 << len(ids)) - 1 << ids.start - self.first
        self._acked[node] = self._acked.get(node, 0) | bits
        return self.is_held

    @property
    def is_held(self) -> bool:
        """Whether w owners hold all members that are here."""
        return len(self.acked) >= self.w

    @property
    def acked(self) -> tuple[NodeNumber, ...]:
        """The owners that hold all of them."""
        here, acked = self._here, self._acked
        return tuple([node for node in self.holders if acked.get(node, 0) & here == here])

    def release(self, member: int) -> list[NodeNumber]:
        """Let a member go on by itself; return who has acknowledged it."""
        self.released[member] = None
        bit = 1 << member - self.first
        self._here &= ~bit
        return [node for node, bits in self._acked.items() if bits & bit]
