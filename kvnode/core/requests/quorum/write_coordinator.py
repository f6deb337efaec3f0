"""The write pipeline, up to the point where a write has been applied on its coordinator.

`start` takes the writes of one frame. For each write it chooses the coordinator, reads the other
replicas if the operation needs their records, and applies the operation. It then groups the applied
writes into batches, which kvnode.core.requests.quorum.replication replicates and answers.

A replica of the key coordinates a write. Any other node forwards the write to a replica, and a
forwarded write is never forwarded again. If no replica is reachable and the keyspace allows sloppy
quorums, a fallback node coordinates the write. A conditional operation goes to the key's Paxos
proposer instead (kvnode.core.requests.conditional.proposer), which applies, replicates and answers
it.

The writes of a commit (kvnode.core.base.commits) take each of these steps together. All their new
records are prepared first, and kvnode.core.requests.quorum.commit_sender then sends and stores
them.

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
from operator import attrgetter

from kvnode.core.base.commits import units
from kvnode.core.keys import is_member, partition_of_key
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    ErrorCode,
    Failure,
    NodeNumber,
    PutResult,
)
from kvnode.core.replica.fallback import Fallback
from kvnode.core.replica.hints import HintsFull
from kvnode.core.replica.lost_ranges import LOSS
from kvnode.core.replica.replica import (
    AppliedWrite,
    PreparedWrite,
    RecordLimitExceeded,
    Replica,
    UncheckedRecord,
    UnreadableRecord,
)
from kvnode.core.replica.space import no_space
from kvnode.core.requests.conditional.proposer import KeyProposer
from kvnode.core.requests.quorum.commit_sender import CommitSender, PreparedCommit
from kvnode.core.requests.quorum.forwards import Forwards
from kvnode.core.requests.quorum.operations import Operations
from kvnode.core.requests.quorum.read import Then
from kvnode.core.requests.quorum.refusals import refuse, refuse_skew, refused
from kvnode.core.requests.quorum.replication import Replication
from kvnode.core.requests.quorum.routes import WriteRoute
from kvnode.core.requests.quorum.size_limit import limit_refusal
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.ring.features import FeatureLevel, PeerLevels
from kvnode.core.ring.quorums import by_need, lacking, progress
from kvnode.core.ring.scopes import node_scope
from kvnode.core.settings import Limits
from kvnode.core.versions.dvvset import EMPTY, NOTHING_SEEN, Record
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import FutureRecord, InvalidWrite, RemoteRecord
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
_TWICE = (ErrorCode.UNAVAILABLE, "a commit has arrived with two writes of one record")
_READ_FAILED = (
    ErrorCode.UNAVAILABLE,
    "read quorum not met: too few replicas returned the key's current record",
)


class WriteCoordinator:
    """Applies each incoming write locally and starts its replication, or forwards or refuses it."""

    __slots__ = (
        "_fallback", "_levels", "_limits", "_ops", "_proposer", "_read",
        "_replica", "commits", "forwards", "replication",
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
        levels: PeerLevels,
    ) -> None:
        self._ops = ops
        self._replica = replica
        self._fallback = fallback
        self._proposer = proposer
        self._limits, self._levels = limits, levels
        self._read = read
        self.forwards = Forwards(ops, start=self.start, has_space=self._has_space)
        self.replication = Replication(ops, replica, limits, cluster_key)
        self.commits = CommitSender(ops, replica, self.replication, prepare=self._prepare_commit)

    def start(self, origin: int, writes: Sequence[ClientWrite]) -> None:
        """Start writes in their order, but commits last.

        The results go to `origin` (see `Operations.answer`).
        """
        ops = self._ops
        batches: dict[Hashable, WriteOp] = {}
        future = self._replica.clock.latest_ms(ops.wall_ms) << LOGICAL_BITS
        room = 0 if ops.clock_is_off else self._limits.operations_in_flight
        unsent, current = 0, None
        committed: list[ClientWrite] = []
        for write in writes:
            if write.commit:
                committed.append(write)
                continue
            in_flight = len(ops.table) + unsent
            if in_flight >= room or ops.now >= write.deadline_us or write.timestamp >= future:
                is_refused = self._refuse_at_once(origin, [write], in_flight)
                assert is_refused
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
        if committed:
            for commit in units(committed):
                self.commits.start(origin, commit)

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
            self._forward(origin, [write], route, _NO_REPLICA)
        elif not replica.has_fetched(write.key) or (
            write.remote and operation.requires_read and not replica.has_fetched_reaped(write.key)
        ):
            # The local data for this write was not prefetched, because the topology has just
            # changed or the write's quorum read has just ended. Forward the write to this node
            # itself, so that the next iteration of the loop fetches the data.
            self.forwards.forward(origin, write, replica.number)
        elif replica.refuses and replica.refusal(is_delete=operation.frees_space, write=write):
            self._forward(origin, [write], route, no_space(self._limits))
        elif write.keyspace.max_bytes and (why := limit_refusal(replica, write)):
            self._refuse(origin, write, why)
        elif replica.proofs.lost.reports and not write.remote and self._may_need_lost(write):
            self._read_first(origin, write)
        elif not (route.can_meet_w and self._ops.reachable >= route.peers) and (
            failure := self._quorum_refusal(write, route, self._ops.nearest(route.counted))
        ):
            self._ops.answer(origin, failure)
        else:
            return self._coordinate(origin, write, route)
        return None

    def _coordinate(
        self, origin: int, write: ClientWrite, route: WriteRoute
    ) -> AppliedWrite | None:
        """Apply a write that has passed the checks of `_apply`, and return as that does."""
        try:
            if (applied := self._replica.coordinate(write, self._ops.now)) is None:
                self._read_first(origin, write)
        except UncheckedRecord:
            self._forward(origin, [write], route, _UNCHECKED)
        except UnreadableRecord:
            return self._on_unreadable(origin, write, route)
        except (InvalidWrite, RecordLimitExceeded) as exc:
            self._ops.answer(origin, _invalid(write, exc))
        else:
            return applied
        return None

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
        if type(operation) is Increment:
            if first := self._preferred(write, operation):
                self.forwards.forward(origin, write, first, is_optional=True)
                return True
            if is_member(write.key):
                operation.stamps_field = not self._levels.lacking(FeatureLevel.INCREMENT_STAMPS)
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
        if self._clears_damage(write, route):
            return self._apply(origin, write, route)
        self._forward(origin, [write], route, _UNREADABLE)
        return None

    def _clears_damage(self, write: ClientWrite, route: WriteRoute) -> bool:
        """Empty a damaged record if a write may overwrite it, and return whether it may."""
        is_only_copy = len(route.holders) == 1
        if is_only_copy and not write.operation.is_explicit and self._replica.is_damaged(write.key):
            self._replica.replace_damaged(write.key, EMPTY)
            return True
        return False

    def _read_first(self, origin: int, write: ClientWrite) -> None:
        self._read(_read_for(write), partial(self._on_read, origin, write))

    def _on_read(
        self, origin: int, write: ClientWrite, record: Record | None, is_complete: bool
    ) -> None:
        if isinstance(result := self._after_read(write, record, is_complete), ClientWrite):
            self.start(origin, (result,))
        else:
            self._ops.answer(origin, result)

    def _after_read(
        self, write: ClientWrite, record: Record | None, is_complete: bool
    ) -> ClientWrite | PutResult | Failure:
        """Return a write with the record that its quorum read has found, or its result if it ends
        here. `record` is None if the read failed.
        """
        operation, now_ms = write.operation, write.moment.at_ms or self._ops.wall_ms
        if not (record and record.versions) and self._may_need_lost(write):
            return refused(write, ErrorCode.CORRUPT_DATA, LOSS, reason=Reason.DATA_LOST)
        if record is None:
            if operation.requires_read:
                return refused(write, *_READ_FAILED)
            record = EMPTY
        elif (outcome := operation.outcome_without_write(write, record, now_ms)) is not None:
            return PutResult(write.id, b"", (), *outcome)
        elif operation.requires_read:
            for version in record.versions:
                self._ops.out.touched.append((write.key, version.value))
        return write._replace(remote=RemoteRecord(record, is_complete))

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

    # ---- commits -------------------------------------------------------------------------

    def _prepare_commit(self, origin: int, writes: list[ClientWrite]) -> PreparedCommit | None:
        """Prepare the writes that this node replicates, and plan to forward the others.

        Returns None if the commit was refused, or must read first.
        """
        ops, replica = self._ops, self._replica
        # A commit that this node has forwarded to itself is already among the operations in flight.
        in_flight = 0 if origin == -replica.number else len(ops.table)
        if self._refuse_at_once(origin, writes, in_flight):
            return None
        writes = [ops.with_current_keyspace(write) for write in writes]
        own = [write for write in writes if ops.routes.of_write(write).is_holder]
        commit, why = PreparedCommit(), None
        if not all(map(self._has_data, own)):
            forward = partial(self.forwards.forward_all, origin)
            commit.forwards += [partial(forward, x, replica.number) for x in self._by_replicas(own)]
        elif found := self._try_commit(own, commit.prepared):
            replica.withdraw(commit.prepared)
            commit.prepared.clear()
            if isinstance(found, Failure):
                self._refuse_all(origin, writes, found)
                return None
            if isinstance(found, list):
                self._read_for_commit(origin, writes, found)
                return None
            why = found
        else:
            commit.batches = self._batches_of(origin, own, commit.prepared)
        for group in self._by_replicas(writes if why or len(own) < len(writes) else ()):
            route = ops.routes.of_write(group[0])
            if obstacle := why if route.is_holder else _NO_REPLICA:
                commit.forwards.append(partial(self._forward, origin, group, route, obstacle))
        return commit

    def _by_replicas(self, writes: Sequence[ClientWrite]) -> list[list[ClientWrite]]:
        groups: dict[frozenset[NodeNumber], list[ClientWrite]] = {}
        for write in writes:
            groups.setdefault(frozenset(self._ops.routes.of_write(write).holders), []).append(write)
        return [*groups.values()]

    def _has_data(self, write: ClientWrite) -> bool:
        """Return whether the local data for a write was prefetched for this turn."""
        needs_trace = write.remote is not None and write.operation.requires_read
        return self._replica.has_fetched(write.key) and (
            not needs_trace or self._replica.has_fetched_reaped(write.key)
        )

    def _try_commit(
        self, writes: list[ClientWrite], prepared: list[PreparedWrite]
    ) -> Failure | _Obstacle | list[ClientWrite]:
        """Check writes as `_apply` would, and add them to `prepared` instead of applying them.

        Returns:
            The failure for all of them, or the reason why another replica must coordinate them, or
            else those that must read the other replicas first.
        """
        ops, replica, unread = self._ops, self._replica, []
        if len({write.key for write in writes}) < len(writes):
            return refused(writes[0], *_TWICE)
        for write in writes:
            route, is_delete = ops.routes.of_write(write), write.operation.frees_space
            if replica.refuses and replica.refusal(is_delete=is_delete, write=write):
                return no_space(self._limits)
            if write.keyspace.max_bytes and (why := limit_refusal(replica, write)):
                return refused(write, *why)
            if not (route.can_meet_w and ops.reachable >= route.peers) and (
                failure := self._quorum_refusal(write, route, ops.nearest(route.counted))
            ):
                return failure
            if len(route.holders) == 1:
                self._clears_damage(write, route)
            is_lost = (
                replica.proofs.lost.reports and not write.remote and self._may_need_lost(write)
            )
            try:
                if is_lost or (found := replica.prepare(write, ops.now)) is None:
                    unread.append(write)
                else:
                    prepared.append(found)
            except UnreadableRecord as exc:
                return _UNCHECKED if isinstance(exc, UncheckedRecord) else _UNREADABLE
            except (InvalidWrite, RecordLimitExceeded) as exc:
                return _invalid(write, exc)
        return unread

    def _read_for_commit(
        self, origin: int, writes: list[ClientWrite], unread: list[ClientWrite]
    ) -> None:
        """Read the keys of some writes, and start the whole commit again when all reads end."""
        results: dict[int, ClientWrite | PutResult | Failure] = {}

        def on_read(write: ClientWrite, record: Record | None, is_complete: bool) -> None:
            results[write.id] = self._after_read(write, record, is_complete)
            if len(results) < len(unread):
                return
            if failures := [each for each in results.values() if isinstance(each, Failure)]:
                self._refuse_all(origin, writes, failures[0])
                return
            after = [results.get(each.id, each) for each in writes]
            if ended := [each for each in after if isinstance(each, PutResult)]:
                self._ops.answer_writes(origin, ended)
            self.start(origin, [each for each in after if isinstance(each, ClientWrite)])

        for write in unread:
            self._read(_read_for(write), partial(on_read, write))

    def _batches_of(
        self, origin: int, writes: list[ClientWrite], prepared: list[PreparedWrite]
    ) -> list[WriteOp]:
        ops, found = self._ops, []
        applied = {each.key: each.applied for each in prepared}
        for group in self._by_replicas(writes):
            batches: dict[Hashable, WriteOp] = {}
            for write in group:
                if write.keyspace.max_bytes and write.operation.requires_read:
                    ops.usage.on_use(origin, write.key, write.keyspace)
                op = batches.get((route := ops.routes.of_write(write)).batch)
                if op is None or len(op.writes) == _BATCH_MAX:
                    op = batches[route.batch] = self._new_batch(origin, route)
                    op.ring_key = group[0].key
                    found.append(op)
                op.writes.append(write)
                op.applied.append(applied[write.key])
        return found

    # ---- on other nodes ------------------------------------------------------------------

    def _forward(
        self, origin: int, writes: list[ClientWrite], route: WriteRoute, why: _Obstacle
    ) -> None:
        """Find another coordinator for writes that this node cannot apply as a replica.

        `writes` is a single write, or those of a commit that have the same replicas. The first one,
        whose route is `route`, decides for all. The order of preference is a healthy replica, a
        fallback node (which may be this one), and a suspected replica. If there is none, the writes
        are refused for the reason `why`.
        """
        ops, number = self._ops, self._replica.number
        writes = [each._replace(remote=None) for each in writes]
        write, may_forward = writes[0], origin >= 0
        near = [node for node in ops.nearest_holders(write, route.counted) if node != number]
        has_healthy = bool(near) and ops.is_healthy(near[0])
        if not route.is_holder and not (may_forward and has_healthy):
            spare = filter(ops.can_coordinate, ops.fallbacks(write.key, route.counted))
            fallbacks = [*spare][: write.keyspace.copies]
            is_sloppy = all(each.keyspace.sloppy for each in writes)
            if may_forward and is_sloppy and fallbacks and number not in fallbacks:
                near = fallbacks
            elif is_sloppy and self._apply_as_fallback(origin, writes, route):
                return
            elif has_healthy:
                why = _WRONG_NODE
        if may_forward and near:
            self.forwards.forward_all(origin, writes, near[0])
        else:
            self._refuse_all(origin, writes, refused(write, *why))

    def _has_space(self, write: ClientWrite) -> bool:
        """Return whether enough replicas have space for a write, according to their reports."""
        replica = self._replica
        partition = partition_of_key(write.key, replica.topology.partition_bits)
        scope = write.scope or node_scope(replica.topology, replica.number)
        return not replica.space.why_full(write.keyspace, [partition], scope)

    def _apply_as_fallback(self, origin: int, writes: list[ClientWrite], route: WriteRoute) -> bool:
        """Coordinate the writes of `_forward` as the fallback node for an unreachable replica.

        Returns False if this node may not do so, and True if the writes were started or refused.
        """
        ops, replica = self._ops, self._replica
        healthy = [node for node in route.counted if ops.is_healthy(node)]
        near = ops.neighbors(replica.number, route.counted)
        away = [node for node in by_need(route.quorums, near) if node not in healthy]
        away += [node for node in near if node in ops.wrong_clocks]
        if not away or any(write.operation.requires_replica for write in writes):
            return False
        if not all(self._fallback.can_coordinate(away[0], write.key) for write in writes):
            return False
        if failure := next(filter(None, (self._hint_refusal(w, healthy) for w in writes)), None):
            self._refuse_all(origin, writes, failure)
            return True
        for write in writes:
            try:
                applied = self._fallback.coordinate(write, away[0])
            except UnreadableRecord:
                self._refuse(origin, write, _UNREADABLE)
            except HintsFull:
                self._refuse(origin, write, no_space(self._limits))
            except (InvalidWrite, RecordLimitExceeded) as exc:
                ops.answer(origin, _invalid(write, exc))
            else:
                op = self._new_batch(origin, ops.routes.of_write(write))
                op.writes, op.applied, op.ring_key = [write], [applied], writes[0].key
                op.acks.add_fallback(away[0], replica.number)
                self.replication.start(op)
        return True

    # ---- refusals ------------------------------------------------------------------------

    def _hint_refusal(self, write: ClientWrite, healthy: list[NodeNumber]) -> Failure | None:
        """Return the failure for a write that this node cannot begin as a fallback node."""
        if self._replica.refusal(is_delete=write.operation.frees_space, write=write) is not None:
            return refused(write, *no_space(self._limits))
        if write.keyspace.max_bytes and (why := limit_refusal(self._replica, write)):
            return refused(write, *why)
        return self._quorum_refusal(write, self._ops.routes.of_write(write), healthy)

    def _quorum_refusal(
        self, write: ClientWrite, route: WriteRoute, near: list[NodeNumber]
    ) -> Failure | None:
        """Return a failure unless the reachable replicas `near` and the fallback nodes meet w."""
        away = [node for node in by_need(route.quorums, route.counted) if node not in near]
        missing = lacking(route.quorums, near)
        if missing and write.keyspace.sloppy:
            spare = self._ops.fallbacks(write.key, route.counted)
            for node in away:
                if candidates := self._ops.neighbors(node, spare):
                    spare.remove(candidates[0])
                    near = [*near, node]
            missing = lacking(route.quorums, near)
        if not missing:
            return None
        count = progress(route.quorums, near)
        text = f"write quorum not met: {count} required replicas are reachable"
        text = self._ops.naming_down(text, away)
        return refused(write, ErrorCode.UNAVAILABLE, text, reason=Reason.TOO_FEW_REPLICAS)

    def _refuse_at_once(self, origin: int, writes: list[ClientWrite], in_flight: int) -> bool:
        """Refuse writes with one deadline if one of them cannot start now. Return whether so."""
        ops, limits, write = self._ops, self._limits, max(writes, key=attrgetter("timestamp"))
        failure = refuse(
            write, in_flight=in_flight, limits=limits, now=ops.now, clock_is_off=ops.clock_is_off
        ) or refuse_skew(write, self._replica.clock, wall_ms=ops.wall_ms, limits=limits)
        if failure is not None:
            self._refuse_all(origin, writes, failure)
        return failure is not None

    def _refuse(
        self, origin: int, write: ClientWrite, why: _Obstacle, reason: Reason = Reason.OTHER
    ) -> None:
        self._ops.answer(origin, refused(write, *why, reason=reason))

    def _refuse_all(self, origin: int, writes: list[ClientWrite], failure: Failure) -> None:
        for write in writes:
            self._ops.answer(origin, failure._replace(id=write.id))


def _read_for(write: ClientWrite) -> ClientGet:
    """Return the quorum read that precedes a write."""
    keyspace = write.keyspace
    seen = write.seen if write.operation.requires_read else NOTHING_SEEN
    get = ClientGet(0, write.key, keyspace, keyspace.r, write.deadline_us, seen, b"", False)
    return get if write.scope is None else get._replace(scope=write.scope._replace(needed=0))


def _invalid(write: ClientWrite, exc: InvalidWrite | RecordLimitExceeded) -> Failure:
    if isinstance(exc, RecordLimitExceeded):
        text = f"the write would give the key {exc}: read the key and merge its siblings first"
        reason = Reason.TOO_MANY_SIBLINGS
    else:
        text, reason = str(exc), exc.reason
    code = ErrorCode.UNAVAILABLE if isinstance(exc, FutureRecord) else ErrorCode.INVALID_REQUEST
    return refused(write, code, text, reason=reason)
