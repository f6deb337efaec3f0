"""Writes that another node coordinates for this one's clients: an owner of the key, or where none
can be reached a stand-in.

Laws: a write is sent on once, to a second node only where the first is silent, or finds fault with
what was right here, and is of an older version; who answers that it goes by another topology has
not applied it, and by then this node follows that one: the write is begun anew, and its client
hears nothing of it.
Tests: tests/unit/core/quorum/test_forwards.py; as whole clusters: tests/sim/.
Source: docs/internals/write-path.md. Left out: how one such write ends (kvnode.core.quorum.put_op),
to whom it is sent (kvnode.core.quorum.put_coordinator).
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.core.messages import (
    ClientPut,
    ErrorCode,
    Failure,
    NodeNumber,
    Outcome,
    PutResult,
)
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.put_op import ForwardOp

_OLDER = "no reachable replica of the key supports this kind of write: "


class Forwards:
    """The writes of one node that others coordinate."""

    __slots__ = ("_begin", "_ops")

    def __init__(self, ops: Operations, *, begin: Callable[[int, ClientPut], None]) -> None:
        """`begin` a write anew, whoever may coordinate it now."""
        self._ops = ops
        self._begin = begin

    def send_on(self, origin: int, request: ClientPut, node: NodeNumber) -> None:
        """Have a node coordinate a write; it may be this one, in its next turn."""
        ops = self._ops
        op_id = ops.take_id()
        ops.table[op_id] = op = ForwardOp(request, origin, [node], ops.epoch)
        ops.wake_at_deadline(request, op_id)
        if not ops.is_healthy(node):
            ops.wait_for_late(op_id, op)
        ops.out.send(node, request._replace(id=op_id))

    def on_reply(
        self, op_id: int, op: ForwardOp, node: NodeNumber, reply: PutResult | Failure
    ) -> None:
        """The node that coordinated a write for us has its outcome."""
        if isinstance(reply, Failure) and reply.code is ErrorCode.STALE_EPOCH:
            if op.epoch < self._ops.epoch and reply.outcome is Outcome.NOT_APPLIED:
                self._send_anew(op_id, op, node)
                return
            reply = reply._replace(code=ErrorCode.UNAVAILABLE)
        elif isinstance(reply, Failure) and reply.code is ErrorCode.INVALID_REQUEST:
            if fresh := self._fresh(op):
                op.over[node] = reply.outcome
                self._send_too(op_id, op, fresh[0])
                return
            reply = reply._replace(code=ErrorCode.UNAVAILABLE, message=f"{_OLDER}{reply.message}")
        self._end(op_id, op, op.on_answer(node, reply))

    def on_unreachable(self, op_id: int, op: ForwardOp, node: NodeNumber) -> None:
        """The link to the node that coordinates for us is gone."""
        self._end(op_id, op, op.on_unreachable(node, "the connection to it was lost"))

    def on_silent(self, op_id: int, op: ForwardOp) -> None:
        """The node that coordinates for us has been silent for too long: ask another, too."""
        if fresh := self._fresh(op):
            self._send_too(op_id, op, fresh[0])
        elif not self._may_be_answered(op):
            self._ops.wait_for_late(op_id, op)

    def on_wake(self, op_id: int, op: ForwardOp) -> None:
        """An instant that was asked for has come."""
        now = self._ops.now
        if now >= op.request.deadline_us:
            self._end(op_id, op, op.on_lost("the deadline passed"))
        elif 0 < op.late_until_us <= now and not self._may_be_answered(op):
            self._end(op_id, op, op.on_lost("it is not responding"))
        else:
            self._ops.wake_at_deadline(op.request, op_id)

    def _fresh(self, op: ForwardOp) -> list[NodeNumber]:
        """Return who may coordinate a write and was not asked for it, the nearest first."""
        request, ops = op.request, self._ops
        holders = ops.holders(request.key, request.keyspace.copies)
        near = ops.nearest_holders(request, holders)
        if request.keyspace.sloppy:
            near += ops.stand_ins(request.key, holders)
        # Not this node (`reachable` has it never): had it been able to, it would not have asked.
        return [n for n in near if n in ops.reachable - ops.suspects and n not in op.sent_to]

    def _send_too(self, op_id: int, op: ForwardOp, node: NodeNumber) -> None:
        op.sent_to.append(node)
        self._ops.out.send(node, op.request._replace(id=op_id))

    def _send_anew(self, op_id: int, op: ForwardOp, node: NodeNumber) -> None:
        """A node would not take a write that was sent on by an older topology than its own."""
        op.sent_to.remove(node)
        op.epoch = self._ops.epoch
        if op.sent_to:
            self.on_silent(op_id, op)  # another has it, and is silent
        else:
            del self._ops.table[op_id]
            self._begin(op.origin, op.request)

    def _may_be_answered(self, op: ForwardOp) -> bool:
        """Say whether anybody to whom a write was sent on is likely to answer."""
        return any(op.is_awaiting(node) and self._ops.is_healthy(node) for node in op.sent_to)

    def _end(self, op_id: int, op: ForwardOp, result: PutResult | Failure | None) -> None:
        if result is not None and self._ops.table.pop(op_id, None) is not None:
            self._ops.answer(op.origin, result)
