"""Forwards writes to a node that can coordinate them: a replica of the key, or a fallback node.

A write goes to a second node only if the first is suspected, disconnects, cannot reach a quorum,
or has a wrong clock or a full disk. A node that replies that the topology has changed has not
applied the write. The forwarding node has the new topology by then, and starts the write again
without involving the client. It does the same if a node that was merely preferred refuses.

A conditional operation is never outstanding at two nodes, because one could report a failed
condition while the other still succeeds. It goes to the next replica only after a refusal that had
no effect. In all other cases the client must retry.

The writes of a commit go to each node together. Their results can arrive in several frames, so they
are handled only when a node has sent them all.

kvnode.core.requests.quorum.write_coordinator chooses the first node. See
docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    NodeNumber,
    Outcome,
    PutResult,
)
from kvnode.core.requests.quorum.forward_op import ForwardedCommit, ForwardOp
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.writes.conditional import Conditional, Declined
from kvnode.core.writes.increment import Increment
from kvproto.formats.reasons import Reason

_CANNOT_PROPOSE = (
    ErrorCode.UNAVAILABLE,
    ErrorCode.STORAGE_FULL,
    ErrorCode.CORRUPT_DATA,
    ErrorCode.STALE_EPOCH,
)


class Forwards:
    """Forwards writes to other coordinators, and relays the results to this node's clients."""

    __slots__ = ("_has_space", "_ops", "_start")

    def __init__(
        self,
        ops: Operations,
        *,
        start: Callable[[int, Sequence[ClientWrite]], None],
        has_space: Callable[[ClientWrite], bool],
    ) -> None:
        """Create the forwarder. It calls `start` to restart a write, which chooses a new
        coordinator, and `has_space` to learn whether enough replicas have space for a write.
        """
        self._has_space = has_space
        self._ops = ops
        self._start = start

    def forward(
        self,
        origin: int,
        request: ClientWrite,
        node: NodeNumber,
        *,
        is_optional: bool = False,
        commit: ForwardedCommit | None = None,
    ) -> None:
        """Send a write to the node that will coordinate it.

        If `node` is this node, the write is retried in the next iteration of the node's loop.
        `is_optional` means that the write starts again here if `node` refuses it.
        """
        ops = self._ops
        op_id = ops.take_id()
        ops.table[op_id] = op = ForwardOp(request, origin, [node], ops.epoch, is_optional)
        if commit is not None:
            op.commit = commit
            commit.ids.append(op_id)
        ops.wake_by(request.deadline_us, op_id)
        if not ops.is_healthy(node):
            ops.wait_for_suspects(op_id, op)
        ops.out.send(node, ClientWrite(op_id, *request[1:]))

    def forward_all(self, origin: int, writes: Sequence[ClientWrite], node: NodeNumber) -> None:
        """Send a single write, or writes of one commit, to the node that will coordinate them."""
        commit = ForwardedCommit(writes[0]) if writes[0].commit else None
        for write in writes:
            self.forward(origin, write, node, commit=commit)

    def on_reply(
        self, op_id: int, op: ForwardOp, node: NodeNumber, reply: PutResult | Failure
    ) -> None:
        """Handle the result of a forwarded write: relay it to the client, or retry the write."""
        if (commit := op.commit) is None:
            self._on_result(op_id, op, node, reply)
            return
        table, replies = self._ops.table, commit.replies.setdefault(node, {})
        replies[op_id] = reply
        if any(each in table and each not in replies for each in reversed(commit.ids)):
            return
        for number, result in commit.replies.pop(node).items():
            if isinstance(each := table.get(number), ForwardOp):
                self._on_result(number, each, node, result)
        restarts, commit.restarts = commit.restarts, []
        if restarts:
            self._start(op.origin, restarts)

    def _on_result(
        self, op_id: int, op: ForwardOp, node: NodeNumber, reply: PutResult | Failure
    ) -> None:
        if isinstance(reply, PutResult):
            self._complete(op_id, op, op.on_answer(node, reply))
            return
        if self._try_next_proposer(op_id, op, node, reply):
            return
        is_refusal = reply.outcome is Outcome.NOT_APPLIED
        if is_refusal and op.is_optional and op.sent_to == [node]:
            del self._ops.table[op_id]
            if type(increment := op.request.operation) is Increment:
                # A node whose own topology was out of date must not take over the numbering.
                increment.prefers_first_replica = (
                    reply.code is ErrorCode.STALE_EPOCH and op.epoch < self._ops.epoch
                )
            self._start(op.origin, (op.request,))
            return
        if reply.reason is Reason.WRONG_CLOCK and self._try_another(op_id, op):
            op.failed[node] = reply.outcome  # The node has noticed its wrong clock before this one.
            return
        if reply.code is ErrorCode.STALE_EPOCH:
            if op.epoch < self._ops.epoch and reply.outcome is Outcome.NOT_APPLIED:
                self._on_stale_epoch(op_id, op, node)
                return
            reply = reply._replace(code=ErrorCode.UNAVAILABLE)
        if self._may_pass_elsewhere(op, reply) and self._try_another(op_id, op, only_replicas=True):
            op.failed[node] = reply.outcome
        else:
            self._complete(op_id, op, op.on_answer(node, reply))

    def _may_pass_elsewhere(self, op: ForwardOp, reply: Failure) -> bool:
        """Return whether a write was refused for a reason that another replica may not have.

        For example, a node that has just started can be reachable before it reaches its peers.
        """
        first = op.commit.first if op.commit else op.request
        if 0 < first.starts_by_us <= self._ops.now:
            return False  # Another node would not know that the commit is too late.
        return reply.outcome is Outcome.NOT_APPLIED and (
            reply.code is ErrorCode.UNAVAILABLE
            or (reply.code is ErrorCode.STORAGE_FULL and self._has_space(first))
        )

    def on_unreachable(self, op_id: int, op: ForwardOp, node: NodeNumber) -> None:
        """Send a forwarded write to another node, because the link to its coordinator is lost."""
        if not any(op.is_awaiting(other) for other in op.sent_to if other != node):
            self._try_another(op_id, op)
        self._complete(op_id, op, op.on_unreachable(node, "the connection to it was lost"))

    def on_suspect(self, op_id: int, op: ForwardOp) -> None:
        """Send a forwarded write to another node too, because the node that has it is suspected."""
        if not op.request.operation.may_forward_twice:
            self._complete(op_id, op, op.uncertain("it is not responding", Reason.NOT_RESPONDING))
        elif not self._try_another(op_id, op) and not self._expects_response(op):
            self._ops.wait_for_suspects(op_id, op)

    def on_wake(self, op_id: int, op: ForwardOp) -> None:
        """Handle a timer of a forwarded write. Fail the write as uncertain if its deadline has
        passed or the wait for suspected nodes is over.
        """
        now = self._ops.now
        if now >= op.request.deadline_us:
            self._complete(op_id, op, op.uncertain("the deadline passed"))
        elif 0 < op.late_until_us <= now and not self._expects_response(op):
            self._complete(op_id, op, op.uncertain("it is not responding", Reason.NOT_RESPONDING))
        else:
            self._ops.wake_by(op.request.deadline_us, op_id)

    def _try_next_proposer(
        self, op_id: int, op: ForwardOp, node: NodeNumber, reply: Failure
    ) -> bool:
        """Start a conditional operation again if `node` could not propose it, but another replica
        may. Return whether it was started.
        """
        operation = op.request.operation
        if type(operation) is not Conditional or reply.outcome is not Outcome.NOT_APPLIED:
            return False
        if reply.code not in _CANNOT_PROPOSE or self._ops.now >= op.request.deadline_us:
            return False
        code = ErrorCode.UNAVAILABLE if reply.code is ErrorCode.STALE_EPOCH else reply.code
        declined = (*operation.declined, Declined(node, code, reply.message, reply.reason))
        del self._ops.table[op_id]
        request = op.request._replace(operation=replace(operation, declined=declined))
        self._start(op.origin, (request,))
        return True

    def _try_another(self, op_id: int, op: ForwardOp, *, only_replicas: bool = False) -> bool:
        """Send the write to one more healthy peer. Return False if none is left."""
        request, ops = op.request, self._ops
        if not request.operation.may_forward_twice:
            return False
        # The writes of a commit come here one after another, and the outbox then favors the node
        # that the first of them has chosen.
        first = op.commit.first if op.commit else request
        holders = ops.routes.of_write(first).counted
        candidates = ops.nearest_holders(first, holders)
        if first.keyspace.sloppy and not only_replicas:
            candidates += ops.fallbacks(first.key, holders)
        for node in candidates:
            if node in ops.reachable and ops.can_coordinate(node) and node not in op.sent_to:
                op.sent_to.append(node)
                ops.out.send(node, request._replace(id=op_id))
                return True
        return False

    def _on_stale_epoch(self, op_id: int, op: ForwardOp, node: NodeNumber) -> None:
        op.sent_to.remove(node)
        op.epoch = self._ops.epoch
        if op.sent_to:
            self.on_suspect(op_id, op)  # The write is still outstanding at a suspected node.
            return
        del self._ops.table[op_id]
        if op.commit is None:
            self._start(op.origin, (op.request,))
        else:
            op.commit.restarts.append(op.request)

    def _expects_response(self, op: ForwardOp) -> bool:
        return any(op.is_awaiting(node) and self._ops.is_healthy(node) for node in op.sent_to)

    def _complete(self, op_id: int, op: ForwardOp, result: PutResult | Failure | None) -> None:
        if result is not None and self._ops.table.pop(op_id, None) is not None:
            self._ops.answer(op.origin, result)
