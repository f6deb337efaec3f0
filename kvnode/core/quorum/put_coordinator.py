"""Writes at their coordinator: where each is applied first, who else holds it, who stands in.

A write is applied by an owner, so a node that owns none of the key sends it on to one that does
(once: a forwarded write is never forwarded again). Where no owner can be reached and the keyspace
is sloppy, a stand-in applies it. Each owner that is away or silent gets a stand-in: the next
healthy node on the ring, each for one slot. Owners are here all who hold the key: while its copies
move, those of both rows.

Laws: every write taken is answered exactly once; `not applied` is said only of a write that had no
effect anywhere; with `sloppy` off nobody stands in, and too few owners are a refusal at once.
Tests: tests/unit/core/quorum/test_coordinator.py, test_writing.py; as whole clusters: tests/sim/.
Source: Dynamo (SOSP 2007), sections 4.5 and 4.6; docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.handoff.fallback import Fallback
from kvnode.core.handoff.hints import HintsFull
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    ClientPut,
    ErrorCode,
    Failure,
    Instant,
    NodeNumber,
    PutResult,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.quorum.counters import Counters, Read
from kvnode.core.quorum.forwards import Forwards
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.put_op import PutOp, by_need, lacking
from kvnode.core.quorum.refusals import refused
from kvnode.core.replica.local_write import LocalWrite
from kvnode.core.replica.replica import RecordLimitExceeded, Replica, UnreadableRecord
from kvnode.core.settings import Limits
from kvnode.core.versions.context import sign_context
from kvnode.core.versions.counter_update import NeedsRemoteState, increment_result
from kvnode.core.versions.dvvset import EMPTY, Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, Encoded, decode
from kvnode.core.versions.types.counter import NotCountable

_NO_OWNER = (ErrorCode.UNAVAILABLE, "no replica of the key is reachable")
_NO_SPACE = (ErrorCode.STORAGE_FULL, "this node has no disk space left")
_UNREADABLE = (ErrorCode.CORRUPT_DATA, "the key's record on this node is damaged")
_ELSEWHERE = (ErrorCode.STALE_EPOCH, "the key belongs to other nodes, which are reachable")
_PASSING = (
    Status.ABSTAINED, Status.REFUSED_FULL, Status.REFUSED_LOAD, Status.REFUSED_EPOCH,
)  # fmt: skip
"""Refusals that concern the owner, not the write: another may keep it."""


class PutCoordinator:
    """The writes in progress at one node."""

    __slots__ = (
        "_cluster_key", "_limits", "_ops", "_replica", "_stand_in", "counters", "forwards",
    )  # fmt: skip

    def __init__(
        self,
        ops: Operations,
        replica: Replica,
        stand_in: Fallback,
        limits: Limits,
        *,
        cluster_key: bytes,
        read: Read,
    ) -> None:
        self._ops = ops
        self._replica = replica
        self._stand_in = stand_in
        self._limits = limits
        self._cluster_key = cluster_key
        self.forwards = Forwards(ops, begin=self.begin)
        self.counters = Counters(ops, self.forwards, replica, read=read)

    def begin(self, origin: int, request: ClientPut) -> None:
        """Begin a write: here, if this node owns the key and can; else at an owner."""
        request = self._ops.renewed(request)
        holders = self._ops.holders(request.key, request.keyspace.copies)
        if (request.is_increment or request.is_touch) and (why := self.counters.why_refused()):
            self._answer_not_applied(origin, request, (ErrorCode.UNAVAILABLE, why))
        elif self._replica.number not in holders:
            self._pass_on(origin, request, holders, _NO_OWNER)
        elif not self._replica.has_fetched(request.key):
            # It holds the key only since a topology of this very turn: the next one will see it.
            self.forwards.send_on(origin, request, self._replica.number)
        elif self._replica.refusal(is_delete=request.is_delete) is not None:
            self._pass_on(origin, request, holders, _NO_SPACE)
        else:
            self._coordinate(origin, request, holders)

    # ---- what is heard -------------------------------------------------------------------

    def on_reply(self, op: PutOp, node: NodeNumber, reply: ReplicaWriteReply) -> None:
        """A node took the write, or refused it."""
        ops = self._ops
        if node == self._replica.number and not op.is_awaiting(node):
            # Not the write's own acknowledgement, which came before: that of `_bring_back`.
            if reply.status is Status.DONE:
                self._settle(reply.id, op.on_merged())
            return
        if reply.status is Status.REFUSED_EPOCH and op.epoch < ops.epoch:
            # By then this node decides by the topology for which the question was too old.
            self.follow(reply.id, op)
            return
        state = self._bring_back(reply.id, op, reply.record) if reply.record else None
        if reply.status is Status.DONE:
            self._settle(reply.id, op.on_ack(node, state, ops.now))
        else:
            is_passing = reply.status in _PASSING
            answer = f"refused: {reply.status.name.lower()}"
            self._lose(reply.id, op, node, answer, may_replace=is_passing)

    def on_back(self, op: PutOp, node: NodeNumber) -> None:
        """The link to a node is open again."""
        if op.recall(node):
            self._send(op, node)

    def on_unreachable(self, op_id: int, op: PutOp, node: NodeNumber) -> None:
        """The link to a node is gone."""
        self._lose(op_id, op, node, "unreached")

    def on_silent(self, op_id: int, op: PutOp, node: NodeNumber) -> None:
        """A node has been silent for too long: another stands in for its slot, too."""
        op.on_silent(node)
        if not self._replace(op_id, op, op.slot_of(node)) and op.is_left_to_the_silent():
            self._ops.wait_for_late(op_id, op)

    def on_wake(self, op_id: int, op: PutOp) -> None:
        """An instant that was asked for has come."""
        now = self._ops.now
        if now >= op.request.deadline_us:
            self._settle(op_id, op.on_deadline(now))
        elif 0 < op.late_until_us <= now and op.is_left_to_the_silent():
            self._settle(op_id, op.on_late(now))
        else:
            self._ops.wake_at_deadline(op.request, op_id)

    def follow(self, op_id: int, op: PutOp) -> None:
        """Go on by the topology that is in force, under another number: whoever still answers to
        the old one may have given its copy up since."""
        ops = self._ops
        op.request = request = ops.renewed(op.request)
        holders = ops.holders(request.key, request.keyspace.copies)
        result = op.follow(holders, ops.rows(request), ops.lasting(op))
        del ops.table[op_id]
        op_id, op.epoch = ops.take_id(), ops.epoch
        op.message = op.message._replace(id=op_id)
        ops.table[op_id] = op
        ops.wake_at_deadline(request, op_id)
        for node in op.missing():
            self._ask(op_id, op, node)
        self._settle(op_id, result)

    # ---- here ----------------------------------------------------------------------------

    def _coordinate(self, origin: int, request: ClientPut, holders: Sequence[NodeNumber]) -> None:
        """Apply a write as one of those who hold its key."""
        number, ops = self._replica.number, self._ops
        near = [node for node in holders if node in ops.reachable or node == number]
        if not self._is_enough(origin, request, holders, near):
            return
        try:
            local = self._replica.coordinate(request, ops.now)
        except UnreadableRecord:
            if len(holders) == 1 and not request.is_explicit and self._give_up(request.key):
                self._coordinate(origin, request, holders)
            else:
                self._pass_on(origin, request, holders, _UNREADABLE)
        except NeedsRemoteState:
            self.counters.ask_first(origin, request)
        except (NotCountable, RecordLimitExceeded) as exc:
            self._refuse_for_good(origin, request, exc)
        else:
            durable = self._replica.is_dirty(request.key)
            self._send_out(origin, request, holders, local, slot=number, durable=durable)

    def _give_up(self, key: StorageKey) -> bool:
        """Drop a damaged record that nobody else has, so that its key can be written again. Returns
        whether it was one: what the disk does not read may yet be read."""
        if not self._replica.is_damaged(key):
            return False
        self._replica.replace_damaged(key, EMPTY)
        return True

    def _coordinate_for(
        self, origin: int, request: ClientPut, holders: Sequence[NodeNumber]
    ) -> bool:
        """Apply a write in the place of one who is away. Returns whether this node may."""
        ops = self._ops
        near = [node for node in holders if ops.is_healthy(node)]
        if len(near) == len(holders) or not request.keyspace.sloppy or request.is_touch:
            return False
        slot = next(node for node in by_need(ops.rows(request), holders) if node not in near)
        if not self._stand_in.can_coordinate(slot, request.key):
            return False
        if self._replica.refusal(is_delete=request.is_delete) is not None:
            self._answer_not_applied(origin, request, _NO_SPACE)
            return True
        if not self._is_enough(origin, request, holders, near):
            return True
        try:
            local = self._stand_in.coordinate(request, slot)
        except UnreadableRecord:
            self._answer_not_applied(origin, request, _UNREADABLE)
        except HintsFull:
            self._answer_not_applied(origin, request, _NO_SPACE)
        except (NotCountable, RecordLimitExceeded) as exc:
            self._refuse_for_good(origin, request, exc)
        else:
            self._send_out(origin, request, holders, local, slot=slot, durable=True)
        return True

    def _is_enough(
        self,
        origin: int,
        request: ClientPut,
        holders: Sequence[NodeNumber],
        near: list[NodeNumber],
    ) -> bool:
        """Say whether w slots of each row can be filled, given who is near; if not, the writer is
        told so."""
        rows = self._ops.rows(request)
        lacks = lacking(rows, near, request.w)
        if lacks and request.keyspace.sloppy:
            away = [node for node in by_need(rows, holders) if node not in near]
            spare = len(self._ops.stand_ins(request.key, holders))
            lacks = lacking(rows, near + away[:spare], request.w)
        if lacks:
            text = (
                f"write quorum not met: {max(0, request.w - lacks)} of {request.w} required "
                "replicas are reachable"
            )
            self._answer_not_applied(origin, request, (ErrorCode.UNAVAILABLE, text))
        return not lacks

    def _send_out(
        self,
        origin: int,
        request: ClientPut,
        holders: Sequence[NodeNumber],
        local: LocalWrite,
        *,
        slot: NodeNumber,
        durable: bool,
    ) -> None:
        """Have the others hold what was applied here for the slot of one owner."""
        ops, number = self._ops, self._replica.number
        op_id = ops.take_id()
        kind = WriteKind.REPAIR if local.is_replaced or request.is_touch else WriteKind.WRITE
        message = ReplicaWrite(
            op_id, request.key, local.encoded, request.deadline_us, kind, local.at
        )
        rows = ops.rows(request)
        op = PutOp(
            request,
            message,
            local.version,
            local.record,
            origin=origin,
            holders=holders,
            started_us=ops.now,
            epoch=self._replica.topology.epoch,
            rows=rows,
        )
        op.latest = local.latest
        ops.table[op_id] = op
        ops.wake_at_deadline(request, op_id)
        if slot != number:
            op.add_stand_in(slot, number)
        own = ReplicaWriteReply(op_id, Status.DONE, Encoded(b""))
        ops.out.send(number, own, durable=durable)
        for node in by_need(rows, holders) if rows else holders:
            if node in ops.reachable and node not in ops.suspects:
                ops.out.send(node, message)
            elif node != number:
                self._ask(op_id, op, node)

    def _ask(self, op_id: int, op: PutOp, node: NodeNumber) -> None:
        """Ask a node that may be away or silent to hold a write; then another, too."""
        if node not in self._ops.reachable and node != self._replica.number:
            self._lose(op_id, op, node, "unreached")
            return
        self._send(op, node)
        if node in self._ops.suspects:
            self.on_silent(op_id, op, node)

    def _send(self, op: PutOp, node: NodeNumber) -> None:
        slot = op.slot_of(node)
        self._ops.out.send(node, op.message._replace(stand_in_for=0 if slot == node else slot))

    # ---- elsewhere -----------------------------------------------------------------------

    def _pass_on(
        self,
        origin: int,
        request: ClientPut,
        holders: Sequence[NodeNumber],
        why: tuple[ErrorCode, str],
    ) -> None:
        """Send a write on to an owner that can be reached, unless it was sent on already; where
        none can, this node or the first stand-in applies it."""
        ops, number, send_on = self._ops, self._replica.number, self.forwards.send_on
        near = [node for node in ops.nearest_holders(request, holders) if node != number]
        is_owner_near = bool(near) and ops.is_healthy(near[0])
        if origin >= 0 and is_owner_near:
            send_on(origin, request, near[0])
            return
        if number not in holders:
            stand_ins = ops.stand_ins(request.key, holders)[: request.keyspace.copies]
            if origin >= 0 and stand_ins and number not in stand_ins and request.keyspace.sloppy:
                send_on(origin, request, stand_ins[0])
                return
            if self._coordinate_for(origin, request, holders):
                return
            why = _ELSEWHERE if is_owner_near else why
        if origin >= 0 and near:
            send_on(origin, request, near[0])
        else:
            self._answer_not_applied(origin, request, why)

    def _replace(self, op_id: int, op: PutOp, owner: NodeNumber) -> bool:
        """Find a stand-in for a slot that needs one; returns whether there is one."""
        ops = self._ops
        if not op.request.keyspace.sloppy or not op.wants_stand_in(owner):
            return False
        for node in ops.stand_ins(op.request.key, op.holders):
            if not op.takes_part(node) and node != self._replica.number:
                op.add_stand_in(owner, node)
                ops.out.send(node, op.message._replace(stand_in_for=owner))
                return True
        return False

    def _lose(
        self, op_id: int, op: PutOp, node: NodeNumber, answer: str, *, may_replace: bool = True
    ) -> None:
        """A node will not hold the write: find a stand-in, or the write may have failed."""
        failed = op.on_failure(node, answer, self._ops.now)
        if may_replace and self._replace(op_id, op, op.slot_of(node)):
            return
        self._settle(op_id, failed)
        if failed is None and op.is_left_to_the_silent():
            self._ops.wait_for_late(op_id, op)

    def _bring_back(self, op_id: int, op: PutOp, data: Encoded) -> Record | None:
        """Merge what another holds beyond what was sent; the next turn stores it here."""
        key, number = op.request.key, self._replica.number
        try:
            state = decode(key, data)
        except DamagedRecord:
            return None
        if not op.takes_part(number):
            return state  # it holds the key no more
        deadline = Instant(self._ops.now + 1_000 * self._limits.timeout_ms)
        slot = op.slot_of(number)
        write = ReplicaWrite(
            op_id, key, data, deadline, WriteKind.REPAIR, 0, 0 if slot == number else slot
        )
        self._ops.out.send(number, write)
        op.expect_merge(number)
        return state

    # ---- answers -------------------------------------------------------------------------

    def _settle(self, op_id: int, result: PutResult | Failure | None) -> None:
        if result is None:
            return
        op = self._ops.table.pop(op_id, None)
        if not isinstance(op, PutOp):
            return
        if isinstance(result, PutResult):
            context = sign_context(self._cluster_key, op.request.key, op.result_context())
            result = result._replace(context=context)
            if op.count is not None:
                said = increment_result(op.request, op.count, self._ops.wall_ms)
                result = result._replace(**said._asdict())
                self.counters.look(op)
            newer = Timestamp(result.newer)
            if newer and self._replica.clock.is_too_far(newer, self._ops.wall_ms):
                # Nobody may write above that. By now it is held here, too, and is taken for older.
                result = result._replace(newer=op.request.timestamp)
        self._ops.answer(op.origin, result)

    def _answer_not_applied(
        self, origin: int, request: ClientPut, why: tuple[ErrorCode, str]
    ) -> None:
        self._ops.answer(origin, refused(request, *why))

    def _refuse_for_good(
        self, origin: int, request: ClientPut, exc: NotCountable | RecordLimitExceeded
    ) -> None:
        text = str(exc)
        if isinstance(exc, RecordLimitExceeded):
            text = f"the write would give the key {exc}: read the key and merge its siblings first"
        self._answer_not_applied(origin, request, (ErrorCode.INVALID_REQUEST, text))
