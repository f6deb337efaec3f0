"""Compares a cluster with the changes that were requested of it.

The end of rebalancing does not prove that a change is complete, because somebody may have cancelled
or superseded the change in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from kvclient._admin import plans
from kvclient._admin.confirmations import ChangeResult
from kvclient._routing.router import Topology
from kvclient.errors import ChangeCancelled, Timeout, Unavailable
from kvproto import kv_pb2 as pb
from kvproto.text.formatting import count

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

FINISH_MOVE = "transfers --resume"
"""The change whose plan counts the replicas that are not where the weights and racks put them."""
INCOMPLETE = "the change did not complete, because it was cancelled or superseded by another change"
_ANSWER_S = 2.0
_PAUSES_S = 0.05, 1.0
"""The first and the longest pause, in seconds, between the polls of `wait_changed`."""


async def wait_changed(cluster: ClusterConnection, made: ChangeResult, timeout_s: float) -> None:
    """Wait until rebalancing has ended, and raise ChangeCancelled unless a change is complete."""
    loop = asyncio.get_running_loop()
    deadline, pause_s = loop.time() + timeout_s, _PAUSES_S[0]
    while True:
        answer_s = min(_ANSWER_S, max(plans.LEAST_S, deadline - loop.time()))
        try:
            if not (state := await _outstanding(cluster, made, answer_s)):
                return
        except Unavailable as error:
            state = str(error)
        if loop.time() + pause_s >= deadline:
            raise Timeout(f"the change is not complete after {timeout_s:.3g} s: {state}")
        await cluster.pause(pause_s)
        cluster.require_open()
        pause_s = min(2 * pause_s, _PAUSES_S[1])


async def _outstanding(cluster: ClusterConnection, made: ChangeResult, timeout_s: float) -> str:
    """Return what a change waits for, or "" if it is complete. Raises ChangeCancelled."""
    found = await plans.transfers(cluster, timeout_s, epoch=made.epoch)
    if not found.is_over:
        return "; ".join((str(found), *found.waits))
    known = cluster.topology
    if differences := unmet(made.changes, known):
        raise ChangeCancelled(f"{INCOMPLETE}: {'; '.join(differences)}")
    if not redistributes(made.changes):
        return ""
    finish = finishing_change(made.changes)
    left = await plans.request_plan(cluster, plans.changes_of((finish,)), timeout_s)
    if left.epoch != known.epoch:  # The plan may count the moves of another change.
        return "the nodes have different topologies"
    if left.copies:
        replicas = count(left.copies, "partition replica")
        raise ChangeCancelled(f"{INCOMPLETE}: {replicas} did not move; `{finish}` moves them")
    return ""


def finishing_change(changes: Sequence[pb.Change]) -> str:
    """Return the change whose plan counts the replicas that these changes have yet to move."""
    return "regroup" if any(change.HasField("regroup") for change in changes) else FINISH_MOVE


def redistributes(changes: Sequence[pb.Change]) -> bool:
    """Return whether changes need replicas to move although the member list does not show that.

    A new weight or rack stays set after a cancellation, and so does a half-filled new member.
    """
    if any(change.HasField("add_region") for change in changes):
        return False
    if plans.changes_of((finishing_change(changes),))[0] in changes:
        return True
    return any(each.weighs or each.set_node.rack or each.add_node.id for each in changes)


def unmet(changes: Sequence[pb.Change], known: Topology) -> list[str]:
    """Describe each way in which a topology differs from the changes that should have led to it."""
    members = {member.id: member for member in known.members}
    coming, going = list[str](), list[str]()
    of_nodes: dict[str, dict[str, object]] = {}
    of_keyspaces: dict[str, dict[str, object]] = {}
    for change in changes:
        coming += filter(None, (change.add_node.id, change.replace_node.by.id))
        going += (change.remove_node.node, change.replace_node.node, *change.recover.node)
        going += (each.id for each in known.members if each.region == change.remove_region.name)
        if (node := change.set_node).id:
            wanted = of_nodes.setdefault(node.id, {})
            wanted |= {name: text for name in ("address", "rack") if (text := getattr(node, name))}
            wanted |= {"weight": node.weight} if change.weighs else {}
        for settings in (change.alter_keyspace, change.set_regions):
            for field, value in settings.ListFields():
                if field.name in ("n", "r", "w", "consistency"):
                    of_keyspaces.setdefault(settings.name, {})[field.name] = value
    found = [f"{node} is still a member" for node in going if node in members]
    for name in dict.fromkeys((*coming, *of_nodes)):
        if name in members:
            found += _differences(name, members[name], of_nodes.get(name, {}))
        elif name not in going:
            found.append(f"{name} is not a member")
    for name, wanted in of_keyspaces.items():
        if name in known.keyspaces:
            found += _differences(f"keyspace {name}", known.keyspaces[name], wanted)
        else:
            found.append(f"keyspace {name} no longer exists")
    return found


def _differences(name: str, actual: object, wanted: Mapping[str, object]) -> Iterator[str]:
    for setting, value in wanted.items():
        if (now := getattr(actual, setting)) != value:
            yield f"{name} has {setting} = {now} instead of {value}"
