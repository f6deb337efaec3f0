"""What a change of a cluster's members would move, and how nodes are asked for that.

Tests: tests/unit/client/admin/test_plans.py.
Source: docs/client.md.
Left out: having it done (`changing`).
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from kvclient._admin.transfers import Transfers, transfers_of
from kvclient._transport.topology_change import OLD, PAUSES_S, SILENT_S, listed, places, told
from kvclient._transport.unary import first_answer
from kvclient.errors import InvalidRequest, Unavailable
from kvproto import kv_pb2 as pb
from kvproto.change_syntax import AND, read_changes
from kvproto.status import Code, StreamEnded

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

LEAST_S = 0.25
"""For what copies wait for, however late it is."""
_REFUSALS = {Code.INVALID_ARGUMENT, Code.NOT_FOUND}


@dataclass(frozen=True, slots=True)
class NodePlan:
    """What a plan means for one node.

    Attributes:
        copies_before: of partitions, that it holds.
        copies_after: that it will hold.
        bytes_received: about so many.
        free_after: bytes of its disk.
    """

    copies_before: int
    copies_after: int
    bytes_received: int
    free_after: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What changes would move. All but the copies is estimated.

    Attributes:
        epoch: of the topology that it was made for.
        copies: of partitions, that move.
        copies_total: that there are.
        bytes: that move.
        seconds: that it takes while nobody asks anything.
        seconds_busy: while clients are served.
        memory: bytes that a node which receives may take beside what it has; 0: not told.
        by_node: what each node gets and gives.
        warnings: what may fail meanwhile, and what it costs.
        changes: what is to be changed.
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


def changes_of(wanted: tuple[str, ...]) -> list[pb.Change]:
    """Return changes from their words. Raises: TypeError, InvalidRequest."""
    for each in wanted:
        if not isinstance(each, str):
            raise TypeError(f"a change must be a str, got {type(each).__name__}")
    try:
        return read_changes(shlex.split(f" {AND} ".join(wanted)))
    except ValueError as fault:
        raise InvalidRequest(str(fault)) from None


def wanted_by(given: Plan | str) -> tuple[Sequence[pb.Change], int]:
    """Return the changes that are meant, and the epoch that they are for; 0: any."""
    return (given.changes, given.epoch) if isinstance(given, Plan) else (changes_of((given,)), 0)


async def ask(cluster: ClusterConnection, wanted: list[pb.Change], timeout_s: float) -> Plan:
    """Return what changes would move. Raises: InvalidRequest, PermissionDenied, Unavailable."""
    request = pb.ChangeTopologyRequest(changes=wanted, cluster_id=cluster.cluster_id)

    async def question(address: str, left_s: float) -> pb.TopologyPlan | InvalidRequest:
        try:
            return await cluster.asker.ask(
                address, "PlanTopology", request, pb.TopologyPlan, left_s
            )
        except StreamEnded as ended:
            if ended.status.code in _REFUSALS:
                return InvalidRequest(ended.status.details)
            if ended.status.code is Code.UNIMPLEMENTED:
                raise StreamEnded(Code.UNIMPLEMENTED, OLD) from ended
            raise

    try:
        answer = await first_answer(
            places(cluster), question, timeout_s, stagger_s=SILENT_S, pauses_s=PAUSES_S
        )
    except Unavailable as nobody:
        replies = told(cluster, nobody.replies)
        raise Unavailable(f"no node can plan this: {listed(replies)}", replies=replies) from None
    if isinstance(answer, InvalidRequest):
        raise answer
    return _plan_of(answer, wanted)


def _plan_of(told: pb.TopologyPlan, wanted: list[pb.Change]) -> Plan:
    return Plan(
        epoch=told.epoch,
        copies=told.copies,
        copies_total=told.copies_total,
        bytes=told.bytes,
        seconds=told.seconds_idle,
        seconds_busy=told.seconds_busy,
        memory=told.memory_bytes,
        by_node={
            each.node: NodePlan(
                each.copies_before, each.copies_after, each.bytes_received, each.free_after
            )
            for each in told.nodes
        },
        warnings=tuple(told.warnings),
        changes=tuple(wanted),
    )


async def transfers(cluster: ClusterConnection, timeout_s: float) -> Transfers:
    """Return what moves, as the member says that knows the newest topology. Raises: Unavailable."""
    deadline = asyncio.get_running_loop().time() + timeout_s
    asked = pb.GetTopologyRequest()
    answers = await cluster.ask_members("GetTopology", asked, pb.Topology, timeout_s)
    known = {node: answer for node, answer in answers.items() if answer is not None}
    if not known:
        raise Unavailable(f"none of {len(answers)} nodes answered in {timeout_s:g} s")
    node = max(known, key=lambda each: known[each].epoch)
    cluster.on_topology(known[node])
    found = transfers_of(known[node])
    place = next((each.address for each in known[node].members if each.id == node), None)
    if found.is_over or place is None:
        return found
    left_s = max(LEAST_S, deadline - asyncio.get_running_loop().time())
    planned = pb.ChangeTopologyRequest(cluster_id=cluster.cluster_id)
    told = await cluster.asker.said_by(place, "PlanTopology", planned, pb.TopologyPlan, left_s)
    return found if told is None else replace(found, waits=tuple(told.waiting))
