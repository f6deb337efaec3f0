"""Counts the acknowledgements of a batch of writes. How long to wait is decided in `write_op`.

A *slot* is a replica together with the fallback nodes that were asked in its place. A quorum is met
when w of its slots hold the writes durably. The acknowledgement of a fallback node or an unproven
replica is *weak*.

Invariants:
- A slot counts once in each quorum (kvnode.core.ring.quorums).
- An acknowledgement counts only while its node has held the key without interruption, and only
  until that node reconnects, because it may have come back with another disk.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvnode.core.messages.events import NodeNumber, ReplyReport
from kvnode.core.ring.quorums import Quorum, Quorums, by_need, lacking, progress
from kvproto.formats.replica_answers import ACKNOWLEDGED, PENDING, UNREACHED


class WriteAcks:
    """The nodes that were asked to store a batch, and what each of them has answered."""

    __slots__ = (
        "_failed", "_merges", "_merging_at", "acked", "fallbacks", "holders", "quorums", "weak",
    )  # fmt: skip

    def __init__(self, holders: Sequence[NodeNumber], quorums: Quorums) -> None:
        self.holders = holders
        """The replicas of the keys, including those that are still receiving the partition."""
        self.quorums = quorums
        self.acked: dict[NodeNumber, int] = {}
        """The nodes that hold the writes durably, each with its response time in microseconds."""
        self.weak: tuple[NodeNumber, ...] = ()
        """The nodes that have sent a weak acknowledgement."""
        self.fallbacks: dict[NodeNumber, NodeNumber] = {}
        """Maps each fallback node to the replica in whose place it stores the write."""
        self._failed: dict[NodeNumber, ReplyReport] = {}
        self._merges = 0
        self._merging_at: NodeNumber | None = None

    def copy(self) -> WriteAcks:
        """Return the same count for a part of the batch."""
        # Fallback nodes, failures and merges are tracked only for batches of one.
        assert not (self.fallbacks or self._failed or self._merges)
        copied = WriteAcks(self.holders, self.quorums)
        copied.acked, copied.weak = self.acked.copy(), self.weak
        return copied

    # ---- nodes and slots ----

    def takes_part(self, node: NodeNumber) -> bool:
        """Return whether a node was asked to store the writes, as a replica or a fallback node."""
        return node in self.holders or node in self.fallbacks

    def is_outstanding(self, node: NodeNumber) -> bool:
        """Return whether a node was asked, and has neither acknowledged the writes nor failed."""
        return self.takes_part(node) and node not in self.acked and node not in self._failed

    def has_failed(self, node: NodeNumber) -> bool:
        """Return whether a node has refused the writes or could not be reached."""
        return node in self._failed

    def is_unreached(self, node: NodeNumber) -> bool:
        """Return whether a node has failed because it could not be reached."""
        return node in self._failed and self._failed[node].answer == UNREACHED

    def missing(self) -> list[NodeNumber]:
        """Return the nodes whose responses are outstanding, in the order in which to ask them."""
        nodes = (*by_need(self.quorums, self.holders), *self.fallbacks)
        return [node for node in nodes if self.is_outstanding(node)]

    def slot_of(self, node: NodeNumber) -> NodeNumber:
        """Return the replica that a node is, or that it replaces as a fallback node."""
        return self.fallbacks.get(node, node)

    def nodes_in(self, slot: NodeNumber) -> list[NodeNumber]:
        """Return a replica and its fallback nodes."""
        return [slot, *(node for node, filled in self.fallbacks.items() if filled == slot)]

    @property
    def merging(self) -> NodeNumber | None:
        """The coordinator, while it does not count because of `expect_merge`."""
        return self._merging_at if self._merges else None

    # ---- events ----

    def add_fallback(self, slot: NodeNumber, node: NodeNumber) -> None:
        """Record that a fallback node is asked to store the write in place of a replica."""
        assert not self.takes_part(node)
        self.fallbacks[node] = slot

    def add_ack(self, node: NodeNumber, after_us: int, *, is_unproven: bool) -> bool:
        """Count a node's acknowledgement, and return whether it is new."""
        if node in self.acked or not (node in self.holders or node in self.fallbacks):
            return False
        self.acked[node] = after_us
        self._failed.pop(node, None)
        if is_unproven or node in self.fallbacks:
            self.weak += (node,)
        return True

    def add_failure(self, report: ReplyReport) -> None:
        """Record that a node has refused the writes or is unreachable."""
        self._failed[report.node] = report

    def forget_failure(self, node: NodeNumber) -> None:
        """Make a node that has failed outstanding again."""
        del self._failed[node]

    def expect_merge(self, coordinator: NodeNumber) -> None:
        """Stop counting the coordinator until it has durably merged a replica's returned record.

        Otherwise a crash could make the coordinator forget which versions this write replaces, and
        an older write could win while that replica is down.
        """
        self._merges += 1
        self._merging_at = coordinator

    def end_merge(self) -> None:
        """Record that the coordinator has durably merged one such record."""
        self._merges = max(0, self._merges - 1)

    def follow(
        self, holders: Sequence[NodeNumber], quorums: Quorums, lasting: Collection[NodeNumber]
    ) -> None:
        """Switch to the key's new replicas.

        The replicas in `lasting` have held the key throughout the write. Only their
        acknowledgements, and those of their fallback nodes, are kept. All other nodes must be asked
        again.
        """
        if (coordinator := self.merging) is not None:
            self.acked.pop(coordinator, None)  # It must acknowledge again, after its merge.
        self.holders, self.quorums, self._merges = holders, quorums, 0
        self.fallbacks = {
            node: slot
            for node, slot in self.fallbacks.items()
            if slot in lasting and node not in holders and node not in self._failed
        }
        counted = {*lasting, *self.fallbacks}
        self.acked = {node: after for node, after in self.acked.items() if node in counted}
        self._failed = {}

    # ---- the count ----

    def has_quorums(self) -> bool:
        """Return whether the acknowledgements, including the weak ones, complete every quorum."""
        slots: Collection[NodeNumber] = self.acked
        if self._merges or self.fallbacks:
            slots = {self.slot_of(node) for node in slots if node != self.merging}
        return not lacking(self.quorums, slots)

    def is_impossible(self) -> bool:
        """Return whether so many slots have failed that a quorum can no longer be met."""
        open_slots = [
            slot for slot in self.holders if not all(map(self.has_failed, self.nodes_in(slot)))
        ]
        return lacking(self.quorums, open_slots) > 0

    def weak_quorums(self) -> list[Quorum]:
        """Return the quorums that need a weak acknowledgement. All replicas together never do."""
        acked = [node for node in self.acked if node != self.merging]
        strong = [node for node in acked if node not in self.weak]
        return [
            each
            for each in self.quorums
            if each.count(strong) < each.needed and each.count(acked) < len(each.nodes)
        ]

    def progress(self) -> str:
        """Return how many of the required slots have acknowledged, for an error message."""
        return progress(self.quorums, {self.slot_of(node) for node in self.acked})

    def reports(self, waited_us: int) -> tuple[ReplyReport, ...]:
        """Return the answer of each node that was asked."""
        return tuple(
            ReplyReport(node, ACKNOWLEDGED, self.acked[node])
            if node in self.acked
            else self._failed.get(node, ReplyReport(node, PENDING, waited_us))
            for node in (*self.holders, *self.fallbacks)
        )
