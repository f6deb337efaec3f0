"""The state machine that replicates a batch of writes, and decides how long to wait for it.

A batch holds writes that arrived together, were applied on this node, and need the same quorum of
the same replicas. They have consecutive ids and share one state. A single write is a batch of one.
An event that concerns only some of the writes first splits the batch. So does an event whose
handling depends on the key, such as choosing a fallback node.

A batch succeeds when w slots hold it durably, which `write_acks` counts. The outcome is `uncertain`
if the deadline passes, if w can no longer be met, or if only suspected nodes could meet it and they
do not respond within a moment.

The acknowledgement of a fallback node or an unproven replica is *weak*, and counts last: only once
no healthy replica is left to wait for, or after `WEAK_WAIT_US`. A write is therefore on a strict
quorum whenever one is possible. A weak quorum also waits for the other fallback nodes, because one
of them may reach a replica that the coordinator does not (kvnode.core.requests.hint_relay).
An increment also waits for unreachable replicas if its coordinator has just been cut off.

Invariant: a write in a batch is never reported as `not applied`.

See Dynamo (SOSP 2007), section 4.5, and docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from operator import attrgetter

from kvnode.core.constants import WEAK_WAIT_US
from kvnode.core.keys import StorageKey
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
from kvnode.core.requests.quorum.write_acks import WriteAcks
from kvnode.core.ring.quorums import Quorums, lacking
from kvnode.core.versions.dvvset import Record
from kvproto.formats.reasons import Reason

_deadline_of = attrgetter("deadline_us")


class WriteOp:
    """A batch of writes that their coordinator has applied and is replicating."""

    __slots__ = (
        "_suspects", "acks", "applied", "awaits_links", "counts_weak", "epoch", "id",
        "late_until_us", "origin", "returned", "ring_key", "started_us", "writes",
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
        self.acks = WriteAcks(holders, quorums)
        self.ring_key: StorageKey | None = None
        """For a commit, the key whose position on the ring decides the fallback nodes."""
        self.started_us = started_us
        self.epoch = epoch
        """The epoch of the topology that determined the replicas."""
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
        self._suspects: dict[NodeNumber, None] = {}

    @property
    def holders(self) -> Sequence[NodeNumber]:
        """The replicas of the batch's keys."""
        return self.acks.holders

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
        assert not self._suspects  # Suspicions are tracked only for batches of one.
        head = WriteOp(self.origin, (), (), started_us=self.started_us, epoch=self.epoch)
        head.id, head.acks, head.counts_weak = self.id, self.acks.copy(), self.counts_weak
        head.ring_key = self.ring_key
        head.writes, self.writes = self.writes[:count], self.writes[count:]
        head.applied, self.applied = self.applied[:count], self.applied[count:]
        self.id += count
        return head

    def messages(self, node: NodeNumber = 0) -> list[ReplicaWrite]:
        """Return the requests to send to a node. They are the same for all replicas."""
        slot = self.acks.fallbacks.get(node, 0)
        return [
            tuple.__new__(ReplicaWrite, (  # The constructor takes twice as long.
                number, write.key, record, write.deadline_us, kind, index, slot,
                write.moment.is_admitted, write.commit,
            ))
            for number, (write, (record, kind, index, _, _)) in enumerate(
                zip(self.writes, self.applied, strict=True), self.id
            )
        ]  # fmt: skip

    # ---- whom to wait for ----

    def is_awaiting(self, node: NodeNumber) -> bool:
        """Return whether a node's response is outstanding."""
        return self.acks.is_outstanding(node)

    def needs_fallback(self, slot: NodeNumber) -> bool:
        """Return whether the replica `slot` needs a (further) fallback node.

        It does unless the replica or one of its fallback nodes has acknowledged the write, or is
        unsuspected and may still do so.
        """
        nodes = self.acks.nodes_in(slot)
        return not any(node in self.acks.acked or self._is_likely(node) for node in nodes)

    def depends_on_suspects(self) -> bool:
        """Return whether w can be met only with the help of suspected nodes."""
        likely = [slot for slot in self.holders if not self.needs_fallback(slot)]
        return lacking(self.acks.quorums, likely) > 0

    def is_met(self) -> bool:
        """Return whether every quorum is met, and no better acknowledgement is worth a wait."""
        acks = self.acks
        if not acks.has_quorums():
            return False
        if not acks.weak or self.counts_weak:
            return True
        slots = [slot for quorum in acks.weak_quorums() for slot in quorum.nodes]
        return not any(self._is_expected(node) for slot in slots for node in acks.nodes_in(slot))

    def _is_likely(self, node: NodeNumber) -> bool:
        return self.is_awaiting(node) and node not in self._suspects

    def _is_expected(self, node: NodeNumber) -> bool:
        if node == self.acks.merging:
            return not self.acks.has_failed(node)
        if self.awaits_links and node in self.holders:
            return self.is_awaiting(node) or self.acks.is_unreached(node)
        return self._is_likely(node)

    # ---- events after which the quorum may be met, which they return ----

    def on_ack(
        self, node: NodeNumber, state: Record | None, now: Instant, *, is_unproven: bool = False
    ) -> bool:
        """Handle an acknowledgement. `state` is the node's record, if its merge has changed it."""
        if not self.acks.add_ack(node, now - self.started_us, is_unproven=is_unproven):
            return False
        if state is not None:
            self.returned += (state,)
        return self.is_met()

    def on_merged(self) -> bool:
        """Record that the coordinator has durably merged a record that a replica returned."""
        self.acks.end_merge()
        return self.is_met()

    def follow(
        self, holders: Sequence[NodeNumber], quorums: Quorums, lasting: Collection[NodeNumber]
    ) -> bool:
        """Switch to the key's new replicas, as `WriteAcks.follow` does, and begin to wait again."""
        self.acks.follow(holders, quorums, lasting)
        self.late_until_us, self._suspects = 0, {}
        return self.is_met()

    # ---- setbacks ----

    def on_suspect(self, node: NodeNumber) -> None:
        """Record that a node is suspected. Its response still counts if it arrives."""
        self._suspects[node] = None

    def discard_ack(self, node: NodeNumber) -> bool:
        """Stop counting a node's acknowledgement, and return whether there was one."""
        self._suspects.pop(node, None)
        return self.acks.acked.pop(node, None) is not None

    def on_reconnected(self, node: NodeNumber) -> bool:
        """Record that a node has reconnected, and return whether it must be sent the writes."""
        is_awaited = self.awaits_links and node in self.holders and self.acks.is_unreached(node)
        if is_awaited:
            self.acks.forget_failure(node)
        return self.discard_ack(node) or is_awaited

    def on_failure(self, node: NodeNumber, answer: str, now: Instant) -> bool:
        """Record that a node has refused or is unreachable. Return whether w is now impossible."""
        if not self.is_awaiting(node):
            return False
        self.acks.add_failure(ReplyReport(node, answer, now - self.started_us))
        return self.acks.is_impossible()

    def uncertain(self, why: str, now: Instant, reason: Reason = Reason.OTHER) -> Failure:
        """Return the failure of a single write that has not met its quorum."""
        text = f"write quorum not met: {self.acks.progress()} required replicas acknowledged; {why}"
        replies = self.acks.reports(now - self.started_us)
        return Failure(
            self.request.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, text, 0, replies, reason
        )
