"""The coordinator's part: clients' operations in progress at this node.

Any node takes any request. A read asks r owners, and stand-ins where owners are away; what becomes
of a write is decided in kvnode.core.quorum.put_coordinator.

Laws: every operation taken is answered exactly once; the table is bounded, and what does not fit
is refused at once and typed.
Tests: tests/unit/core/quorum/test_coordinator.py; as whole clusters: tests/sim/.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import assert_never

from kvnode.core.constants import CORE_WILL_DO_BYTES
from kvnode.core.handoff.fallback import Fallback
from kvnode.core.keys import StorageKey
from kvnode.core.messages import (
    ClientGet,
    ClientPut,
    Failure,
    Instant,
    NodeNumber,
    Outbox,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    SessionId,
    Status,
    WriteKind,
)
from kvnode.core.quorum.direct import DirectReader
from kvnode.core.quorum.explain import answer
from kvnode.core.quorum.hedging import Hedging
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.put_coordinator import PutCoordinator
from kvnode.core.quorum.put_op import ForwardOp, PutOp
from kvnode.core.quorum.read import ReadOp, Then
from kvnode.core.quorum.refusals import refuse, refuse_skew
from kvnode.core.replica.replica import Replica
from kvnode.core.settings import Limits
from kvnode.core.timer_wheel import at_common_instant
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded
from kvnode.core.versions.resolve import Decision


class Coordinator:
    """Operations in progress. Also carries out what reads ask for (`ReadEffects`)."""

    __slots__ = (
        "_cluster_key", "_hedging", "_limits", "_ops", "_own_reads", "_replica", "_writes",
        "clock_is_off", "direct",
    )  # fmt: skip

    def __init__(
        self,
        replica: Replica,
        stand_in: Fallback,
        limits: Limits,
        *,
        cluster_key: bytes,
        first_id: int,
    ) -> None:
        self._replica = replica
        self._limits = limits
        self._cluster_key = cluster_key
        self._ops = Operations(replica, first_id=first_id)
        read = partial(self._begin_read, 0)
        self._writes = PutCoordinator(
            self._ops, replica, stand_in, limits, cluster_key=cluster_key, read=read
        )
        self._hedging = Hedging(limits)
        self._own_reads: list[ReplicaRead] = []
        self.direct = DirectReader(self._ops, replica, cluster_key)
        self.clock_is_off = False
        """This node's clock differs too far from most of its peers': it coordinates nothing."""

    @property
    def has_met(self) -> bool:
        """Whether this life has met another node: one would know of a later or a lost life."""
        return self.direct.has_met

    @property
    def in_flight(self) -> int:
        """How many operations are in progress."""
        return len(self._ops.table)

    @property
    def reachable(self) -> set[NodeNumber]:
        """The nodes with an open link."""
        return self._ops.reachable

    @property
    def suspects(self) -> set[NodeNumber]:
        """Those of the reachable that have been silent for too long."""
        return self._ops.suspects

    @property
    def hedges(self) -> int:
        """Extra requests that reads have sent because owners were later than usual."""
        return self._hedging.spent

    def begin(self, out: Outbox, now: Instant, wall_ms: int) -> None:
        """Start a turn."""
        self._ops.begin(out, now, wall_ms)

    def next_wake(self) -> Instant | None:
        """Return the earliest instant at which `on_time` has something to do."""
        return self._ops.wheel.next_due(self._ops.table)

    def end(self) -> None:
        """End the turn: wake what is due, and answer this node's reads of its own records."""
        self.on_time()
        while self._own_reads:
            asks, self._own_reads = self._own_reads, []
            for ask in asks:
                self._answer_own(ask)

    def owns(self, key: StorageKey, n: int) -> bool:
        """Say whether this node is one of those who hold a key with n owners."""
        return self._replica.number in self._ops.holders(key, n)

    def is_healthy(self, node: NodeNumber) -> bool:
        """Say whether a node, or this one, is likely to answer."""
        return self._ops.is_healthy(node)

    def may_stand_in(self, key: StorageKey, n: int) -> bool:
        """Say whether a put of a client here may have to be applied in an owner's place."""
        return not any(map(self._ops.is_healthy, self._ops.holders(key, n)))

    # ---- clients -------------------------------------------------------------------------

    def on_get(self, origin: int, request: ClientGet) -> None:
        """Begin a read."""
        if refusal := self._refuse(request):
            self._ops.answer(origin, refusal)
        elif not (request.epoch and self.direct.on_get(SessionId(origin), request)):
            self._begin_read(origin, request, None)

    def _begin_read(self, origin: int, request: ClientGet, then: Then | None) -> None:
        """`then`: which part of this node hears of it, in the place of a client."""
        ops, request = self._ops, self._ops.renewed(request)
        owners, n = ops.owners(request.key, request.keyspace.n), request.keyspace.copies
        moves = self._replica.topology.transfers or n > len(owners)
        op = ReadOp(
            ops.take_id(),
            request,
            origin=origin,
            owners=owners,
            reachable=ops.nearest(owners),
            started_us=ops.now,
            patience=self._limits,
            own=self._replica.number,
            epoch=ops.epoch,
            holders=ops.holders(request.key, n) if moves else owners,
        )
        op.then = then
        ops.table[op.id] = op
        self._hedging.earn()
        op.start(self)

    def on_put(self, origin: int, request: ClientPut) -> None:
        """Begin a write."""
        if refusal := self._refuse_put(request):
            self._ops.answer(origin, refusal)
        else:
            self._writes.begin(origin, request)

    # ---- replies -------------------------------------------------------------------------

    def on_write_reply(self, node: NodeNumber, reply: ReplicaWriteReply) -> None:
        """A node took a write or a repair, or refused it."""
        op = self._ops.table.get(reply.id)
        if isinstance(op, PutOp):
            self._writes.on_reply(op, node, reply)
        elif isinstance(op, ReadOp):
            if reply.status is Status.REFUSED_EPOCH and op.epoch < self._ops.epoch:
                self._read_anew(op)
            else:
                op.on_mended(node, reply, self._ops.now, self)

    def on_read_reply(self, node: NodeNumber, reply: ReplicaReadReply) -> None:
        """A node said what it holds."""
        op = self._ops.table.get(reply.id)
        if isinstance(op, ReadOp):
            if reply.status is Status.REFUSED_EPOCH and op.epoch < self._ops.epoch:
                # By then this node decides by the topology for which the question was too old.
                self._read_anew(op)
                return
            if len(op.asked) <= op.request.r:  # else nobody knows when this one was asked
                self._hedging.note(node, self._ops.now - op.started_us)
            op.on_reply(node, reply, self._ops.now, self)

    def on_forward_reply(self, node: NodeNumber, reply: PutResult | Failure) -> None:
        """The owner that coordinated a write for us has its outcome."""
        op = self._ops.table.get(reply.id)
        if isinstance(op, ForwardOp):
            self._writes.forwards.on_reply(reply.id, op, node, reply)

    # ---- the topology --------------------------------------------------------------------

    def follow(self) -> None:
        """Another topology is in force: writes go on by it with what they have, and reads begin
        anew, if others hold their key now. Costs a look at every operation."""
        self._ops.follow()
        for op_id, op in list(self._ops.table.items()):
            if isinstance(op, ForwardOp) or not self._ops.has_moved(op):
                continue  # who coordinates a write for us follows by itself
            if isinstance(op, PutOp):
                self._writes.follow(op_id, op)
            else:
                self._read_anew(op)

    def _read_anew(self, op: ReadOp) -> None:
        del self._ops.table[op.id]
        self._begin_read(op.origin, op.wanted, op.then)

    # ---- peers ---------------------------------------------------------------------------

    def on_peer_up(self, node: NodeNumber) -> None:
        """The link to a node is open. Costs a walk over all operations."""
        self.direct.has_met = True
        self._ops.reachable.add(node)
        self._ops.suspects.discard(node)
        for op in self._ops.table.values():
            if isinstance(op, PutOp):
                self._writes.on_back(op, node)

    def watch_touches(self, watcher: Callable[[StorageKey, bytes], None]) -> None:
        """Call `watcher` with the key and each value of every touch that this node coordinates."""
        self._writes.counters.on_touch = watcher

    def on_able_to_count(self, node: NodeNumber, *, is_able: bool) -> None:
        """A node has told whether it knows of counters."""
        unable = self._writes.counters.unable
        unable.discard(node) if is_able else unable.add(node)

    def on_peer_heard(self, node: NodeNumber) -> None:
        """A node that was silent is heard again."""
        self._ops.suspects.discard(node)

    def on_peer_silent(self, node: NodeNumber) -> None:
        """All that is unanswered by a silent node is asked of others, too. Costs the same."""
        self._ops.suspects.add(node)
        for op_id, op in self._awaiting(node):
            match op:
                case ReadOp():
                    op.on_silent(node, self._ops.now, self)
                case PutOp():
                    self._writes.on_silent(op_id, op, node)
                case ForwardOp():
                    self._writes.forwards.on_silent(op_id, op)
                case _:
                    assert_never(op)

    def on_peer_down(self, node: NodeNumber) -> None:
        """What is unanswered by this node will stay so. Costs a walk over all operations."""
        self._ops.reachable.discard(node)
        self._ops.suspects.discard(node)
        self._hedging.forget(node)
        for op_id, op in self._awaiting(node):
            match op:
                case ReadOp():
                    op.on_unreachable(node, self._ops.now, self)
                case PutOp():
                    self._writes.on_unreachable(op_id, op, node)
                case ForwardOp():
                    self._writes.forwards.on_unreachable(op_id, op, node)
                case _:
                    assert_never(op)

    def on_time(self) -> None:
        """Wake every operation that asked for an instant that has come."""
        for op_id in self._ops.wheel.take_due(self._ops.now):
            op = self._ops.table.get(op_id)
            match op:
                case None:
                    pass
                case ReadOp():
                    op.on_wake(self._ops.now, self)
                case PutOp():
                    self._writes.on_wake(op_id, op)
                case ForwardOp():
                    self._writes.forwards.on_wake(op_id, op)
                case _:
                    assert_never(op)

    # ---- what reads have done for them (ReadEffects) --------------------------------------

    def ask(self, op: ReadOp, node: NodeNumber) -> None:
        """Ask a node what it holds; this one answers itself within the turn if it can."""
        request, is_owner = op.request, node in op.holders
        ask = ReplicaRead(op.id, request.key, request.deadline_us, request.watermark, not is_owner)
        own = node == self._replica.number
        if self._replica.size_of(request.key) > CORE_WILL_DO_BYTES and is_owner and not own:
            ask = ask._replace(core_will_do=not op.needs_payloads)
        if own and is_owner and self._replica.has_fetched(request.key):
            self._own_reads.append(ask)
        else:
            self._ops.out.send(node, ask)

    def mend(self, op: ReadOp, node: NodeNumber, record: Encoded) -> None:
        """Have an owner merge this state."""
        deadline = Instant(self._ops.now + 1_000 * self._limits.timeout_ms)
        write = ReplicaWrite(op.id, op.request.key, record, deadline, WriteKind.REPAIR, 0)
        self._ops.out.send(node, write)

    def stand_ins(self, op: ReadOp) -> Sequence[NodeNumber]:
        """Return who may be asked in the place of owners, as many as the key has owners."""
        if not op.request.keyspace.sloppy:
            return ()
        return self._ops.stand_ins(op.request.key, op.holders)[: len(op.owners)]

    def others(self, op: ReadOp) -> Sequence[NodeNumber]:
        """Return who holds the key beside the owners that reads ask, and can be reached."""
        return self._ops.nearest([node for node in op.holders if node not in op.owners])

    def is_suspect(self, node: NodeNumber) -> bool:
        """Say whether a node has been silent for too long."""
        return node in self._ops.suspects

    def patience_us(self, op: ReadOp) -> int:
        """Return how long owners like these usually take."""
        return self._hedging.patience_us(op.owners)

    def pay_for_one_more(self) -> bool:
        """Take the price of an extra request from what reads have earned."""
        return self._hedging.spend()

    def wake(self, op: ReadOp, at: Instant) -> None:
        """Call the read no earlier than `at`."""
        self._ops.wheel.add(at_common_instant(at, now=self._ops.now), op.id)

    def finish(self, op: ReadOp, decision: Decision, merged: Record) -> None:
        """Answer a read."""
        del self._ops.table[op.id]
        if len(merged.versions) > 1:
            # Who changes what it is shown stamps that above all that it was chosen from.
            for version in merged.versions:
                self._replica.clock.observe(version.timestamp, self._ops.wall_ms)
        if op.then is None:
            self._ops.answer(op.origin, answer(op, decision, merged, self._cluster_key))
        else:
            op.then(merged, op.replies.owners_believed >= op.request.r)

    def fail(self, op: ReadOp, failure: Failure) -> None:
        """Tell the client that its read has no answer."""
        del self._ops.table[op.id]
        if op.then is None:
            self._ops.answer(op.origin, failure)
        else:
            op.then(None, False)

    def wall_ms(self) -> int:
        """Return physical time. By the hybrid one all would expire what one clock says is over."""
        return self._ops.wall_ms

    def _awaiting(self, node: NodeNumber) -> list[tuple[int, ReadOp | PutOp | ForwardOp]]:
        return [(op_id, op) for op_id, op in self._ops.table.items() if op.is_awaiting(node)]

    def _answer_own(self, ask: ReplicaRead) -> None:
        reply = self._replica.on_read(ask, self._ops.now)
        if reply.status is Status.DONE and not self.has_met and self._must_be_current(ask.id):
            reply = reply._replace(status=Status.UNPROVEN)
        if self._replica.is_dirty(ask.key):
            self._ops.out.send(self._replica.number, reply, durable=True)
        else:
            self.on_read_reply(self._replica.number, reply)

    def _must_be_current(self, op_id: int) -> bool:
        """Say whether a read must see every acknowledged write. A node that nobody could tell yet
        that its store was wiped, or is an older one, does not count for such a read."""
        op = self._ops.table.get(op_id)
        if not isinstance(op, ReadOp) or len(op.owners) < 2:
            return False
        return op.request.r + op.request.keyspace.w > len(op.owners)

    def _refuse(self, request: ClientGet | ClientPut) -> Failure | None:
        return refuse(
            request,
            in_flight=len(self._ops.table),
            limits=self._limits,
            now=self._ops.now,
            clock_is_off=self.clock_is_off,
        )

    def _refuse_put(self, request: ClientPut) -> Failure | None:
        clock, wall_ms = self._replica.clock, self._ops.wall_ms
        skew = refuse_skew(request, clock, wall_ms=wall_ms, limits=self._limits)
        return self._refuse(request) or skew
