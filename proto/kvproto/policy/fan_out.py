"""Waits for a call to several nodes, but not for the nodes that the cluster knows to be down.

A dead node refuses a connection at once. A frozen node accepts it and never responds, so a caller
would wait for its whole timeout. The nodes that have responded are therefore asked about the rest.
A node that is merely slow, or whose whole region is cut off, is still waited for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from kvproto import kv_pb2
from kvproto.transport.status import StreamEnded

_POLL_S = 0.1

Fetch: TypeAlias = Callable[[str, str], Awaitable[bytes]]
"""Calls a method of /kvnode.v1.Cluster with an empty request, given the address and the method."""


async def wait_unless_down(calls: Mapping[str, asyncio.Task[Any]], fetch: Fetch) -> None:
    """Wait until all calls, given by address, have ended. Cancel those to nodes that are down."""
    watcher = asyncio.create_task(_cancel_if_down(calls, fetch))
    try:
        await asyncio.gather(*calls.values(), return_exceptions=True)
    finally:
        watcher.cancel()
        await asyncio.wait([watcher])
    if not watcher.cancelled():
        watcher.result()


async def _cancel_if_down(calls: Mapping[str, asyncio.Task[Any]], fetch: Fetch) -> None:
    pause_s = _POLL_S
    while True:
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 5 * _POLL_S)
        finished = [address for address, call in calls.items() if call.done()]
        reports = await asyncio.gather(*(_report(address, fetch) for address in finished))
        for address in _down([each for each in reports if each is not None]) & calls.keys():
            calls[address].cancel()


async def _report(address: str, fetch: Fetch) -> tuple[kv_pb2.Topology, kv_pb2.Status] | None:
    with suppress(StreamEnded):
        topology = kv_pb2.Topology.FromString(await fetch(address, "GetTopology"))
        return topology, kv_pb2.Status.FromString(await fetch(address, "GetStatus"))
    return None


def _down(reports: Sequence[tuple[kv_pb2.Topology, kv_pb2.Status]]) -> set[str]:
    """Return the addresses that are down for every reporting node of the same region.

    A node that reaches no peer at all is no witness, because it may be the one that is cut off.
    """
    states: dict[str, set[str]] = {}
    for topology, status in reports:
        members = {member.id: member for member in topology.members}
        own = members.get(status.node)
        if own is None or all(peer.state == "down" for peer in status.peers):
            continue
        for peer in status.peers:
            if (member := members.get(peer.node)) and member.region == own.region:
                states.setdefault(member.address, set()).add(peer.state)
    return {address for address, seen in states.items() if seen == {"down"}}
