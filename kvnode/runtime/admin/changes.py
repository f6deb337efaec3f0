"""The calls of `kvnode.v1.Cluster` that plan and make topology changes.

Invariants:
- The caller learns the result of a change by its deadline at the latest.
- A change that was reported as impossible is never applied.
- A change is not proposed after its `until_ms`, so a request that its caller has given up cannot
  follow the caller's later changes.

kvnode.core.ring.changes defines the changes, and the members agree on them in
kvnode.core.membership.paxos.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import grpc

from kvnode.core.jobs.antientropy.streaming import RECORD_S
from kvnode.core.jobs.rebalance.blockers import waiting
from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.messages.events import Instant
from kvnode.core.node import Node
from kvnode.core.ring.changes import Change
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.member_status import ClusterView
from kvnode.core.ring.membership import AddNode, ReplaceNode
from kvnode.core.ring.plans import plan
from kvnode.runtime.access.audit import note
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.admin.change_codec import check_new_regions, decode_changes, joining_nodes_of
from kvnode.runtime.admin.joining_nodes import JoiningNode, NotRunning, meet
from kvnode.runtime.admin.users import UserCalls, is_own_password, require_right
from kvnode.runtime.clients.codec import STATUSES
from kvnode.runtime.clients.validation import InvalidOperation
from kvnode.runtime.clock import machine_ms, now_us
from kvnode.runtime.grpc_wire import UnaryMethod, abort_call, parsed
from kvnode.storage.tuning import Tuning
from kvproto import kv_pb2
from kvproto.formats.reasons import Reason

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes

_ID_BYTES = 16
_USUAL_S = 10.0
_SPARE_S = 0.2
"""The seconds of the caller's timeout that are reserved for sending the response."""
_CODES = {
    ProposalResult.IMPOSSIBLE: grpc.StatusCode.INVALID_ARGUMENT,
    ProposalResult.UNKNOWN: grpc.StatusCode.NOT_FOUND,
    ProposalResult.STALE: grpc.StatusCode.ABORTED,
    ProposalResult.UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
    ProposalResult.UNCERTAIN: grpc.StatusCode.DEADLINE_EXCEEDED,
}


class _Validity(NamedTuple):
    """The limits within which a request may be proposed, as in `ChangeTopologyRequest`."""

    until_ms: int
    absent_in: int


class ChangeCalls:
    """Handles the topology change requests that one node receives."""

    def __init__(
        self,
        node: Node,
        *,
        why_isolated: Callable[[], str],
        wake: Callable[[], None],
        gate: Gate | None = None,
    ) -> None:
        """Create the handlers.

        Args:
            node: The node's core state machine.
            why_isolated: Returns why this node is not part of a live cluster, or "".
            wake: Schedules an iteration of the node's main loop.
            gate: Provides the certificate for connecting to joining nodes. None without TLS.
        """
        self._users = UserCalls(node, gate)
        self._tls = None if gate is None else gate.certificates.as_client
        self._node = node
        self._why_isolated = why_isolated
        self._wake = wake

    def unary(self) -> dict[str, UnaryMethod]:
        """Return the handlers by method name."""
        own: dict[str, UnaryMethod] = {"ChangeTopology": self._change, "PlanTopology": self._plan}
        return own | self._users.unary()

    async def _change(self, data: bytes, context: Context) -> bytes:
        request = await self._parse(data, context)
        for made in self._node.topology.made:
            # Answer a retry of an applied change before the permission check, because the change
            # may have removed the caller's permission.
            if made.id == request.id:
                return kv_pb2.ChangeTopologyResponse(epoch=made.epoch).SerializeToString()
        validity = _Validity(request.until_ms, request.absent_in_epoch or self._node.topology.epoch)
        request.until_ms = request.absent_in_epoch = 0  # They are no part of the audit entry.
        if not is_own_password(request.changes):
            await self._require_right("change", request, context)
        if why := self._why_isolated():
            await abort_call(context, grpc.StatusCode.UNAVAILABLE, why)
        if len(request.id) != _ID_BYTES:
            text = f"a change needs an id of {_ID_BYTES} bytes"
            await abort_call(context, grpc.StatusCode.INVALID_ARGUMENT, text)
        changes, _ = await self._read(request, context, is_plan=False)
        outcome = await self._execute(request, changes, validity, context)
        note("change", outcome.why or f"made, epoch {outcome.epoch}", request)
        if outcome.result is not ProposalResult.MADE:
            await abort_call(context, _CODES[outcome.result], outcome.why, outcome.reason)
        return kv_pb2.ChangeTopologyResponse(epoch=outcome.epoch).SerializeToString()

    async def _execute(
        self,
        request: kv_pb2.ChangeTopologyRequest,
        changes: tuple[Change, ...],
        validity: _Validity,
        context: Context,
    ) -> ProposalOutcome:
        left_s = context.time_remaining()
        left_s = _USUAL_S if left_s is None else max(0.0, left_s - _SPARE_S)
        if validity.until_ms:
            left_s = min(left_s, (validity.until_ms - machine_ms()) / 1_000)
        pending: asyncio.Future[ProposalOutcome] = asyncio.get_running_loop().create_future()

        def done(outcome: ProposalOutcome) -> None:
            if not pending.done():  # otherwise the call was cancelled
                pending.set_result(outcome)

        ends_at = Instant(now_us() + int(1e6 * left_s))
        proposal = Proposal(request.id, changes, ends_at, done, request.epoch)
        proposal.absent_in = validity.absent_in
        self._node.propose(proposal)
        self._wake()
        try:
            return await pending
        except asyncio.CancelledError:
            # The client may already have reported another node's refusal to its caller.
            if not proposal.is_proposed:
                proposal.ends_at = Instant(now_us())
                self._wake()
            raise

    async def _require_right(
        self, action: str, request: kv_pb2.ChangeTopologyRequest, context: Context
    ) -> None:
        """End the call unless its caller may make the changes.

        This must precede `_read`, which hashes passwords and connects to new nodes.
        """
        try:
            require_right(request.changes)
        except InvalidOperation as refused:
            note(action, "denied", request)
            await abort_call(context, STATUSES[refused.code], str(refused), refused.reason)

    # ---- dry runs (PlanTopology) ---------------------------------------------------------

    async def _plan(self, data: bytes, context: Context) -> bytes:
        """Serve PlanTopology: return how much data the changes would move, without applying them.

        For a request without changes, return the remaining rebalancing work and what it is waiting
        for.
        """
        request = await self._parse(data, context)
        await self._require_right("plan", request, context)
        changes, joining = (
            await self._read(request, context, is_plan=True) if request.changes else ((), [])
        )
        topology, view = self._node.topology, self._view(joining)
        try:
            self._node.proposer.check(changes)
            planned = plan(topology, changes, view)
        except InvalidChange as exc:
            await abort_call(context, _CODES[ProposalResult.IMPOSSIBLE], str(exc), exc.reason)
            raise
        warnings = [*planned.warnings, *(text for each in joining for text in each.warnings)]
        if changes and (why := self._node.proposer.why_undecidable(changes)):
            warnings.append(f"The change cannot be made now: {why}")
        store = Tuning(block_cache=self._node.limits.block_cache_bytes)
        answer = kv_pb2.TopologyPlan(
            epoch=planned.epoch,
            nodes=[kv_pb2.NodePlan(**dataclasses.asdict(each)) for each in planned.nodes],
            copies=planned.copies,
            copies_total=planned.copies_total,
            bytes=planned.bytes,
            seconds_idle=planned.seconds_idle,
            seconds_busy=planned.seconds_busy,
            memory_bytes=store.memory if planned.copies else 0,
            warnings=warnings,
            waiting=waiting(topology, view),
        )
        return answer.SerializeToString()

    def _view(self, joining: Sequence[JoiningNode]) -> ClusterView:
        """Return the status of all members, plus each joining node under its future numeric id."""
        view, number = self._node.rebalancer.view, self._node.topology.next_number
        pending = {number + at: each.status for at, each in enumerate(joining)}
        running = {at: status for at, status in pending.items() if status is not None}
        return dataclasses.replace(
            view,
            statuses={**view.statuses, **running},
            up={*view.up, *pending},
            transfer_bytes_per_s=self._node.limits.transfer_bytes_per_s,
            copy_s=self._copy_s(),
        )

    def _copy_s(self) -> float:
        """Estimate the per-record processing time, in seconds, of streaming one partition
        replica.
        """
        node = self._node
        copies = sum(node.replica.number in row for row in node.topology.owner_numbers)
        records = node.replica.trees.census.records
        return RECORD_S * records / max(1, copies)

    # ---- request parsing -----------------------------------------------------------------

    async def _parse(self, data: bytes, context: Context) -> kv_pb2.ChangeTopologyRequest:
        """Parse a request, and abort the call if it is meant for another cluster."""
        request: kv_pb2.ChangeTopologyRequest = await parsed(
            kv_pb2.ChangeTopologyRequest, data, context
        )
        if request.cluster_id not in (b"", self._node.topology.cluster_id):
            text = f"this node belongs to another cluster, {self._node.topology.name}"
            await abort_call(context, grpc.StatusCode.PERMISSION_DENIED, text, Reason.OTHER_CLUSTER)
        return request

    async def _read(
        self, request: kv_pb2.ChangeTopologyRequest, context: Context, *, is_plan: bool
    ) -> tuple[tuple[Change, ...], list[JoiningNode]]:
        """Decode the changes and check each joining node, or abort the call."""
        try:
            await self._users.hide_passwords(request)
            value_bytes, replicas = self._node.limits.value_bytes, self._node.topology.replicas
            changes = decode_changes(request, value_bytes=value_bytes)
            check_new_regions(changes, replicas=replicas, value_bytes=value_bytes)
            # The checks run at once, so that several absent machines cost only one timeout.
            joining = await asyncio.gather(
                *(self._meet(each, is_plan=is_plan) for each in joining_nodes_of(changes).values())
            )
        except (ValueError, InvalidChange) as exc:
            reason = exc.reason if isinstance(exc, InvalidChange) else Reason.OTHER
            if isinstance(exc, NotRunning):
                reason = Reason.NODE_NOT_RUNNING
            await abort_call(context, grpc.StatusCode.INVALID_ARGUMENT, str(exc), reason)
            raise
        return changes, joining

    async def _meet(self, change: AddNode | ReplaceNode, *, is_plan: bool) -> JoiningNode:
        try:
            return await meet(change, self._node.topology, tls=self._tls)
        except NotRunning as exc:
            if not is_plan:
                raise
            return JoiningNode(None, (f"{exc}. Its free space was not checked",))
