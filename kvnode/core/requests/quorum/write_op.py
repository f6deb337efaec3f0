"""The state machine that replicates a batch of writes and counts their acknowledgements.

A batch holds writes that arrived together, were applied on this node, and need the same quorum of
the same replicas. They have consecutive ids and share one state. A single write is a batch of one.
An event that concerns only some of the writes first splits the batch. So does an event whose
handling depends on the key, such as choosing a fallback node.

A batch succeeds when w *slots* hold it durably. A slot is a replica together with the fallback
nodes that were asked in its place. The outcome is `uncertain` if the deadline passes, if w can no
longer be met, or if only suspected nodes could meet it and they do not respond within a moment.

The acknowledgement of a fallback node or an unproven replica is *weak*, and counts last: only once
no healthy replica is left to wait for, or after `WEAK_WAIT_US`. A write is therefore on a strict
quorum whenever one is possible. A weak quorum also waits for the other fallback nodes, because one
of them may reach a replica that the coordinator does not (kvnode.core.requests.hint_relay).
An increment also waits for unreachable replicas if its coordinator has just been cut off.

Invariants:
- A slot counts once in each quorum (kvnode.core.ring.quorums).
- An acknowledgement counts only while its node has held the key without interruption, and only
  until that node reconnects, because it may have come back with another disk.
- A write in a batch is never reported as `not applied`.

See Dynamo (SOSP 2007), section 4.5, and docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from operator import attrgetter

from kvnode.core.constants import WEAK_WAIT_US
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    Outcome,
    ReplicaWrite,
    ReplyReport,
)
from kvnode.core.replica.replica import AppliedWrite
from kvnode.core.ring.quorums import Quorum, Quorums, by_need, lacking, progress
from kvnode.core.versions.dvvset import Record
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import ACKNOWLEDGED, PENDING, UNREACHED

_deadline_of = attrgetter("deadline_us")


class WriteOp:
    """A batch of writes that their coordinator has applied and is replicating."""

    __slots__ = (
        "_failed", "_merges", "_merging_at", "_slot_of", "_suspects", "acked", "applied",
        "awaits_links", "counts_weak", "epoch", "holders", "id", "late_until_us", "origin",
        "quorums", "returned", "started_us", "weak", "writes",
    )  # fmt: skip

    def __init__(
        self,
        origin: int,
        holders: Sequence[NodeNumber],
        quorums: Quorums,
        *,
        started_us: Instant,
        epoch: int,
    ) -> None:
        """Create an empty batch. The coordinator adds the writes, and then assigns their ids."""
        self.id = 0
        """The id of the batch's first write. The other writes have the ids that follow."""
        self.writes: list[ClientWrite] = []
        self.applied: list[AppliedWrite] = []
        self.origin = origin
        self.holders = holders
        """The replicas of the batch's keys, including those that are still receiving the
        partition.
        """
        self.quorums = quorums
        self.started_us = started_us
        self.epoch = epoch
        """The epoch of the topology that determined `holders`."""
        self.acked: dict[NodeNumber, int] = {}
        """The nodes that hold the writes durably, each with its response time in microseconds."""
        self.weak: tuple[NodeNumber, ...] = ()
        """The nodes that have sent a weak acknowledgement."""
        self.counts_weak = False
        """Whether the batch has stopped waiting for better acknowledgements than weak ones."""
        self.awaits_links = False
        """Whether that wait includes unreachable and suspected replicas."""
        self.returned: tuple[Record, ...] = ()
        """The records that replicas returned with their acknowledgements, because the result of
        their merge differs from the record that was sent. Only a batch of one has any.
        """
        self.late_until_us = 0
        """When the batch stops waiting for suspected nodes. It is 0 until meeting w depends on
        suspected nodes.
        """
        self._slot_of: dict[NodeNumber, NodeNumber] = {}
        """Maps each fallback node to the replica in whose place it stores the write."""
        self._failed: dict[NodeNumber, ReplyReport] = {}
        self._suspects: dict[NodeNumber, None] = {}
        self._merges = 0
        self._merging_at: NodeNumber | None = None

    @property
    def request(self) -> ClientWrite:
        """The only write of this batch, which must contain exactly one."""
        (write,) = self.writes
        return write

    @property
    def deadline_us(self) -> Instant:
        """The earliest deadline of any write in the batch."""
        deadline: Instant = min(map(_deadline_of, self.writes))
        return deadline

    @property
    def counts_weak_at(self) -> Instant:
        """When weak acknowledgements count although a healthy replica has not responded."""
        half_us = (self.deadline_us - self.started_us) // 2
        return Instant(self.started_us + min(WEAK_WAIT_US, half_us))

    def split(self, count: int) -> WriteOp:
        """Remove the first `count` writes, and return them as a batch in the same state."""
        # Fallback nodes, failures, suspicions and merges are tracked only for batches of one, which
        # are never split.
        assert not (self._slot_of or self._failed or self._suspects or self._merges)
        head = WriteOp(
            self.origin, self.holders, self.quorums, started_us=self.started_us, epoch=self.epoch
        )
        head.id, head.acked = self.id, self.acked.copy()
        head.weak, head.counts_weak = self.weak, self.counts_weak
        head.writes, self.writes = self.writes[:count], self.writes[count:]
        head.applied, self.applied = self.applied[:count], self.applied[count:]
        self.id += count
        return head

    def messages(self, node: NodeNumber = 0) -> list[ReplicaWrite]:
        """Return the requests to send to a node. They are the same for all replicas."""
        slot = self._slot_of.get(node, 0)
        return [
            ReplicaWrite(
                number, write.key, record, write.deadline_us, kind, index, slot,
                write.moment.is_admitted,
            )
            for number, (write, (record, kind, index, _, _)) in enumerate(
                zip(self.writes, self.applied, strict=True), self.id
            )
        ]  # fmt: skip

    # ---- slots ---------------------------------------------------------------------------

    def takes_part(self, node: NodeNumber) -> bool:
        """Return whether a node was asked to store the writes, as a replica or a fallback node."""
        return node in self.holders or node in self._slot_of

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Return whether `node` was sent the writes, and has neither acknowledged them nor
        failed.
        """
        return self.takes_part(node) and node not in self.acked and node not in self._failed

    def missing(self) -> list[NodeNumber]:
        """Return the nodes whose responses are outstanding, in the order in which to ask them."""
        nodes = (*by_need(self.quorums, self.holders), *self._slot_of)
        return [node for node in nodes if self.is_awaiting(node)]

    def slot_of(self, node: NodeNumber) -> NodeNumber:
        """Return the replica that a node represents in the quorum: itself, or for a fallback node,
        the replica that it replaces.
        """
        return self._slot_of.get(node, node)

    def needs_fallback(self, slot: NodeNumber) -> bool:
        """Return whether the replica `slot` needs a (further) fallback node.

        It does unless the replica or one of its fallback nodes has acknowledged the write, or is
        unsuspected and may still do so.
        """
        return not any(
            node in self.acked or (self.is_awaiting(node) and node not in self._suspects)
            for node in self._nodes_in(slot)
        )

    def add_fallback(self, slot: NodeNumber, node: NodeNumber) -> None:
        """Record that the fallback node `node` is asked to store the write in place of replica
        `slot`.
        """
        assert not self.takes_part(node)
        self._slot_of[node] = slot

    def depends_on_suspects(self) -> bool:
        """Return whether w can be met only with the help of suspected nodes."""
        likely = [slot for slot in self.holders if not self.needs_fallback(slot)]
        return lacking(self.quorums, likely) > 0

    def _nodes_in(self, slot: NodeNumber) -> list[NodeNumber]:
        return [slot, *(node for node, filled in self._slot_of.items() if filled == slot)]

    # ---- events. Each returns True if the batch has now met its quorum. -------------------

    def on_ack(
        self, node: NodeNumber, state: Record | None, now: Instant, *, is_unproven: bool = False
    ) -> bool:
        """Count a node's acknowledgement, and return whether the write quorum is now met.

        `state` is the node's merged record, if it differs from the record that was sent.
        """
        if node in self.acked or not (node in self.holders or node in self._slot_of):
            return False
        self.acked[node] = now - self.started_us
        self._failed.pop(node, None)
        if is_unproven or node in self._slot_of:
            self.weak += (node,)
        if state is not None:
            self.returned += (state,)
        return self.is_met()

    def on_merged(self) -> bool:
        """Record that the coordinator has durably merged a record that a replica returned."""
        self._merges = max(0, self._merges - 1)
        return self.is_met()

    def follow(
        self, holders: Sequence[NodeNumber], quorums: Quorums, lasting: Collection[NodeNumber]
    ) -> bool:
        """Switch to the key's new replicas, and return whether the write quorum is met.

        The replicas in `lasting` have held the key throughout the write. Only their
        acknowledgements, and those of their fallback nodes, are kept. All other nodes must be asked
        again.
        """
        if self._merges and self._merging_at is not None:
            # The coordinator must acknowledge again, after its pending merge.
            self.acked.pop(self._merging_at, None)
        self._merges = 0
        self.holders, self.quorums, self.late_until_us = holders, quorums, 0
        self._slot_of = {
            node: slot
            for node, slot in self._slot_of.items()
            if slot in lasting and node not in holders and node not in self._failed
        }
        counted = {*lasting, *self._slot_of}
        self.acked = {node: after for node, after in self.acked.items() if node in counted}
        self._failed, self._suspects = {}, {}
        return self.is_met()

    def is_met(self) -> bool:
        """Return whether the acknowledgements that count complete every quorum."""
        slots: Collection[NodeNumber] = self.acked
        if self._merges or self._slot_of:
            merging = self._merging_at if self._merges else None
            slots = {self.slot_of(node) for node in slots if node != merging}
        if lacking(self.quorums, slots):
            return False
        if not self.weak or self.counts_weak:
            return True
        slots = [slot for quorum in self.weak_quorums() for slot in quorum.nodes]
        return not any(self._is_expected(node) for slot in slots for node in self._nodes_in(slot))

    def weak_quorums(self) -> list[Quorum]:
        """Return the quorums that need a weak acknowledgement. All replicas together never do."""
        merging = self._merging_at if self._merges else None
        acked = [node for node in self.acked if node != merging]
        strong = [node for node in acked if node not in self.weak]
        return [
            each
            for each in self.quorums
            if each.count(strong) < each.needed and each.count(acked) < len(each.nodes)
        ]

    def _is_expected(self, node: NodeNumber) -> bool:
        if self._merges and node == self._merging_at:
            return node not in self._failed
        if self.awaits_links and node in self.holders:
            return self.is_awaiting(node) or self._is_unreached(node)
        return self.is_awaiting(node) and node not in self._suspects

    def _is_unreached(self, node: NodeNumber) -> bool:
        return node in self._failed and self._failed[node].answer == UNREACHED

    # ---- setbacks ------------------------------------------------------------------------

    def expect_merge(self, coordinator: NodeNumber) -> None:
        """Stop counting the coordinator towards w until it has durably merged the record that a
        replica returned.

        Otherwise a crash could make the coordinator forget which versions this write replaces, and
        an older write could win while that replica is down.
        """
        self._merges += 1
        self._merging_at = coordinator

    def on_suspect(self, node: NodeNumber) -> None:
        """Record that a node is suspected. Its response still counts if it arrives."""
        self._suspects[node] = None

    def discard_ack(self, node: NodeNumber) -> bool:
        """Stop counting a node's acknowledgement, and return whether there was one."""
        self._suspects.pop(node, None)
        return self.acked.pop(node, None) is not None

    def on_reconnected(self, node: NodeNumber) -> bool:
        """Record that a node has reconnected, and return whether it must be sent the writes."""
        if is_awaited := self.awaits_links and node in self.holders and self._is_unreached(node):
            del self._failed[node]
        return self.discard_ack(node) or is_awaited

    def on_failure(self, node: NodeNumber, answer: str, now: Instant) -> bool:
        """Record that a node has refused or is unreachable. Return whether w is now impossible."""
        if not self.is_awaiting(node):
            return False
        self._failed[node] = ReplyReport(node, answer, now - self.started_us)
        open_slots = [
            slot
            for slot in self.holders
            if any(each not in self._failed for each in self._nodes_in(slot))
        ]
        return lacking(self.quorums, open_slots) > 0

    def uncertain(self, why: str, now: Instant, reason: Reason = Reason.OTHER) -> Failure:
        """Return the failure of a single write that has not met its quorum."""
        waited = now - self.started_us
        count = progress(self.quorums, {self.slot_of(node) for node in self.acked})
        text = f"write quorum not met: {count} required replicas acknowledged; {why}"
        replies = tuple(
            ReplyReport(node, ACKNOWLEDGED, self.acked[node])
            if node in self.acked
            else self._failed.get(node, ReplyReport(node, PENDING, waited))
            for node in (*self.holders, *self._slot_of)
        )
        return Failure(
            self.request.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, text, 0, replies, reason
        )
