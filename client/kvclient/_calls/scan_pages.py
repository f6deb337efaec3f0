"""Requests one page of a scan, or restores one page of records, with failover between nodes.

A request returns within its timeout, or fails with an error that names the nodes that were tried.
An error that every node would return, such as an unknown keyspace, is raised at once.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from kvclient._routing.operation import ConnectionState
from kvclient._routing.outages import QuorumLost, is_lasting
from kvclient._transport.call_streams import CROWDED_OUT
from kvclient._transport.codec import time_left_ms
from kvclient._transport.topology_change import format_replies, with_node_ids
from kvclient._transport.unary import first_answer
from kvclient.errors import (
    InvalidRequest,
    KVError,
    Overloaded,
    PermissionDenied,
    Reply,
    Unauthenticated,
    Unavailable,
    UnknownKeyspace,
    with_reason,
)
from kvproto import kv_pb2 as pb
from kvproto.formats.replica_answers import PENDING
from kvproto.transport.status import Code, Status, StreamEnded

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_SLOW_S = 1.0
"""Seconds without a response after which a scan page is also requested from another node. Nodes
normally answer within half of this time.
"""
PAUSES_S = 0.05, 0.5
"""The initial and the maximum backoff, in seconds, before retrying nodes that are temporarily
unable to answer.
"""
_REFUSED: dict[Code, type[KVError]] = {
    Code.INVALID_ARGUMENT: InvalidRequest,
    Code.NOT_FOUND: UnknownKeyspace,
    Code.UNAUTHENTICATED: Unauthenticated,
    Code.PERMISSION_DENIED: PermissionDenied,
}
_WRITES_S = 5.0
"""Seconds without a response after which a restore request is also sent to another node."""

_T = TypeVar("_T")


def addresses_for(
    cluster: ClusterConnection, keyspace: str, hashed: bytes, consistency: str = ""
) -> list[str]:
    """Return the addresses to try: connected nodes first, in the key's order of preference."""
    router = cluster.engine.router
    connections = router.coordinators(router.partition(keyspace, hashed), keyspace, consistency)
    prompt = sorted(connections, key=router.slow.__contains__)
    ready = [node.address for node in prompt if node.state is ConnectionState.READY]
    every = [node.address for node in connections]
    # A seed may be in any region, and would serve a `local` request from there.
    seeds = () if len(connections) < len(cluster.engine.connections) else cluster.seeds
    return list(dict.fromkeys((*ready, *every, *seeds)))


async def following_region(
    cluster: ClusterConnection, race: Callable[[float], Awaitable[_T]], timeout_s: float
) -> _T:
    """Run a read, and begin it again whenever the client moves to another region.

    `race` gets the seconds that are left, and raises Unavailable once `region_left` completes.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while True:
        region_left = cluster.region_left
        try:
            return await race(timeout_s)
        except Unavailable:
            timeout_s = deadline - loop.time()
            if region_left is cluster.region_left or timeout_s <= 0:
                raise


async def page_of(
    cluster: ClusterConnection,
    request: pb.ListRequest,
    timeout_s: float,
    *,
    preferred: str = "",
    shunned: set[str] | None = None,
) -> pb.ListResponse:
    """Return one page of a scan, or raise KVError.

    The `preferred` address is tried first, and the `shunned` ones last. If the first address is
    slow or fails, it is added to `shunned`.
    """
    race = partial(_race_for_page, cluster, request, preferred, shunned)
    return await following_region(cluster, race, timeout_s)


async def rows_of_ranges(
    requests: Sequence[pb.ListRequest], cluster: ClusterConnection, timeout_s: float
) -> list[list[pb.ListEntry]]:
    """Return all rows of several scans, which run concurrently, or raise KVError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s

    async def rows_of(request: pb.ListRequest) -> list[pb.ListEntry]:
        rows: list[pb.ListEntry] = []
        while True:
            page = await page_of(cluster, request, max(0, deadline - loop.time()))
            rows += page.entries
            if not page.next:
                return rows
            request.cursor = page.next

    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(rows_of(deepcopy(each))) for each in requests]
    except ExceptionGroup as several:
        raise several.exceptions[0] from None
    return [each.result() for each in tasks]


async def _race_for_page(
    cluster: ClusterConnection,
    request: pb.ListRequest,
    preferred: str,
    shunned: set[str] | None,
    timeout_s: float,
) -> pb.ListResponse:
    router = cluster.engine.router
    # Pages bring no topology, so the client may not know that a second region has been added.
    request.cluster_id, request.region = cluster.cluster_id, router.region
    request.consistency = request.consistency or router.consistency

    def attempt(address: str, left_s: float) -> Awaitable[pb.ListResponse | KVError]:
        if shunned is not None and address != addresses[0]:
            shunned.add(addresses[0])
        request.epoch = router.keyspace_epoch(request.keyspace)
        request.timeout_ms = time_left_ms(left_s)
        return cluster.pages.stream_to(address).call(request)

    def give_up(refusal: Status, waited_s: float) -> None:
        if is_lasting(refusal.reason, waited_s, cluster.bounds):
            raise with_reason(QuorumLost(refusal.details), refusal.reason)

    # A keyspace scan picks a random partition for each page, to spread its load over the nodes.
    addresses = addresses_for(
        cluster, request.keyspace, request.collection or os.urandom(8), request.consistency
    )
    if shunned is not None:
        addresses.sort(key=lambda address: (address != preferred, address in shunned))
    try:
        answer = await first_answer(
            addresses,
            attempt,
            timeout_s,
            closed=cluster.region_left,
            stagger_s=_SLOW_S,
            pauses_s=PAUSES_S,
            give_up=give_up,
        )
    except Unavailable as error:
        cluster.monitor.has_failed_call = True
        if isinstance(error, QuorumLost):
            raise
        replies = with_node_ids(cluster, error.replies)
        raise _failure(replies) from None
    if isinstance(answer, KVError):
        raise answer
    return answer


def _failure(replies: tuple[Reply, ...]) -> KVError:
    """Return the error of a page that no node has returned."""
    answers = [each.answer for each in replies]
    is_crowded_out = [each.endswith(CROWDED_OUT.details) for each in answers]
    if any(is_crowded_out) and sum(is_crowded_out) + answers.count(PENDING) == len(answers):
        text = "this client runs more scans than the nodes can serve in time: run fewer at once"
        return Overloaded(text, replies=replies)
    text = f"scan failed on every node: {format_replies(replies)}"
    if PENDING in answers:
        text += "; check `kvnode status`, run fewer scans at once, or pass a longer timeout"
    return Unavailable(text, replies=replies)


async def restore_page(
    cluster: ClusterConnection, request: pb.RestoreRequest, timeout_s: float
) -> pb.RestoreResponse:
    """Restore records and return a node's response, or raise KVError.

    The outcome of an error is uncertain unless every request was refused before it began.
    """
    request.epoch = cluster.engine.router.keyspace_epoch(request.keyspace)
    unrefused = 0

    async def attempt(address: str, left_s: float) -> pb.RestoreResponse | KVError:
        nonlocal unrefused
        kind = pb.RestoreResponse
        unrefused += 1
        try:
            return await cluster.unary.call(address, "Restore", request, kind, left_s, service="KV")
        except StreamEnded as ended:
            if ended.status.code in _REFUSED:
                unrefused -= 1
                return _REFUSED[ended.status.code](ended.status.details)
            raise

    first = (request.entries or request.missing.entries)[0]
    addresses = addresses_for(cluster, request.keyspace, first.collection or first.key)
    try:
        answer = await first_answer(
            addresses,
            attempt,
            timeout_s,
            closed=cluster.closed,
            stagger_s=_WRITES_S,
            pauses_s=PAUSES_S,
        )
        if isinstance(answer, KVError):
            raise answer
    except KVError as error:
        if unrefused:
            error.outcome = "uncertain"
        raise
    return answer
