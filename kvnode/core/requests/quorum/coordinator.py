"""The coordinator role: starts clients' reads and writes, and passes events to those in flight.

Any node accepts any request. The state machine of a read is in kvnode.core.requests.quorum.read,
and this module sends its messages and sets its timers. Writes are handled by
kvnode.core.requests.quorum.write_coordinator and kvnode.core.requests.quorum.replication, and
conditional operations by kvnode.core.requests.conditional.proposer.

Every operation gets exactly one result. The number of operations in flight is limited, and one that
exceeds the limit is refused immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import TypeVar

from kvnode.core.base.timer_wheel import at_common_instant, earliest
from kvnode.core.constants import METADATA_ONLY_BYTES
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    Failure,
    GetResult,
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
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.conditional.acceptor import KeyAcceptor
from kvnode.core.requests.conditional.proposer import KeyProposer
from kvnode.core.requests.conditional.round import Phase
from kvnode.core.requests.quorum.commit_sender import Uplink
from kvnode.core.requests.quorum.direct import DirectReader
from kvnode.core.requests.quorum.explain import answer
from kvnode.core.requests.quorum.forward_op import ForwardOp
from kvnode.core.requests.quorum.hedging import Hedging
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.requests.quorum.operations import OPERATION_ID_MAX, Operations
from kvnode.core.requests.quorum.optimistic_read import OptimisticRead, may_be_optimistic
from kvnode.core.requests.quorum.read import ReadOp, Then
from kvnode.core.requests.quorum.refusals import refuse
from kvnode.core.requests.quorum.strict_read import (
    OptimisticStrictRead,
    StrictGet,
    StrictRead,
    put_first,
    source_quorums,
)
from kvnode.core.requests.quorum.write_coordinator import WriteCoordinator
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.features import PeerLevels
from kvnode.core.ring.quorums import Quorum
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import Encoded
from kvnode.core.versions.resolve import Decision
from kvproto.formats.reasons import Reason
from kvproto.policy.hot_reads import COUNTED_KEYS_MAX, HOT_READS, in_turn
from kvproto.policy.stragglers import CONCLUSIVE
from kvproto.text.formatting import listed

_Optimistic = TypeVar("_Optimistic", bound=OptimisticRead)
_READS, _GENERAL_READS = (OptimisticRead, ReadOp), (ReadOp, StrictRead)


class Coordinator:
    """The reads and writes that one node coordinates. It also implements `ReadEffects`."""

    __slots__ = (
        "_cluster_key",
        "_hedging",
        "_limits",
        "_ops",
        "_own_reads",
        "_reads",
        "_reads_until",
        "_replica",
        "_writes",
        "conditional",
        "direct",
        "internal",
        "naming_down",
        "usage",
    )  # fmt: skip

    def __init__(
        self,
        replica: Replica,
        fallback: Fallback,
        limits: Limits,
        *,
        cluster_key: bytes,
        first_id: int,
        acceptor: KeyAcceptor,
        enable_conditional: Callable[[Instant], str],
        levels: PeerLevels,
    ) -> None:
        self._replica = replica
        self._limits = limits
        self._cluster_key = cluster_key
        self._ops = Operations(replica, first_id=first_id)
        read = partial(self._start_read, INTERNAL)
        self.conditional = KeyProposer(
            self._ops, replica, acceptor, limits,
            cluster_key=cluster_key, enable=enable_conditional, restart=self.on_writes,
        )  # fmt: skip
        self._writes = WriteCoordinator(
            self._ops, replica, fallback, self.conditional, limits,
            cluster_key=cluster_key, read=read, levels=levels,
        )  # fmt: skip
        self._hedging = Hedging(limits)
        self._reads: dict[StorageKey, int] = {}
        """The reads of each key in this second, plus half the earlier count of a hot key."""
        self._reads_until = 0
        self._own_reads: list[ReplicaRead] = []
        self.usage, self.internal = self._ops.usage, self._ops.internal
        self.naming_down = self._ops.naming_down
        self.direct = DirectReader(self._ops, replica, cluster_key)

    @property
    def clock_is_off(self) -> bool:
        """Whether this node's clock is wrong, so that the node must not coordinate requests."""
        return self._ops.clock_is_off

    def on_wrong_clocks(self, nodes: frozenset[NodeNumber]) -> None:
        """Set the nodes that coordinate no requests because their clocks are wrong."""
        self._ops.wrong_clocks, self._ops.clock_is_off = nodes, self._replica.number in nodes

    @property
    def has_met(self) -> bool:
        """Whether this process has connected to any peer since it started. Until then it cannot
        know whether its own data directory is outdated.
        """
        return self.direct.has_met

    @property
    def in_flight(self) -> int:
        """The number of operations in flight."""
        return len(self._ops.table) + self.conditional.queues.waiting

    @property
    def reachable(self) -> set[NodeNumber]:
        """The other nodes to which a link is open."""
        return self._ops.reachable

    @property
    def suspects(self) -> set[NodeNumber]:
        """The reachable nodes that the failure detector suspects."""
        return self._ops.suspects

    @property
    def stragglers(self) -> Collection[NodeNumber]:
        """The peers that are asked last, because they respond much later than the others."""
        self._ops.stragglers.expire(self._ops.now / 1e6)
        return self._ops.stragglers.avoided

    @property
    def hedges(self) -> int:
        """The number of hedged read requests sent so far."""
        return self._hedging.spent

    @property
    def weak_writes(self) -> int:
        """The number of writes so far whose quorum has needed a weak acknowledgement."""
        return self._writes.replication.weak_writes

    def is_healthy(self, node: NodeNumber) -> bool:
        """Return whether a node is this one, or is reachable and not suspected."""
        return self._ops.is_healthy(node)

    @property
    def slow_peers(self) -> frozenset[NodeNumber]:
        """The peers whose heartbeats have been late for many seconds."""
        return self._ops.slow_peers

    def on_slow_peers(self, peers: frozenset[NodeNumber]) -> None:
        """Record the peers whose heartbeats keep being late. Call this about once a second."""
        self._ops.slow_peers = peers
        for peer in sorted(peers):
            self.note_late(peer, CONCLUSIVE)

    def can_coordinate(self, node: NodeNumber) -> bool:
        """Return whether a node is healthy, and its clock is not wrong."""
        return self._ops.can_coordinate(node)

    def origin_of(self, op_id: int) -> tuple[int, int] | None:
        """Return who requested an operation (a client session, or minus the number of a forwarding
        node) and the id that the requester gave it. Return None if the operation has ended.
        """
        op = self._ops.table.get(op_id)
        if isinstance(op, WriteOp):
            return op.origin, op.writes[op_id - op.id].id
        return None if op is None else (op.origin, op.request.id)

    # ---- which records a turn needs ------------------------------------------------------

    def owns(self, key: StorageKey, n: int) -> bool:
        """Return whether this node is one of the key's n replicas, or is becoming one during
        rebalancing.
        """
        return self._replica.number in self._ops.holders(key, n)

    def may_be_fallback(self, key: StorageKey, n: int) -> bool:
        """Return whether this node may have to coordinate a write of the key as a fallback node."""
        ops = self._ops
        return not any(
            map(ops.can_coordinate, ops.neighbors(self._replica.number, ops.holders(key, n)))
        )

    def key_awaiting(self, reply: ReplicaReadReply) -> StorageKey | None:
        """If this reply belongs to a read or a PREPARE that precedes a write on this replica,
        return the write's key, so that the local record can be fetched. Otherwise return None.
        """
        op = self._ops.table.get(reply.id)
        if op is None:
            return self.conditional.queues.key_awaiting(reply.id, Phase.PREPARE)
        if not isinstance(op, _READS) or op.then is None:
            return None
        return op.request.key if self._replica.number in op.holders else None

    # ---- turns ---------------------------------------------------------------------------

    def connect(self, uplink: Uplink) -> None:
        """Let the commits that have a time limit leave as soon as they have been checked."""
        self._writes.commits.uplink = uplink

    def begin(self, out: Outbox, now: Instant, wall_ms: int) -> None:
        """Set the outbox and the time for the iteration of the node's loop that is starting."""
        ops = self._ops
        ops.out, ops.now, ops.wall_ms = out, now, wall_ms

    def end(self) -> None:
        """Finish an iteration of the node's loop: run due timers, serve reads of the local replica,
        and start and answer the node's own requests.
        """
        ops, writes = self._ops, self._writes
        for op_id in ops.wheel.take_due(ops.now):
            op = ops.table.get(op_id)
            if isinstance(op, OptimisticRead | ReadOp):
                self._expanded(op).on_wake(ops.now, self)
            elif isinstance(op, WriteOp):
                writes.replication.on_wake(op)
            elif op is not None:
                writes.forwards.on_wake(op_id, op)
        internal, queues = self.internal, self.conditional.queues
        while True:
            if internal.writes:
                started, internal.writes = internal.writes, []
                writes.start(INTERNAL, started)
            while writes.commits.timed:
                writes.commits.start_timed()
            while self._own_reads:
                requests, self._own_reads = self._own_reads, []
                for request in requests:
                    self._serve_own_read(request)
            if queues.ready or queues.rounds:
                self.conditional.run()
            if not (internal.results or writes.commits.timed):
                return
            internal.deliver()

    def next_wake(self) -> Instant | None:
        """Return when the next timer is due."""
        due_at, queues = self._ops.wheel.next_due(self._ops.table), self.conditional.queues
        return earliest(due_at, queues.next_wake()) if queues.rounds else due_at

    # ---- clients -------------------------------------------------------------------------

    def on_get(self, origin: int, request: ClientGet) -> None:
        """Start a client's read, or refuse it if this node cannot coordinate it now."""
        if self._refuses(origin, request):
            return
        if not (request.epoch and self.direct.on_get(SessionId(origin), request)):
            self._start_read(origin, request)

    def on_strict_gets(self, origin: int, gets: Iterable[StrictGet]) -> None:
        """Start strict reads (kvnode.core.requests.quorum.strict_read)."""
        for get in gets:
            if not self._refuses(origin, get.request):
                self._start_read(origin, get.request, strict=get)

    def _refuses(self, origin: int, request: ClientGet) -> bool:
        ops = self._ops
        if refusal := refuse(
            request, in_flight=len(ops.table), limits=self._limits, now=ops.now,
            clock_is_off=ops.clock_is_off,
        ):  # fmt: skip
            ops.answer(origin, refusal)
        return refusal is not None

    def on_writes(self, origin: int, writes: Sequence[ClientWrite]) -> None:
        """Start the writes that arrived in one frame.

        `origin` is the client's session id, or the negated number of the node that forwarded the
        writes.
        """
        self._writes.start(origin, writes)

    def read_record(self, request: ClientGet, then: Then) -> None:
        """Start a quorum read for a background job, which receives the merged record."""
        self._start_read(INTERNAL, request, then)

    def _start_read(
        self,
        origin: int,
        request: ClientGet,
        then: Then | None = None,
        *,
        remote: Sequence[NodeNumber] = (),
        strict: StrictGet | None = None,
    ) -> None:
        """Start a quorum read. Its result goes to the callback `then` if there is one, and
        otherwise to the client session `origin`. For `remote`, see `ReadOp.remote`.
        """
        ops, request = self._ops, self._ops.with_current_keyspace(request)
        route = ops.routes.of_read(request, is_strict=strict is not None)
        owners, holders = route.owners, route.holders
        if route.r != request.r:
            request = request._replace(r=route.r)
        if ops.now >= self._reads_until or len(self._reads) >= COUNTED_KEYS_MAX:
            self._reads = {key: n // 2 for key, n in self._reads.items() if n >= HOT_READS}
            self._reads_until = ops.now + 1_000_000
        reads = self._reads[request.key] = self._reads.get(request.key, 0) + 1
        preferred = owners
        if reads >= HOT_READS and not strict:
            own = [node for node in owners if node == self._replica.number]
            preferred = (*own, *in_turn([node for node in owners if node not in own], reads))
        reachable = ops.nearest(preferred)
        if route.regions:
            reachable = _majorities_first(reachable, route.regions)
        self._hedging.earn()
        is_calm = (
            holders == owners
            and not (route.regions or route.further)
            and not (ops.suspects and ops.has_suspects_near(owners))
            and len(reachable) >= request.r
            and self.direct.has_met
        )
        further = (*route.further, *source_quorums(strict, holders)) if strict else ()
        if is_calm and strict and put_first(reachable, further, request.r):
            first = self._start_optimistic(OptimisticStrictRead, origin, request, owners, reachable)
            first.get, first.quorums = strict, further
        elif is_calm and not (strict or remote) and may_be_optimistic(request, then):
            self._start_optimistic(OptimisticRead, origin, request, owners, reachable).then = then
        else:
            op_id = ops.take_id(is_internal=origin == INTERNAL)
            op = (StrictRead if strict else ReadOp)(
                op_id, request, origin=origin, owners=owners, reachable=reachable,
                started_us=ops.now, limits=self._limits, own=self._replica.number, epoch=ops.epoch,
                holders=(*holders, *remote),
            )  # fmt: skip
            if strict and isinstance(op, StrictRead):
                op.require(strict, further)
            op.then, op.regions, op.remote = then, route.regions, remote
            op.round_trip_us = ops.round_trip_us(op.holders)
            ops.table[op.id] = op
            op.start(self)

    def _start_optimistic(
        self,
        kind: type[_Optimistic],
        origin: int,
        request: ClientGet,
        owners: Sequence[NodeNumber],
        reachable: list[NodeNumber],
    ) -> _Optimistic:
        ops, now, op_id = (
            self._ops,
            self._ops.now,
            self._ops.take_id(is_internal=origin == INTERNAL),
        )
        delay_us = self._hedging.hedge_delay_us(owners)
        if self._replica.round_trips_us:
            delay_us += ops.round_trip_us(owners)
        hedge_at = Instant(min(now + delay_us, request.deadline_us))
        epoch = self._replica.topology.epoch
        op = kind(op_id, request, origin, owners, reachable, epoch, now, hedge_at)
        ops.table[op_id] = op
        self._request_reads(op, op.contacted)
        ops.wheel.add(at_common_instant(hedge_at, now=now), op_id)
        return op

    def _expanded(self, op: OptimisticRead | ReadOp) -> ReadOp:
        """Return a read in its general form, which replaces an optimistic one in the table."""
        if isinstance(op, OptimisticRead):
            op = self._ops.table[op.id] = op.expanded(self._limits, self._replica.number)
            op.round_trip_us = self._ops.round_trip_us(op.holders)
        return op

    def _each(self) -> list[tuple[int, ReadOp | WriteOp | ForwardOp]]:
        """Return all operations with their ids, as single writes and reads in the general form."""
        return [
            (op_id, self._expanded(op) if isinstance(op, OptimisticRead) else op)
            for op_id, op in self._ops.each()
        ]

    def _restart_read(self, op: ReadOp) -> None:
        del self._ops.table[op.id]
        if isinstance(op, StrictRead):
            self.on_strict_gets(op.origin, (op.get,))
        else:
            self._start_read(op.origin, op.wanted, op.then)

    # ---- replies -------------------------------------------------------------------------

    def on_write_reply(self, node: NodeNumber, reply: ReplicaWriteReply) -> None:
        """Handle a node's reply to a read repair, to a write, or to a range of writes."""
        ops = self._ops
        first = reply.id
        end = first + 1 if reply.status or reply.record else first + 1 + reply.more
        while first < end:
            op = ops.table.get(first)
            if type(op) is WriteOp:
                if first > op.id:
                    ops.split(op, first - op.id)
                if end - first < len(op.writes):
                    op = ops.split(op, end - first)
                first += len(op.writes)
                self._writes.replication.on_reply(op, node, reply)
                continue
            # A ranged acknowledgement never includes a read repair.
            if op is not None and first == reply.id and isinstance(op, ReadOp):
                if reply.status is Status.REFUSED_EPOCH and op.epoch < ops.epoch:
                    self._restart_read(op)
                else:
                    op.on_repaired(node, reply, ops.now, self)
            elif first in self.conditional.queues.rounds:
                self.conditional.on_accepted(node, reply)
            first += 1

    def on_plain_acks(
        self,
        node: NodeNumber,
        replies: Sequence[ReplicaWriteReply],
        out: Outbox,
        now: Instant,
        wall_ms: int,
    ) -> bool:
        """Count write acknowledgements that need no stored record, outside a full iteration of the
        node's loop.

        Returns False, without handling any reply, if one of the replies is a refusal or is weak,
        returns a record, belongs to a read repair or a background job, or may start another Paxos
        round.
        """
        queues = self.conditional.queues
        for reply in replies:
            if reply.status or reply.record or reply.id > OPERATION_ID_MAX:
                return False
            if type(op := self._ops.table.get(reply.id)) in _GENERAL_READS:
                return False
            if reply.is_unproven or (type(op) is WriteOp and node not in op.holders):
                return False  # A weak acknowledgement sets a timer, which only a turn schedules.
            if queues.rounds and queues.key_awaiting(reply.id, Phase.ACCEPT):
                return False
        self.begin(out, now, wall_ms)
        for reply in replies:
            self.on_write_reply(node, reply)
        return True

    def on_read_reply(self, node: NodeNumber, reply: ReplicaReadReply) -> None:
        """Handle a node's reply to a read."""
        op = self._ops.table.get(reply.id)
        if isinstance(op, OptimisticRead):
            if self._on_expected_reply(op, node, reply):
                return
            op = self._expanded(op)
        if not isinstance(op, ReadOp):
            if reply.id in self.conditional.queues.rounds:
                self.conditional.on_prepared(node, reply)
            return
        if reply.status is Status.REFUSED_EPOCH and op.epoch < self._ops.epoch:
            # This node has since received the newer topology that the replica required.
            self._restart_read(op)
            return
        # Sample the latency only while the read has sent just its first r requests. A later request
        # was sent after `started_us`, so its latency would be overstated.
        if len(op.contacted) <= op.request.r:
            self._hedging.note(node, self._ops.now - op.started_us)
        if reply.status is Status.UNPROVEN:
            self.note_late(node, CONCLUSIVE)
        op.on_reply(node, reply, self._ops.now, self)

    def _on_expected_reply(
        self, op: OptimisticRead, node: NodeNumber, reply: ReplicaReadReply
    ) -> bool:
        """Handle a reply, unless it needs the general form of its read. Return whether it did."""
        ops = self._ops
        if not op.expects(node, reply):
            return False
        if len(op.replies) + 1 < op.request.r:
            op.replies[node] = reply, ops.now
        elif op.then is not None:
            if (record := op.agreed_record(reply)) is None or len(record.versions) > 1:
                return False
            del ops.table[op.id]
            op.then(record, True)
        elif (
            result := op.result(reply, self._cluster_key, op.request.at_ms or ops.wall_ms)
        ) is not None:
            del ops.table[op.id]
            self._answer_read(op, result)
        else:
            return False
        self._hedging.note(node, ops.now - op.started_us)
        return True

    def on_forward_reply(self, node: NodeNumber, reply: PutResult | Failure) -> None:
        """Handle the result of a forwarded write."""
        op = self._ops.table.get(reply.id)
        if isinstance(op, ForwardOp):
            self._writes.forwards.on_reply(reply.id, op, node, reply)

    # ---- the cluster. These methods visit every operation in flight. ----------------------

    def follow(self) -> None:
        """Apply a new topology to the operations whose keys have new replicas.

        Reads restart. Writes continue, and keep the acknowledgements of the replicas that remain.
        """
        self._ops.follow()
        self.conditional.follow()
        for _, op in self._each():
            if isinstance(op, ForwardOp) or not self._ops.has_moved(op):
                continue  # The coordinator of a forwarded write applies the topology itself.
            if isinstance(op, WriteOp):
                self._writes.replication.follow(op)
            else:
                self._restart_read(op)

    def on_peer_up(self, node: NodeNumber) -> None:
        """Mark a peer as reachable, and resend the unfinished writes that it acknowledged before it
        reconnected.
        """
        if self.direct.has_met:  # After a start, readiness waits for the links.
            self._writes.replication.before_peer_returns()
        self.direct.has_met = True
        self._ops.reachable.add(node)
        self._ops.suspects.discard(node)
        for _, op in self._ops.each():
            if isinstance(op, WriteOp):
                self._writes.replication.on_reconnected(op, node)

    def on_peer_responsive(self, node: NodeNumber) -> None:
        """Handle a suspected node that is responding again."""
        self._writes.replication.before_peer_returns()
        self._ops.suspects.discard(node)

    def on_peer_suspect(self, node: NodeNumber) -> None:
        """Mark a node as suspected, and send the requests that it has not answered to other nodes
        too.
        """
        self._ops.suspects.add(node)
        self.conditional.on_peer_failed(node, is_down=False)
        for op_id, op in self._awaiting(node):
            if isinstance(op, ReadOp):
                op.on_suspect(node, self._ops.now, self)
            elif isinstance(op, WriteOp):
                self._writes.replication.on_suspect(op, node)
            else:
                self._writes.forwards.on_suspect(op_id, op)

    def on_peer_down(self, node: NodeNumber) -> None:
        """Mark a peer as unreachable, and notify the operations that are waiting for its
        response.
        """
        self._ops.reachable.discard(node)
        self._ops.suspects.discard(node)
        self._hedging.forget(node)
        self._ops.stragglers.forget(node)
        self.conditional.on_peer_failed(node, is_down=True)
        for op_id, op in self._awaiting(node):
            if isinstance(op, ReadOp):
                op.on_unreachable(node, self._ops.now, self)
            elif isinstance(op, WriteOp):
                self._writes.replication.on_node_failed(op, node)
            else:
                self._writes.forwards.on_unreachable(op_id, op, node)

    def _awaiting(self, node: NodeNumber) -> list[tuple[int, ReadOp | WriteOp | ForwardOp]]:
        return [(op_id, op) for op_id, op in self._each() if op.is_awaiting(node)]

    # ---- ReadEffects ----------------------------------------------------------------------

    def request_read(self, op: OptimisticRead | ReadOp, node: NodeNumber) -> None:
        """Request a node's record of the key.

        If that node is this one and the record is already fetched, `end` serves the request without
        a message.
        """
        self._request_reads(op, (node,))

    def _request_reads(self, op: OptimisticRead | ReadOp, nodes: Iterable[NodeNumber]) -> None:
        request, replica = op.request, self._replica
        key = request.key
        read = ReplicaRead(op.id, key, request.deadline_us, request.watermark)
        for node in nodes:
            if node not in op.holders:
                self._ops.out.send(node, read._replace(is_fallback=True))
            elif node == replica.number and replica.has_fetched(key):
                self._own_reads.append(read)
            elif node != replica.number and replica.size_of(key) > METADATA_ONLY_BYTES:
                self._ops.out.send(node, read._replace(metadata_only=not op.needs_payloads))
            else:
                self._ops.out.send(node, read)

    def repair(self, op: ReadOp, node: NodeNumber, record: Encoded) -> None:
        """Send a replica the merged record as a read repair."""
        deadline = Instant(self._ops.now + 1_000 * self._limits.timeout_ms)
        write = ReplicaWrite(op.id, op.request.key, record, deadline, WriteKind.REPAIR, 0)
        self._ops.out.send(node, write)

    def fallbacks(self, op: ReadOp) -> Sequence[NodeNumber]:
        """Return the fallback nodes that may replace unreachable replicas."""
        if not op.request.keyspace.sloppy:
            return ()
        holders = [node for node in op.holders if node not in op.remote]
        return self.fallbacks_of(op.request.key, op.owners, holders)

    def fallbacks_of(
        self, key: StorageKey, owners: Sequence[NodeNumber], holders: Sequence[NodeNumber]
    ) -> list[NodeNumber]:
        """Return a key's first healthy fallback nodes: in each region, as many as it has owners."""
        ops = self._ops
        spare = ops.fallbacks(key, holders)
        return [n for n in spare if n in ops.neighbors(n, spare)[: len(ops.neighbors(n, owners))]]

    def others(self, op: ReadOp) -> Sequence[NodeNumber]:
        """Return the reachable replicas that do not count towards r, such as those that are still
        receiving the key's partition.
        """
        return self._ops.nearest([node for node in op.holders if node not in op.owners])

    def is_suspect(self, node: NodeNumber) -> bool:
        """Return whether the failure detector suspects a node."""
        return node in self._ops.suspects

    def hedge_delay_us(self, op: ReadOp) -> int:
        """Return how many microseconds the read waits before it sends a hedged request."""
        return self._hedging.hedge_delay_us(op.owners)

    def note_late(self, node: NodeNumber, weight: float) -> None:
        """Count a late response against a replica in this region, which may make it a straggler."""
        ops = self._ops
        near = ops.neighbors(self._replica.number, sorted(ops.reachable))
        if self._limits.hedge_share and node in near:
            ops.stragglers.on_late(node, near, ops.now / 1e6, weight)

    def pay_for_one_more(self) -> bool:
        """Take one token from the budget for hedged requests. Return False if none is left."""
        return self._hedging.spend()

    def wake(self, op: ReadOp, at: Instant) -> None:
        """Wake the read no earlier than `at`."""
        self._ops.wheel.add(at_common_instant(at, now=self._ops.now), op.id)

    def finish(self, op: ReadOp, decision: Decision, merged: Record) -> None:
        """Remove a successful read, and pass its result to the client or to the read's callback."""
        del self._ops.table[op.id]
        if len(merged.versions) > 1:
            # Advance the clock past all siblings, so that a client that updates the winning value
            # gets a higher timestamp than any of them.
            for version in merged.versions:
                self._replica.clock.observe(version.timestamp, self._ops.wall_ms)
        if op.then is None:
            self._answer_read(op, answer(op, decision, merged, self._cluster_key))
        else:
            op.then(merged, op.replies.usable_owners >= op.request.r)

    def _answer_read(self, op: OptimisticRead | ReadOp, result: GetResult | Failure) -> None:
        self._ops.answer(op.origin, result)
        if op.request.keyspace.max_bytes and isinstance(result, GetResult):
            self.usage.on_read(op.origin, op.request, is_hit=result.value is not None)

    def fail(self, op: ReadOp, failure: Failure) -> None:
        """Remove a failed read, and report the failure to the client or to the read's callback.

        A `local` read whose region is behind its session first tries the other regions.
        """
        ops, request = self._ops, op.request
        del ops.table[op.id]
        if self._replica.topology.is_multi_region:
            silent = op.outstanding()
            if op.is_behind_session:
                holders = ops.holders(request.key, request.keyspace.copies)
                remote = [node for node in holders if node not in op.holders]
                if not op.remote and ops.nearest(remote) and ops.now < request.deadline_us:
                    self._start_read(op.origin, op.wanted, op.then, remote=remote)
                    return
                silent = [node for node in holders if node not in op.replies.answered]
            region_of = self._replica.topology.region_of
            if absent := sorted({region_of[node] for node in silent if node in region_of}):
                names = listed([f"region {name}" for name in absent])
                text = f"{failure.message}; replicas in {names} did not respond"
                failure = failure._replace(message=text)
                if failure.reason is Reason.TOO_FEW_REPLICAS:
                    failure = failure._replace(reason=Reason.TOO_FEW_IN_REGION)
        if op.then is None:
            ops.answer(op.origin, failure)
        else:
            op.then(None, False)

    def wall_ms(self) -> int:
        """Return the wall-clock time in ms since 1970, against which TTLs are checked."""
        # The hybrid clock is not used here, because one node whose clock is ahead would then expire
        # values early on all nodes.
        return self._ops.wall_ms

    # ---- this node's own replica ---------------------------------------------------------

    def _serve_own_read(self, request: ReplicaRead) -> None:
        reply = self._replica.on_read(request, self._ops.now)
        if (
            not self.direct.has_met
            and reply.status is Status.DONE
            and self._must_be_current(request.id)
        ):
            reply = reply._replace(status=Status.UNPROVEN)
        if self._replica.is_dirty(request.key):
            self._ops.out.send(self._replica.number, reply, durable=True)
        else:
            self.on_read_reply(self._replica.number, reply)

    def _must_be_current(self, op_id: int) -> bool:
        """Return whether a read must see every acknowledged write, because r + w > n.

        This node's own record does not count for such a read until the node has connected to a
        peer, which would notice an outdated data directory.
        """
        op = self._ops.table.get(op_id)
        if not isinstance(op, ReadOp):
            return False
        request, n = op.request, len(op.owners)
        if n < len(self._ops.owners(request.key, request.keyspace.n)):
            return request.r + n // 2 + 1 > n  # The read is local, and so is the w that it meets.
        return n > 1 and request.r + request.keyspace.w > n


def _majorities_first(nearest: list[NodeNumber], regions: Sequence[Quorum]) -> list[NodeNumber]:
    """Return the nodes with the nearest majority of every region at the front."""
    first: list[NodeNumber] = []
    for nodes, needed in regions:
        first += [node for node in nearest if node in nodes][:needed]
    return sorted(nearest, key=lambda node: node not in first)
