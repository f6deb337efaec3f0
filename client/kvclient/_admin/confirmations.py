"""Makes a topology change, and finds the nodes that have not applied it.

A majority decides a change, so a node that is cut off keeps its old users, keyspaces and members
until it reaches the others again.

Invariants:
- A node counts as having applied a change only if it says so itself.
- An unresponsive node delays the call no longer than a dead one, once its peers suspect it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from kvclient._routing.router import Member
from kvclient._transport.topology_change import MadeChange, make
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, StreamEnded

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

CONFIRM_S = 3.0
"""The longest wait, in seconds, for the nodes to apply a change that has been decided."""
GRACE_S = 0.25
"""The wait, in seconds, for a node that the other nodes cannot reach."""
_PAUSE_S = 0.02
"""The first pause, in seconds, before a node is polled again. Each further one is twice as long."""


@dataclass(frozen=True, slots=True)
class ChangeResult:
    """The result of a change of users, keyspaces or members on which the cluster has agreed.

    Data may still have to move, and until it has moved the change can be cancelled.

    Attributes:
        epoch: The epoch of the first topology that includes the change.
        unconfirmed: The nodes that have not applied the change yet, or did not respond. Such a node
            acts on the old settings until it reaches the others, so it may still accept a removed
            user. Nodes that the change adds are not listed.
        stopped: The nodes in `unconfirmed` whose machines refuse connections. Such a node is not
            running, and requests the change from its peers before it serves again.
        changes: The changes, which `wait_changed` compares with the cluster.
    """

    epoch: int
    unconfirmed: tuple[str, ...] = ()
    stopped: tuple[str, ...] = ()
    changes: tuple[pb.Change, ...] = field(default=(), repr=False, compare=False)


async def make_and_confirm(
    cluster: ClusterConnection, changes: Sequence[pb.Change], timeout_s: float, *, epoch: int = 0
) -> ChangeResult:
    """Apply changes as `make` does, and wait briefly until every member has applied them."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    before = {member.number for member in cluster.topology.members}
    made = await make(cluster, changes, timeout_s, epoch=epoch)
    members = [member for member in cluster.topology.members if member.number in before]
    return replace(await confirm(cluster, made, members, deadline), changes=tuple(changes))


async def confirm(
    cluster: ClusterConnection, made: MadeChange, members: Sequence[Member], deadline: float
) -> ChangeResult:
    """Wait briefly, and at most until `deadline`, until the members have applied a change."""
    loop = asyncio.get_running_loop()
    deadline = min(deadline, loop.time() + CONFIRM_S)
    waiting = {member.id: member for member in members}
    peer_states: dict[str, set[str]] = {}
    refusing: set[str] = set()

    async def poll(member: Member) -> None:
        pause_s, request = _PAUSE_S, pb.GetStatusRequest()
        while True:
            try:
                status = await cluster.unary.call(
                    member.address, "GetStatus", request, pb.Status, CONFIRM_S
                )
            except StreamEnded as ended:
                if made.has_ended_login and ended.status.code is Code.UNAUTHENTICATED:
                    break  # The node rejects the caller because it has applied the change.
                if isinstance(ended.__cause__, ConnectionRefusedError):
                    refusing.add(member.id)
            else:
                refusing.discard(member.id)
                if status.node == member.id and status.epoch >= made.epoch:
                    for peer in status.peers:
                        peer_states.setdefault(peer.node, set()).add(peer.state)
                    break
            await asyncio.sleep(pause_s)
            pause_s *= 2
        del waiting[member.id]

    polls = [asyncio.create_task(poll(member)) for member in members]
    try:
        while waiting and (left_s := deadline - loop.time()) > 0:
            await asyncio.wait(polls, timeout=min(GRACE_S, left_s))
            if all("up" not in peer_states.get(node, {"up"}) for node in waiting):
                break
    finally:
        for each in polls:
            each.cancel()
        await asyncio.gather(*polls, return_exceptions=True)
    stopped = tuple(node for node in waiting if node in refusing)
    return ChangeResult(made.epoch, tuple(waiting), stopped)
