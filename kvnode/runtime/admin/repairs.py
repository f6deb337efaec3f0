"""The calls of `kvnode.v1.Cluster` for convergence, repair and tombstone diagnostics.

Responses show this node's own view at one instant. Requested work starts in the next iteration of
the node's main loop, and obeys the rate limits on background work. See
docs/internals/anti-entropy.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import grpc

from kvnode.core.base.batch import Family
from kvnode.core.jobs.antientropy.repair import Repair, RepairPair, RepairPairState
from kvnode.core.jobs.reaping.reaper import ReapBlocker
from kvnode.core.keys import Partition, StorageKey, is_part
from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.core.ring.rights import Role
from kvnode.core.ring.vacancies import under_replicated
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.counter_cleanup import closable_at
from kvnode.core.versions.types.table import has_header, is_absence, type_of
from kvnode.runtime.access.audit import note
from kvnode.runtime.admin.convergence import Context, ConvergenceCalls, Metric
from kvnode.runtime.clients.codec import STATUSES
from kvnode.runtime.clients.requests import Read
from kvnode.runtime.clients.rights.permits import require, require_somewhere
from kvnode.runtime.clients.validation import InvalidOperation, Validator, name_node
from kvnode.runtime.clock import now_us, wall_ms
from kvnode.runtime.grpc_wire import UnaryMethod, abort_call, parsed
from kvnode.storage.port import Engine
from kvproto import kv_pb2

_HAS_HINTS = "it holds hints"
_MAY_HAVE_HINTS = "it holds hints, or has not reported yet that it holds none"


class RepairCalls:
    """Reports and controls a node's anti-entropy."""

    def __init__(
        self,
        node: Node,
        validator: Validator,
        engine: Engine,
        hints: ConvergenceCalls,
        *,
        node_id: str,
        wake: Callable[[], None],
        why_blocked: Callable[[], str] = str,
    ) -> None:
        """Create the handlers. `wake` schedules an iteration of the node's main loop, and
        `why_blocked` returns why the store cannot be used, or "".
        """
        self._why_blocked = why_blocked
        self._node = node
        self._validator = validator
        self._engine = engine
        self._hints = hints
        self._id = node_id
        self._wake = wake
        self._repair = Repair(node.background.schedule, node.background.holdings)

    def unary(self) -> dict[str, UnaryMethod]:
        """Return the handlers by method name."""
        return {
            "GetConvergence": self._get_convergence,
            "StartRepair": self._start_repair,
            "GetRepair": self._get_repair,
            "CancelRepair": self._cancel_repair,
            "WhyNotReaped": self._why_not_reaped,
        }

    # ---- convergence ---------------------------------------------------------------------

    def convergence(self) -> kv_pb2.Convergence:
        """Return this node's pending background work and Merkle roots. Costs O(partitions)."""
        background, topology = self._node.background, self._node.topology
        convergence = background.convergence()
        answer = kv_pb2.Convergence(
            node=self._id,
            epoch=topology.epoch,
            hints=[each for each in self._hints.hints().ledgers if each.pending],
            unproven=convergence.unproven,
            unknown=convergence.unknown,
            exchanges=convergence.in_flight,
            under_replicated=under_replicated(topology),
            incarnation=self._node.replica.actor,
            now_us=now_us(),
            comparisons=[
                kv_pb2.Comparison(partition=partition, peer=peer, began_us=line.began_at)
                for peer, partition, line in background.schedule.progress
                if line.completed
            ],
        )
        trees, number = background.holdings.trees, self._node.number
        for n in sorted({keyspace.n for keyspace in topology.keyspaces}):
            for partition, row in enumerate(topology.owner_numbers):
                if number in row[:n] and trees.is_known(Partition(partition)):
                    answer.partition.append(partition)
                    answer.n.append(n)
                    # This Merkle root covers all keyspaces with a replication factor of at least n,
                    # because each of the first n replicas stores all of them.
                    answer.root.append(trees.root(Partition(partition), n))
        return answer

    async def _get_convergence(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.GetConvergenceRequest, data, context)
        if why := self._why_blocked():  # Its Merkle roots may cover writes that are not durable.
            await context.abort(grpc.StatusCode.UNAVAILABLE, why)
        if request.kick:
            try:
                require_somewhere((Role.READ, Role.WRITE), "start hint delivery and anti-entropy")
            except InvalidOperation as refused:
                await abort_call(context, STATUSES[refused.code], str(refused), refused.reason)
            self._node.handoff.hurry()
            self._node.background.schedule.kick(now_us())
            self._wake()
        return self.convergence().SerializeToString()

    # ---- repair --------------------------------------------------------------------------

    def repair(self) -> kv_pb2.Repair:
        """Return the latest repair's progress, and prioritize its remaining Merkle tree
        comparisons.
        """
        parts = self._repair.poll(now_us(), wall_ms())
        self._wake()
        return kv_pb2.Repair(
            node=self._id,
            state=self._repair.state.value,
            began_ms=self._repair.began_ms,
            ended_ms=self._repair.ended_ms,
            lines=[self._line(part) for part in parts],
            why_blocked=self._why_blocked(),
        )

    def _line(self, part: RepairPair) -> kv_pb2.RepairLine:
        is_reached = part.peer in self._node.coordinator.reachable
        return kv_pb2.RepairLine(
            partition=part.partition,
            peer=name_node(self._validator, part.peer),
            state=part.state.value
            if is_reached or part.state is RepairPairState.DONE
            else "unreached",
            differing=part.differing,
            mended=part.repaired,
        )

    async def _start_repair(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.StartRepairRequest, data, context)
        partitions = self._node.topology.partitions
        for number in request.partitions:
            if number >= partitions:
                text = f"partition must be 0 to {partitions - 1}, got {number}"
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
        self._repair.start(frozenset(request.partitions), now_us(), wall_ms())
        note("repair", "begun", request)
        return self.repair().SerializeToString()

    async def _get_repair(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.GetRepairRequest, data, context)
        return self.repair().SerializeToString()

    async def _cancel_repair(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.CancelRepairRequest, data, context)
        self._repair.poll(now_us(), wall_ms())
        self._repair.cancel(wall_ms())
        note("repair", "cancelled")
        return self.repair().SerializeToString()

    # ---- why a tombstone has not been purged ---------------------------------------------

    async def _why_not_reaped(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.WhyNotReapedRequest, data, context)
        try:
            read = self._validator.get(Read(request.keyspace, request.key))
            if is_part(read.key):
                require(Role.READ, read.keyspace.name)
        except InvalidOperation as refused:
            await abort_call(context, STATUSES[refused.code], str(refused), refused.reason)
            raise
        owners = self._node.fallback.owners_of(read.key)
        answer = kv_pb2.WhyNotReapedResponse(node=self._id, owner=self._node.number in owners)
        if answer.owner:
            self._explain_tombstone(answer, read.key)
        return answer.SerializeToString()

    def _explain_tombstone(self, answer: kv_pb2.WhyNotReapedResponse, key: StorageKey) -> None:
        (found,) = self._engine.multi_get(Family.RECORDS, [key])
        if found is None:
            answer.state = "none"
            return
        try:
            record: Record | None = decode(key, found) if isinstance(found, bytes) else None
        except DamagedRecord:
            record = None
        if record is None:
            answer.state = "unreadable"
            return
        answer.state = self._state_of(record)
        background = self._node.background
        if answer.state in ("counter", "typed"):
            answer.waits_for.extend(self._cleanup_obstacles(key, record))
        elif answer.state == "ready":
            obstacles = background.reaper.proof.obstacles(key, record)
            answer.waits_for.extend(map(self._obstacle, obstacles))
            if type_of(record).is_convergent and not obstacles:
                holders = background.reaper.hint_holders()
                answer.waits_for.extend(self._described((n, _MAY_HAVE_HINTS) for n in holders))
            answer.state = "waits" if answer.waits_for else "ready"

    def _cleanup_obstacles(self, key: StorageKey, record: Record) -> list[kv_pb2.ReapObstacle]:
        """Return what a counter or a typed key that is gone waits for to become a tombstone."""
        cleanup, state = self._node.background.record_cleanup, COUNTER.state_of(record.versions)
        found = cleanup.obstacles() + [(node, _HAS_HINTS) for node in cleanup.hint_holders()]
        sweep_ms, now_ms = state.sweep_due(), wall_ms()
        due_ms = sweep_ms or closable_at(state) or 0
        first = self._node.fallback.owners_of(key)[0]
        if (wait_ms := due_ms + cleanup.grace_ms - now_ms) > 0:
            has_writers = due_ms > now_ms and state.totals.of
            why = "a client may still increment it" if has_writers else "grace period"
            found.insert(0, (first, f"{why}: cleanup is due in {wait_ms // 1000 + 1:,} s"))
        if sweep_ms is not None:
            work = "it is removing the key's members, or starts to in its next round"
        else:
            work = f"it cleans the {'key' if state.header else 'counter'} up in its next round"
        return self._described(found or [(first, work)])

    def _described(self, found: Iterable[tuple[NodeNumber, str]]) -> list[kv_pb2.ReapObstacle]:
        return [
            kv_pb2.ReapObstacle(node=name_node(self._validator, node), why=why)
            for node, why in found
        ]

    def _state_of(self, record: Record) -> str:
        now_ms = wall_ms()
        if not all(version.is_absence(now_ms) for version in record.versions):
            if not is_absence(record, now_ms):
                return "value"
            return "typed" if has_header(record) else "counter"
        return "ready" if self._node.background.reaper.is_over(record, now_ms) else "recent"

    def _obstacle(self, obstacle: ReapBlocker) -> kv_pb2.ReapObstacle:
        return kv_pb2.ReapObstacle(
            node=name_node(self._validator, obstacle.node),
            why=_why(obstacle),
            lacks=[f"{lack.actor:016x}:{lack.needed} (at {lack.floor})" for lack in obstacle.lacks],
        )

    # ---- metrics -------------------------------------------------------------------------

    def metrics(self) -> Iterable[Metric]:
        """Yield the anti-entropy and cleanup metrics. This runs outside the node's thread."""
        background = self._node.background
        progress, proofs = background.schedule.progress, background.holdings.proofs
        under_way = background.schedule.exchanges_in_flight
        yield (
            "gauge",
            "exchanges_under_way",
            ("Anti-entropy repair sessions (exchanges) in progress."),
            float(under_way),
        )
        yield (
            "counter",
            "exchanges",
            ("Anti-entropy repair sessions (exchanges) started because Merkle roots differed."),
            float(progress.exchanges),
        )
        yield (
            "counter",
            "exchange_keys_differing",
            ("Keys that anti-entropy found to differ between replicas."),
            float(progress.differing),
        )
        yield (
            "counter",
            "exchange_keys_mended",
            ("Keys repaired by anti-entropy."),
            float(progress.repaired),
        )
        narrowed = float(progress.narrowed)
        yield (
            "counter",
            "exchange_digest_comparisons",
            ("Digest comparisons of large collections during anti-entropy."),
            narrowed,
        )
        unproven = float(len(proofs.unproven))
        yield (
            "gauge",
            "partitions_unproven",
            (
                "Partitions in which this node may be missing writes, and so does not count "
                "towards read quorums."
            ),
            unproven,
        )
        tombstones = float(background.reaper.tombstones)
        yield (
            "gauge",
            "tombstones",
            ("Tombstones that are due for removal, but that a replica still needs."),
            tombstones,
        )
        yield (
            "counter",
            "reaped",
            ("Tombstones that were garbage-collected (reaped)."),
            float(background.reaper.reaped),
        )
        yield (
            "counter",
            "counter_folds",
            "Counters whose ended writers this node has folded into one sum or into a tombstone.",
            float(background.record_cleanup.folds),
        )
        yield (
            "counter",
            "counters_reaped",
            "Deleted or expired counters that were garbage-collected (reaped).",
            float(background.reaper.reaped_counters),
        )
        known = float(background.reaper.expiry.remembered)
        yield (
            "gauge",
            "reaped_remembered",
            (
                "Keys whose tombstones were garbage-collected, and that are remembered so that a "
                "late hint cannot bring the deleted value back."
            ),
            known,
        )
        cleaned = float(background.cleanup.cleaned)
        yield "counter", "cleaned", "Records of dropped keyspaces that were removed.", cleaned
        given_up = float(background.cleanup.given_up)
        yield (
            "counter",
            "copies_given_up",
            ("Partition replicas dropped after rebalancing."),
            given_up,
        )


def _why(obstacle: ReapBlocker) -> str:
    if not obstacle.has_reported:
        return "no anti-entropy exchange with it since the last topology change"
    if not obstacle.is_proven:
        return "unproven"
    if obstacle.lacks:
        return "it was missing writes at the last anti-entropy exchange"
    return (
        "the key was written conditionally, and this replica must first complete anti-entropy "
        "exchanges with all other replicas of the partition"
    )
