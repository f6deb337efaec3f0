"""The write pipeline, from the moment a batch of writes has been applied on its coordinator.

This module sends the batch to the other replicas, passes their responses to the batch's state
machine (kvnode.core.requests.quorum.write_op), and answers the clients. With sloppy quorums, each
replica that is down or suspected gets a fallback node: the next healthy node on the ring that is
not yet part of the write, and is in that replica's region. A replica that counts in no quorum gets
none, because anti-entropy repairs it. An expelled replica gets one only if w cannot be met
otherwise.

`start` and its steps, `on_reply` and `on_wake` take whole batches. All other methods take a batch
of one.
"""

from __future__ import annotations

from operator import attrgetter

from kvnode.core.constants import WEAK_WAIT_US
from kvnode.core.messages.events import (
    ClientWrite,
    Instant,
    NodeNumber,
    PutResult,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.replica import AppliedWrite, Replica
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.quorums import are_met, by_need, is_counted
from kvnode.core.settings import Limits
from kvnode.core.versions.context import sign_context, sign_vector
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, Encoded, decode, vector_of
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.writer_context import writer_context
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import REFUSED, UNREACHED

_NODE_REFUSALS = (
    Status.ABSTAINED, Status.REFUSED_FULL, Status.REFUSED_LOAD, Status.REFUSED_EPOCH,
)  # fmt: skip
"""The refusals that are caused by a replica's own state and not by the write. A fallback node may
therefore accept the same write.
"""
_DONE = Status.DONE  # Looked up once, because access to enum members is slow.
_key_of = attrgetter("key")


class Replication:
    """Sends the writes that this node coordinates to their replicas, and answers the clients once
    the write quorum is met or has failed.
    """

    __slots__ = ("_cluster_key", "_limits", "_ops", "_replica", "_returning_until", "weak_writes")

    def __init__(
        self,
        ops: Operations,
        replica: Replica,
        limits: Limits,
        cluster_key: bytes,
    ) -> None:
        self._ops = ops
        self._replica = replica
        self._limits = limits
        self._cluster_key = cluster_key
        self._returning_until = 0
        self.weak_writes = 0
        """The number of writes whose quorum has needed a weak acknowledgement."""

    def start(self, op: WriteOp) -> None:
        """Send a batch of writes to the other replicas. This node's own acknowledgement counts once
        its local copy is durable.
        """
        writes = op.writes
        self.acknowledge(op, self.send(op), writes)

    def acknowledge(self, op: WriteOp, first: int, writes: list[ClientWrite]) -> None:
        """Acknowledge the writes of a batch that this node has stored, once they are durable.

        `first` is the id of the first one. The batch may have been split since it was sent.
        """
        replica = self._replica
        is_hint = replica.number not in op.holders
        is_dirty = is_hint or any(map(replica.is_dirty, map(_key_of, writes)))
        is_unproven = replica.proofs.is_missed and any(
            map(replica.may_lack_writes, map(_key_of, writes))
        )
        is_unproven |= replica.is_behind and not is_hint and _need_hinted_writes(writes)
        own = ReplicaWriteReply(first, _DONE, Encoded(b""), len(writes) - 1, is_unproven)
        self._ops.out.send(replica.number, own, durable=is_dirty)

    def abstain(self, first: int, writes: list[ClientWrite]) -> None:
        """Leave the quorums of a batch to the other nodes, because this one has not stored it."""
        for number in range(first, first + len(writes)):
            own = ReplicaWriteReply(number, Status.ABSTAINED, Encoded(b""))
            self._ops.out.send(self._replica.number, own)

    def send(self, op: WriteOp) -> int:
        """Send a batch to the other replicas, and return the id of its first write."""
        ops, replica = self._ops, self._replica
        ops.add_writes(op)
        first = op.id
        messages, unhealthy = op.messages(), []
        near, remote_messages = op.holders, messages
        if replica.topology.is_multi_region:
            near, remote_messages = ops.neighbors(replica.number, near), self._prolonged(messages)
        for node in op.holders:
            if node == replica.number:
                continue
            if (node not in ops.reachable or node in ops.suspects) and is_counted(
                op.acks.quorums, node
            ):
                unhealthy.append(node)
            elif node in ops.reachable:
                queue = ops.out.peers.setdefault(node, [])
                queue += messages if node in near else remote_messages
        if unhealthy:
            for single in ops.singles(op):
                if ops.now < self._returning_until:
                    # An increment's result needs a replica that has the writes this node missed.
                    single.awaits_links = type(single.request.operation) is Increment
                for node in by_need(op.acks.quorums, unhealthy):
                    self._request(single, node)
        return first

    # ---- events --------------------------------------------------------------------------

    def on_reply(self, op: WriteOp, node: NodeNumber, reply: ReplicaWriteReply) -> None:
        """Handle a node's reply to a batch of writes.

        A refusal, or a reply that returns a record, always concerns a batch of one.
        """
        ops = self._ops
        if node == self._replica.number and not op.is_awaiting(node):
            # This node has already acknowledged the write itself, so this reply concerns the merge
            # that `_merge_returned` requested. After a refusal, only the other nodes can meet w.
            if reply.status is _DONE:
                if op.on_merged():
                    self._succeed(op)
            elif op.discard_ack(node):
                self.on_reply(op, node, reply)
        elif reply.status is _DONE:
            state = self._merge_returned(op, reply.record) if reply.record else None
            if op.on_ack(node, state, ops.now, is_unproven=reply.is_unproven):
                self._succeed(op)
            elif op.acks.weak:
                ops.wake_by(op.counts_weak_at, op.id + len(op.writes) - 1)
        elif reply.status is Status.REFUSED_EPOCH and op.epoch < ops.epoch:
            # This node has since received the newer topology that the replica required.
            self.follow(op)
        else:
            answer = f"{REFUSED}: {reply.status.name.lower()}"
            self.on_node_failed(op, node, answer, may_replace=reply.status in _NODE_REFUSALS)

    def on_wake(self, op: WriteOp) -> None:
        """Handle a timer of a batch. Fail the writes whose deadline has passed, or whose wait for
        suspected nodes is over.
        """
        ops = self._ops
        op.counts_weak = ops.now >= op.counts_weak_at
        if op.acks.weak and op.is_met():
            self._succeed(op)
        elif len(op.writes) > 1 and ops.now >= op.deadline_us:
            for single in ops.singles(op):
                self.on_wake(single)
        elif ops.now >= op.deadline_us:
            self._fail(op, "the deadline passed")
        elif 0 < op.late_until_us <= ops.now and op.depends_on_suspects():
            self._fail(op, "the others are not responding", Reason.NOT_RESPONDING)
        else:
            ops.wake_by(op.deadline_us, op.id + len(op.writes) - 1)

    def before_peer_returns(self) -> None:
        """Expect the other peers to return soon too, if none of them is healthy at the moment."""
        if self._ops.reachable <= self._ops.suspects:
            self._returning_until = self._ops.now + WEAK_WAIT_US

    def on_reconnected(self, op: WriteOp, node: NodeNumber) -> None:
        """Resend a write to a node that acknowledged it and has since reconnected, because the node
        may have come back with another disk. Also send it to a replica whose link it awaits.
        """
        if op.on_reconnected(node):
            self._send(op, node)

    def on_suspect(self, op: WriteOp, node: NodeNumber) -> None:
        """Send the write to a fallback node too, in place of a node that is now suspected."""
        op.on_suspect(node)
        has_fallback = self._add_fallback(op, op.acks.slot_of(node))
        if op.acks.weak and op.is_met():
            self._succeed(op)
        elif not has_fallback and op.depends_on_suspects():
            self._ops.wait_for_suspects(op.id, op)

    def on_node_failed(
        self, op: WriteOp, node: NodeNumber, answer: str = UNREACHED, *, may_replace: bool = True
    ) -> None:
        """Use a fallback node in place of a node that will not store the write, or fail the write
        if w acknowledgements are now impossible.
        """
        is_impossible = op.on_failure(node, answer, self._ops.now)
        has_fallback = may_replace and self._add_fallback(op, op.acks.slot_of(node))
        if op.acks.weak and op.is_met():
            self._succeed(op)
        elif has_fallback:
            return
        elif is_impossible:
            self._fail(op, "too few replicas can still acknowledge")
        elif op.depends_on_suspects():
            self._ops.wait_for_suspects(op.id, op)

    def follow(self, op: WriteOp) -> None:
        """Continue a write with the replicas of the current topology.

        The write gets a new id, so that late acknowledgements of the old id are ignored. Their
        senders may have dropped their copy of the partition since.
        """
        ops = self._ops
        op.writes = [ops.with_current_keyspace(op.request)]
        route = ops.routes.of_write(op.request)
        is_met = op.follow(route.holders, route.quorums, ops.lasting_holders(op))
        del ops.table[op.id]
        op.epoch = ops.epoch
        ops.add_writes(op)
        for node in op.acks.missing():
            self._request(op, node)
        if is_met:
            self._succeed(op)

    # ---- requests ------------------------------------------------------------------------

    def _request(self, op: WriteOp, node: NodeNumber) -> None:
        """Send the write to `node`, and use a fallback node if `node` is down or suspected."""
        if node not in self._ops.reachable and node != self._replica.number:
            self.on_node_failed(op, node)
            return
        self._send(op, node)
        if node in self._ops.suspects:
            self.on_suspect(op, node)

    def _send(self, op: WriteOp, node: NodeNumber) -> None:
        messages = op.messages(node)
        if self._replica.topology.is_remote(self._replica.number, node):
            messages = self._prolonged(messages)
        self._ops.out.peers.setdefault(node, []).extend(messages)

    def _prolonged(self, messages: list[ReplicaWrite]) -> list[ReplicaWrite]:
        """Return the copies for another region, which a client's short timeout must not expire."""
        least = Instant(self._ops.now + 1_000 * self._limits.timeout_ms)
        return [
            each if each.deadline_us >= least else each._replace(deadline_us=least)
            for each in messages
        ]

    def _add_fallback(self, op: WriteOp, slot: NodeNumber) -> bool:
        """Send the write to a fallback node for the replica `slot`, unless that replica or an
        earlier fallback node is likely to store it. Return whether the write was sent.
        """
        if not (
            op.request.keyspace.sloppy
            and is_counted(op.acks.quorums, slot)
            and op.needs_fallback(slot)
        ):
            return False
        topology = self._replica.topology
        if slot in topology.expelled and are_met(op.acks.quorums, topology.active(op.holders)):
            return False
        key = op.ring_key or op.request.key
        for node in self._ops.fallbacks(key, self._ops.neighbors(slot, op.holders)):
            if not op.acks.takes_part(node) and node != self._replica.number:
                op.acks.add_fallback(slot, node)
                self._send(op, node)
                return True
        return False

    def _merge_returned(self, op: WriteOp, data: Encoded) -> Record | None:
        """Decode the record that a replica returned with its acknowledgement, and queue a repair
        that merges the record into this node's copy. Return None if the record is damaged.
        """
        key, number = op.request.key, self._replica.number
        try:
            state = decode(key, data)
        except DamagedRecord:
            return None
        if op.acks.takes_part(number):  # Otherwise this node no longer replicates the key.
            deadline = Instant(self._ops.now + 1_000 * self._limits.timeout_ms)
            slot = op.acks.slot_of(number)
            hint_for = 0 if slot == number else slot
            repair = ReplicaWrite(
                op.id,
                key,
                data,
                deadline,
                WriteKind.REPAIR,
                0,
                hint_for,
                op.request.moment.is_admitted,
            )
            self._ops.out.send(number, repair)
            op.acks.expect_merge(number)
        return state

    # ---- results -------------------------------------------------------------------------

    def _succeed(self, op: WriteOp) -> None:
        if not self._ops.remove_writes(op):
            return
        acked, results = tuple(op.acks.acked), []
        if is_weak := bool(op.acks.weak and op.acks.weak_quorums()):
            self.weak_writes += len(op.writes)
        for write, applied in zip(op.writes, op.applied, strict=True):
            if applied.change is None and not op.returned:
                # The record has only this write's version, so the record's causal context is the
                # one to return to the client.
                context = sign_vector(self._cluster_key, write.key, vector_of(applied.encoded))
                results.append(PutResult(write.id, context, acked, 0, 0, applied.number, is_weak))
            else:
                results.append(self._result(op, write, applied, is_weak=is_weak))
        self._ops.answer_writes(op.origin, results)

    def _result(
        self, op: WriteOp, write: ClientWrite, applied: AppliedWrite, *, is_weak: bool
    ) -> PutResult:
        change, wall_ms = applied.decoded(write.key), self._ops.wall_ms
        states = (change.record, *op.returned)
        newer, latest, number = write.operation.outcome(write, change, states, wall_ms)
        if newer and self._replica.clock.is_too_far(Timestamp(newer), wall_ms):
            # The newer version's timestamp is so far in the future that no write may exceed it, so
            # do not report it to the client. The coordinator has merged that version by now, and
            # will replace it on a retry because its timestamp is in the future.
            newer = write.timestamp
        seen = writer_context(write.seen, change, states)
        context = sign_context(self._cluster_key, write.key, seen)
        return PutResult(write.id, context, tuple(op.acks.acked), newer, latest, number, is_weak)

    def _fail(self, op: WriteOp, why: str, reason: Reason = Reason.OTHER) -> None:
        if self._ops.remove_writes(op):
            self._ops.answer(op.origin, op.uncertain(why, self._ops.now, reason))


def _need_hinted_writes(writes: list[ClientWrite]) -> bool:
    """Return whether a result must include writes that may so far be only hints."""
    return any(type(x.operation) is Increment and x.keyspace.sloppy for x in writes)
