"""Requests the plan for a topology change, and the progress of rebalancing, from the nodes."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from kvclient._admin.transfers import Transfers, transfers_of
from kvclient._transport.topology_change import call_any_node, format_replies, with_node_ids
from kvclient.errors import InvalidRequest, Unavailable, with_reason
from kvproto import kv_pb2 as pb
from kvproto.text.change_syntax import AND, read_changes
from kvproto.transport.status import Code, StreamEnded

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

LEAST_S = 0.25
"""The minimum timeout, in seconds, of the request that asks a node why rebalancing is blocked. It
applies even if the call's deadline has passed.
"""
_REFUSALS = {Code.INVALID_ARGUMENT, Code.NOT_FOUND}


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The effect of a plan on one node.

    Attributes:
        copies_before: The number of partition replicas that the node holds now.
        copies_after: The number of partition replicas that it will hold.
        bytes_received: An estimate of the data that it will receive.
        free_after: An estimate of its free disk space afterwards, in bytes.
    """

    copies_before: int
    copies_after: int
    bytes_received: int
    free_after: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The cost of a topology change. Replica counts are exact; sizes and times are estimates.

    Attributes:
        epoch: The epoch of the topology for which the plan was made.
        copies: The number of partition replicas that will move.
        copies_total: The total number of partition replicas.
        bytes: The amount of data that will move.
        seconds: The duration if the cluster is idle.
        seconds_busy: The duration if the cluster is under load.
        memory: The extra memory that a receiving node may need, in bytes; 0 if not reported.
        by_node: The effect on each node, by node id.
        warnings: Notes on the risks and costs, such as how many nodes may fail during the move.
        changes: The changes that `change` will apply.
    """

    epoch: int
    copies: int
    copies_total: int
    bytes: int
    seconds: int
    seconds_busy: int
    memory: int = 0
    by_node: Mapping[str, NodePlan]
    warnings: tuple[str, ...]
    changes: tuple[pb.Change, ...] = field(repr=False)


def changes_of(changes: tuple[str, ...]) -> list[pb.Change]:
    """Parse changes in the CLI's syntax, or raise TypeError or InvalidRequest."""
    for each in changes:
        if not isinstance(each, str):
            raise TypeError(f"a change must be a str, got {type(each).__name__}")
    try:
        return read_changes(shlex.split(f" {AND} ".join(changes)))
    except ValueError as fault:
        raise InvalidRequest(str(fault)) from None


def changes_and_epoch(given: Plan | str) -> tuple[Sequence[pb.Change], int]:
    """Return the changes to apply, and the topology version (epoch) that they were planned for, or
    0 if any version will do.
    """
    return (given.changes, given.epoch) if isinstance(given, Plan) else (changes_of((given,)), 0)


async def request_plan(
    cluster: ClusterConnection, changes: list[pb.Change], timeout_s: float
) -> Plan:
    """Request a plan from any node, or raise InvalidRequest, PermissionDenied or Unavailable."""
    request = pb.ChangeTopologyRequest(changes=changes, cluster_id=cluster.cluster_id)

    async def attempt(address: str, left_s: float) -> pb.TopologyPlan | InvalidRequest:
        try:
            return await cluster.unary.call(
                address, "PlanTopology", request, pb.TopologyPlan, left_s
            )
        except StreamEnded as ended:
            if ended.status.code in _REFUSALS:
                return with_reason(InvalidRequest(ended.status.details), ended.status.reason)
            raise

    try:
        answer = await call_any_node(cluster, attempt, timeout_s)
    except Unavailable as error:
        replies = with_node_ids(cluster, error.replies)
        raise Unavailable(
            f"no node could compute the plan: {format_replies(replies)}", replies=replies
        ) from None
    if isinstance(answer, InvalidRequest):
        raise answer
    return _plan_of(answer, changes)


def _plan_of(response: pb.TopologyPlan, changes: list[pb.Change]) -> Plan:
    return Plan(
        epoch=response.epoch,
        copies=response.copies,
        copies_total=response.copies_total,
        bytes=response.bytes,
        seconds=response.seconds_idle,
        seconds_busy=response.seconds_busy,
        memory=response.memory_bytes,
        by_node={
            each.node: NodePlan(
                each.copies_before, each.copies_after, each.bytes_received, each.free_after
            )
            for each in response.nodes
        },
        warnings=tuple(response.warnings),
        changes=tuple(changes),
    )


async def transfers(cluster: ClusterConnection, timeout_s: float, *, epoch: int = 0) -> Transfers:
    """Return the transfers according to the member with the newest topology.

    Raises:
        Unavailable: No node responded, or none that has reached `epoch`.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    request = pb.GetTopologyRequest()
    answers = await cluster.call_members("GetTopology", request, pb.Topology, timeout_s)
    known = {node: answer for node, answer in answers.items() if answer is not None}
    if not known:
        raise Unavailable(f"none of {len(answers)} nodes answered in {timeout_s:g} s")
    node = max(known, key=lambda each: known[each].epoch)
    if known[node].epoch < epoch:
        raise Unavailable(f"no node that has epoch {epoch} answered in {timeout_s:g} s")
    cluster.on_topology(known[node])
    found = transfers_of(known[node])
    address = next((each.address for each in known[node].members if each.id == node), None)
    # A cancelled rebalancing is over, but may have left positions vacant (0) that nodes could fill.
    if (found.is_over and all(known[node].walk)) or address is None:
        return found
    left_s = max(LEAST_S, deadline - asyncio.get_running_loop().time())
    planned = pb.ChangeTopologyRequest(cluster_id=cluster.cluster_id)
    response = await cluster.unary.try_call(
        address, "PlanTopology", planned, pb.TopologyPlan, left_s
    )
    return found if response is None else replace(found, waits=tuple(response.waiting))
