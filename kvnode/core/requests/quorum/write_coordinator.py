"""The write pipeline, up to the point where a write has been applied on its coordinator.

`start` takes the writes of one frame. For each write it chooses the coordinator, reads the other
replicas if the operation needs their records, and applies the operation. It then groups the applied
writes into batches, which kvnode.core.requests.quorum.replication replicates and answers.

A replica of the key coordinates a write. Any other node forwards the write to a replica, and a
forwarded write is never forwarded again. If no replica is reachable and the keyspace allows sloppy
quorums, a fallback node coordinates the write. A conditional operation goes to the key's Paxos
proposer instead (kvnode.core.requests.conditional.proposer), which applies, replicates and answers
it.

Invariants:
- Every write gets exactly one result.
- A write is reported as `not applied` only if it had no effect on any node.
- A write for which fewer than w replicas or fallback nodes are reachable is refused before it is
  applied.

See Dynamo (SOSP 2007), sections 4.5 and 4.6, and docs/internals/write-path.md.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial

from kvnode.core.keys import partition_of_key
from kvnode.core.messages.events import ClientGet, ClientWrite, ErrorCode, NodeNumber, PutResult
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import HintsFull
from kvnode.core.replica.lost_ranges import LOSS
from kvnode.core.replica.replica import (
    AppliedWrite,
    RecordLimitExceeded,
    Replica,
    UncheckedRecord,
    UnreadableRecord,
)
from kvnode.core.replica.space import no_space
from kvnode.core.requests.conditional.proposer import KeyProposer
from kvnode.core.requests.quorum.collection_check import CollectionCheck, Scans
from kvnode.core.requests.quorum.forwards import Forwards
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.requests.quorum.read import Then
from kvnode.core.requests.quorum.refusals import refuse, refuse_skew, refused
from kvnode.core.requests.quorum.replication import Replication
from kvnode.core.requests.quorum.routes import WriteRoute
from kvnode.core.requests.quorum.size_limit import limit_refusal
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.quorums import by_need, lacking, progress
from kvnode.core.ring.scopes import node_scope
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import FutureRecord, InvalidWrite, RemoteRecord
from kvnode.core.writes.put import Delete
from kvproto.formats.reasons import Reason

_BATCH_MAX = 128
"""The maximum number of writes in one batch. It is limited because a batch may be split once for
each write, and each split takes time in proportion to the batch's size.
"""

_Obstacle = tuple[ErrorCode, str]
_NO_REPLICA = (ErrorCode.UNAVAILABLE, "no replica of the key is reachable")
_UNREADABLE = (ErrorCode.CORRUPT_DATA, "the key's record on this node is damaged")
_UNCHECKED = (ErrorCode.UNAVAILABLE, "this node is still catching up with the key's other replicas")
_WRONG_NODE = (ErrorCode.STALE_EPOCH, "the key belongs to other nodes, which are reachable")
_READ_FAILED = (
    ErrorCode.UNAVAILABLE,
    "read quorum not met: too few replicas returned the key's current record",
)


class WriteCoordinator:
    """Applies each incoming write locally and starts its replication, or forwards or refuses it."""

    __slots__ = (
        "_collections", "_fallback", "_limits", "_ops", "_proposer", "_read", "_replica",
        "forwards", "replication",
    )  # fmt: skip

    def __init__(
        self,
        ops: Operations,
        replica: Replica,
        fallback: Fallback,
        proposer: KeyProposer,
        limits: Limits,
        *,
        cluster_key: bytes,
        read: Callable[[ClientGet, Then], None],
        scans: Scans,
    ) -> None:
        self._ops = ops
        self._replica = replica
        self._fallback = fallback
        self._proposer = proposer
        self._limits = limits
        self._read = read
        self._collections = CollectionCheck(ops, replica, scans, read=read, start=self.start)
        self.forwards = Forwards(ops, start=self.start, has_space=self._has_space)
        self.replication = Replication(ops, replica, limits, cluster_key)

    def start(self, origin: int, writes: Sequence[ClientWrite]) -> None:
        """Start writes in their order. The results go to `origin` (see `Operations.answer`)."""
        ops = self._ops
        batches: dict[Hashable, WriteOp] = {}
        future = self._replica.clock.latest_ms(ops.wall_ms) << LOGICAL_BITS
        room = 0 if ops.clock_is_off else self._limits.operations_in_flight
        unsent, current = 0, None
        for write in writes:
            in_flight = len(ops.table) + unsent
            if in_flight >= room or ops.now >= write.deadline_us or write.timestamp >= future:
                self._refuse_at_once(origin, write, in_flight)
                continue
            if write.keyspace is not current:
                write = ops.with_current_keyspace(write)
                current = write.keyspace
            route = ops.routes.of_write(write)
            if (applied := self._apply(origin, write, route)) is None:
                continue
            if (op := batches.get(route.batch)) is None:
                op = batches[route.batch] = self._new_batch(origin, route)
            op.writes.append(write)
            op.applied.append(applied)
            unsent += 1
            if len(op.writes) == _BATCH_MAX:
                self.replication.start(batches.pop(route.batch))
                unsent -= _BATCH_MAX
        for op in batches.values():
            self.replication.start(op)

    def _new_batch(self, origin: int, route: WriteRoute) -> WriteOp:
        epoch = route.topology.epoch
        return WriteOp(origin, route.holders, route.quorums, started_us=self._ops.now, epoch=epoch)

    # ---- on a replica --------------------------------------------------------------------

    def _apply(self, origin: int, write: ClientWrite, route: WriteRoute) -> AppliedWrite | None:
        """Apply a write to this replica. Return None if it was refused, forwarded or postponed."""
        replica, operation = self._replica, write.operation
        if not operation.is_plain and self._diverts(origin, write):
            return None
        if not route.is_holder:
            self._forward(origin, write, route, _NO_REPLICA)
        elif not replica.has_fetched(write.key) or (
            write.remote and operation.requires_read and not replica.has_fetched_reaped(write.key)
        ):
            # The local data for this write was not prefetched, because the topology has just
            # changed or the write's quorum read has just ended. Forward the write to this node
            # itself, so that the next iteration of the loop fetches the data.
            self.forwards.forward(origin, write, replica.number)
        elif replica.refuses and replica.refusal(is_delete=operation.frees_space, write=write):
            self._forward(origin, write, route, no_space(self._limits))
        elif write.keyspace.max_bytes and (why := limit_refusal(replica, write)):
            self._refuse(origin, write, why)
        elif replica.proofs.lost.reports and not write.remote and self._may_need_lost(write):
            self._read_first(origin, write)
        elif type(operation) is Delete and self._is_checked_first(origin, write, operation, route):
            pass
        elif (route.can_meet_w and self._ops.reachable >= route.peers) or self._has_quorum(
            origin, write, route, self._ops.nearest(route.counted)
        ):
            try:
                if (applied := replica.coordinate(write, self._ops.now)) is None:
                    self._read_first(origin, write)
            except UncheckedRecord:
                self._forward(origin, write, route, _UNCHECKED)
            except UnreadableRecord:
                return self._on_unreadable(origin, write, route)
            except (InvalidWrite, RecordLimitExceeded) as exc:
                self._refuse_invalid(origin, write, exc)
            else:
                return applied
        return None

    def _is_checked_first(
        self, origin: int, write: ClientWrite, delete: Delete, route: WriteRoute
    ) -> bool:
        return delete.may_name_collection and self._collections.holds_back(
            origin, write, is_connected=self._ops.reachable >= route.peers
        )

    def _may_need_lost(self, write: ClientWrite) -> bool:
        """Return whether a write depends on a record that this replica lacks and may have lost."""
        replica, operation = self._replica, write.operation
        if not (operation.requires_read or operation.reveals_value) or replica.size_of(write.key):
            return False
        is_proven = replica.proofs.is_proven(replica.trees.partition_of(write.key))
        return is_proven and replica.is_in_lost_range(write.key)

    def _diverts(self, origin: int, write: ClientWrite) -> bool:
        """Apply the rules for operations other than puts and deletes. Return True if the write was
        passed to a proposer or to another coordinator.
        """
        operation = write.operation
        if write.keyspace.max_bytes and (operation.requires_read or type(operation) is Conditional):
            self._ops.usage.on_use(origin, write.key, write.keyspace)
        if type(operation) is Conditional:
            self._find_proposer(origin, write, operation)
            return True
        if type(operation) is Increment and (first := self._preferred(write, operation)):
            self.forwards.forward(origin, write, first, is_optional=True)
            return True
        return False

    def _preferred(self, write: ClientWrite, increment: Increment) -> NodeNumber | None:
        """Return the other node that should coordinate an increment, if there is one."""
        if not increment.prefers_first_replica:
            return None
        increment.prefers_first_replica = False  # The choice is made once.
        owners = self._ops.owners(write.key, write.keyspace.n)
        near = self._ops.neighbors(self._replica.number, owners)
        first = next(filter(self._ops.can_coordinate, self._ops.slow_last(near)), None)
        return None if first == self._replica.number else first

    def _on_unreadable(
        self, origin: int, write: ClientWrite, route: WriteRoute
    ) -> AppliedWrite | None:
        """Handle a write whose local record is unreadable by forwarding it to another replica.

        If this is the key's only replica, a write without a context overwrites the damaged record
        instead.
        """
        is_only_copy = len(route.holders) == 1
        if is_only_copy and not write.operation.is_explicit and self._replica.is_damaged(write.key):
            self._replica.replace_damaged(write.key, EMPTY)
            return self._apply(origin, write, route)
        self._forward(origin, write, route, _UNREADABLE)
        return None

    def _read_first(self, origin: int, write: ClientWrite) -> None:
        keyspace = write.keyspace
        seen = write.seen if write.operation.requires_read else NOTHING_SEEN
        get = ClientGet(0, write.key, keyspace, keyspace.r, write.deadline_us, seen, b"", False)
        if write.scope is not None:
            get = get._replace(scope=write.scope._replace(needed=0))
        self._read(get, partial(self._on_read, origin, write))

    def _on_read(
        self, origin: int, write: ClientWrite, record: Record | None, is_complete: bool
    ) -> None:
        """Continue a write after its preceding quorum read. `record` is None if the read failed."""
        operation, now_ms = write.operation, write.moment.at_ms or self._ops.wall_ms
        if not (record and record.versions) and self._may_need_lost(write):
            self._refuse(origin, write, (ErrorCode.CORRUPT_DATA, LOSS), Reason.DATA_LOST)
            return
        if record is None:
            if operation.requires_read:
                self._refuse(origin, write, _READ_FAILED)
                return
            record = EMPTY
        elif (outcome := operation.outcome_without_write(write, record, now_ms)) is not None:
            self._ops.answer(origin, PutResult(write.id, b"", (), *outcome))
            return
        elif operation.requires_read:
            for version in record.versions:
                self._ops.out.touched.append((write.key, version.value))
        self.start(origin, (write._replace(remote=RemoteRecord(record, is_complete)),))

    def _find_proposer(self, origin: int, write: ClientWrite, operation: Conditional) -> None:
        """Pass a conditional operation to the key's first healthy replica that can propose.

        All nodes normally choose the same replica, so proposers rarely compete. A node to which the
        operation was forwarded considers only itself. The keyspace's home region comes first.
        """
        ops, number = self._ops, self._replica.number
        declined = [each.node for each in operation.declined]
        obstacles = [(each.code, each.message) for each in operation.declined]
        owners = ops.owners(write.key, write.keyspace.n)
        if (topology := self._replica.topology).is_multi_region:
            at_home = ops.within(topology.home_of(write.keyspace), owners)
            owners = tuple(dict.fromkeys((*at_home, *owners)))
        for node in ops.slow_last(owners):
            if node in declined:
                continue
            if node == number:
                why = limit_refusal(self._replica, write) if write.keyspace.max_bytes else None
                if (why := why or self._proposer.obstacle(write)) is None:
                    self._proposer.submit(origin, write)
                    return
                obstacles.append(why)
            elif origin >= 0 and ops.can_coordinate(node):
                self.forwards.forward(origin, write, node)
                return
        if not obstacles:
            code, text = _NO_REPLICA
            obstacles.append(_WRONG_NODE if origin < 0 else (code, ops.naming_down(text, owners)))
        reason = operation.declined[0].reason if declined else Reason.OTHER
        self._refuse(origin, write, obstacles[0], reason)

    # ---- on other nodes ------------------------------------------------------------------

    def _forward(self, origin: int, write: ClientWrite, route: WriteRoute, why: _Obstacle) -> None:
        """Find another coordinator for a write that this node cannot apply as a replica.

        The order of preference is a healthy replica, a fallback node (which may be this one), and a
        suspected replica. If there is none, the write is refused for the reason `why`.
        """
        ops, number = self._ops, self._replica.number
        write, may_forward = write._replace(remote=None), origin >= 0
        near = [node for node in ops.nearest_holders(write, route.counted) if node != number]
        has_healthy = bool(near) and ops.is_healthy(near[0])
        if not route.is_holder and not (may_forward and has_healthy):
            spare = filter(ops.can_coordinate, ops.fallbacks(write.key, route.counted))
            fallbacks = [*spare][: write.keyspace.copies]
            if may_forward and write.keyspace.sloppy and fallbacks and number not in fallbacks:
                near = fallbacks
            elif self._apply_as_fallback(origin, write, route):
                return
            elif has_healthy:
                why = _WRONG_NODE
        if may_forward and near:
            self.forwards.forward(origin, write, near[0])
        else:
            self._refuse(origin, write, why)

    def _has_space(self, write: ClientWrite) -> bool:
        """Return whether enough replicas have space for a write, according to their reports."""
        replica = self._replica
        partition = partition_of_key(write.key, replica.topology.partition_bits)
        scope = write.scope or node_scope(replica.topology, replica.number)
        return not replica.space.why_full(write.keyspace, [partition], scope)

    def _apply_as_fallback(self, origin: int, write: ClientWrite, route: WriteRoute) -> bool:
        """Coordinate a write as the fallback node for an unreachable replica.

        Returns False if this node may not do so, and True if the write was started or refused.
        """
        healthy = [node for node in route.counted if self._ops.is_healthy(node)]
        near = self._ops.neighbors(self._replica.number, route.counted)
        away = [node for node in by_need(route.quorums, near) if node not in healthy]
        away += [node for node in near if node in self._ops.wrong_clocks]
        if not away or not write.keyspace.sloppy or write.operation.requires_replica:
            return False
        if not self._fallback.can_coordinate(away[0], write.key):
            return False
        if self._replica.refusal(is_delete=write.operation.frees_space, write=write) is not None:
            self._refuse(origin, write, no_space(self._limits))
        elif write.keyspace.max_bytes and (why := limit_refusal(self._replica, write)):
            self._refuse(origin, write, why)
        elif self._has_quorum(origin, write, route, healthy):
            try:
                applied = self._fallback.coordinate(write, away[0])
            except UnreadableRecord:
                self._refuse(origin, write, _UNREADABLE)
            except HintsFull:
                self._refuse(origin, write, no_space(self._limits))
            except (InvalidWrite, RecordLimitExceeded) as exc:
                self._refuse_invalid(origin, write, exc)
            else:
                op = self._new_batch(origin, route)
                op.writes, op.applied = [write], [applied]
                op.acks.add_fallback(away[0], self._replica.number)
                self.replication.start(op)
        return True

    # ---- refusals ------------------------------------------------------------------------

    def _has_quorum(
        self, origin: int, write: ClientWrite, route: WriteRoute, near: list[NodeNumber]
    ) -> bool:
        """Return whether the reachable replicas `near` and the fallback nodes can meet w. If they
        cannot, also send the client a refusal.
        """
        away = [node for node in by_need(route.quorums, route.counted) if node not in near]
        missing = lacking(route.quorums, near)
        if missing and write.keyspace.sloppy:
            spare = self._ops.fallbacks(write.key, route.counted)
            for node in away:
                if candidates := self._ops.neighbors(node, spare):
                    spare.remove(candidates[0])
                    near = [*near, node]
            missing = lacking(route.quorums, near)
        if missing:
            count = progress(route.quorums, near)
            text = f"write quorum not met: {count} required replicas are reachable"
            why = ErrorCode.UNAVAILABLE, self._ops.naming_down(text, away)
            self._refuse(origin, write, why, Reason.TOO_FEW_REPLICAS)
        return not missing

    def _refuse_at_once(self, origin: int, write: ClientWrite, in_flight: int) -> None:
        ops, limits = self._ops, self._limits
        failure = refuse(
            write, in_flight=in_flight, limits=limits, now=ops.now, clock_is_off=ops.clock_is_off
        ) or refuse_skew(write, self._replica.clock, wall_ms=ops.wall_ms, limits=limits)
        assert failure is not None
        ops.answer(origin, failure)

    def _refuse_invalid(
        self, origin: int, write: ClientWrite, exc: InvalidWrite | RecordLimitExceeded
    ) -> None:
        if isinstance(exc, RecordLimitExceeded):
            text = f"the write would give the key {exc}: read the key and merge its siblings first"
            reason = Reason.TOO_MANY_SIBLINGS
        else:
            text, reason = str(exc), exc.reason
        code = ErrorCode.UNAVAILABLE if isinstance(exc, FutureRecord) else ErrorCode.INVALID_REQUEST
        self._refuse(origin, write, (code, text), reason)

    def _refuse(
        self, origin: int, write: ClientWrite, why: _Obstacle, reason: Reason = Reason.OTHER
    ) -> None:
        self._ops.answer(origin, refused(write, *why, reason=reason))
