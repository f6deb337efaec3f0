"""Builds the request for a page of the change feed, and sends it with failover between nodes."""

from __future__ import annotations

import base64
import os
from functools import partial

from kvclient._calls import validation
from kvclient._calls.scan_pages import PAUSES_S, addresses_for, following_region
from kvclient._calls.validation import Key
from kvclient._transport.cluster_connection import ClusterConnection
from kvclient._transport.codec import time_left_ms
from kvclient._transport.topology_change import with_node_ids
from kvclient._transport.unary import first_answer
from kvclient.errors import InvalidRequest, KVError, Reply, Unavailable, with_reason
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason

_WAIT_S_MAX = 60.0
_SLOW_S = 2.0
"""Seconds beyond its wait after which a page is also requested from another node."""
_UINT32_MAX = (1 << 32) - 1


def changes_request(
    keyspace: str,
    cursor: str | None,
    *,
    prefix: Key,
    snapshot: bool,
    shard: tuple[int, int],
    limit: int,
    wait: float,
) -> pb.ChangesRequest:
    """Check the arguments of `changes`, and return its request."""
    if type(shard) not in (tuple, list) or [*map(type, shard)] != [int, int]:
        raise TypeError(f"shard must be a pair of ints, such as (0, 4), got {shard!r}")
    if not 0 <= shard[0] < shard[1] <= _UINT32_MAX:
        raise InvalidRequest(f"shard (i, m) needs 0 <= i < m <= partitions, got {shard!r}")
    if type(limit) is not int:
        raise TypeError(f"limit must be an int, got {type(limit).__name__}")
    if limit < 1:
        raise InvalidRequest(f"limit must be at least 1, got {limit:,}")
    if isinstance(wait, bool) or not isinstance(wait, int | float):
        raise TypeError(f"wait must be a number of seconds, got {type(wait).__name__}")
    if not wait >= 0:
        raise InvalidRequest(f"wait must be at least 0 seconds, got {wait:g}")
    return pb.ChangesRequest(
        keyspace=keyspace,
        cursor=b"" if cursor is None else cursor_bytes(cursor),
        prefix=validation.prefix_bytes(prefix),
        snapshot=bool(snapshot),
        shard=shard[0],
        shards=shard[1],
        limit=min(limit, _UINT32_MAX),
        wait_ms=round(1_000 * min(wait, _WAIT_S_MAX)),
    )


def cursor_text(cursor: bytes) -> str:
    """Return a node's cursor as callers hold it."""
    return base64.urlsafe_b64encode(cursor).decode()


def cursor_bytes(cursor: str) -> bytes:
    """Invert `cursor_text`. An empty cursor is an error, because a new one would skip changes."""
    if not isinstance(cursor, str):
        raise TypeError(f"cursor must be a str or None, got {type(cursor).__name__}")
    try:
        decoded = base64.b64decode(cursor, altchars=b"-_", validate=True)
    except ValueError:
        decoded = b""
    if not decoded:
        text = "the cursor is malformed: it is not the cursor of a page of changes"
        raise with_reason(InvalidRequest(text), Reason.INVALID_CURSOR)
    return decoded


def format_causes(replies: tuple[Reply, ...]) -> str:
    """Return each distinct reply once, with the nodes for which it holds."""
    nodes: dict[str, list[str]] = {}
    for reply in sorted(replies, key=lambda each: each.node):
        nodes.setdefault(reply.answer, []).append(reply.node)
    return "; ".join(f"{answer} (tried at {', '.join(names)})" for answer, names in nodes.items())


async def fetch_changes(
    request: pb.ChangesRequest, cluster: ClusterConnection, total_s: float
) -> pb.ChangesResponse:
    """Return one page within `total_s`, which includes the request's wait, or raise KVError."""
    return await following_region(cluster, partial(_race_for_page, request, cluster), total_s)


async def _race_for_page(
    request: pb.ChangesRequest, cluster: ClusterConnection, total_s: float
) -> pb.ChangesResponse:
    wait_s = request.wait_ms / 1_000
    work_s = total_s - wait_s if total_s > wait_s else total_s

    async def attempt(address: str, left_s: float) -> pb.ChangesResponse | KVError:
        sent = pb.ChangesRequest(cluster_id=cluster.cluster_id, epoch=cluster.topology.epoch)
        sent.MergeFrom(request)
        sent.region = cluster.engine.router.region
        sent.wait_ms = max(0, round(1_000 * (left_s - work_s)))
        sent.timeout_ms = time_left_ms(min(left_s, work_s))
        return await cluster.feeds.stream_to(address).call(sent)

    addresses = addresses_for(cluster, request.keyspace, os.urandom(8))
    try:
        answer = await first_answer(
            addresses,
            attempt,
            total_s,
            closed=cluster.region_left,
            stagger_s=wait_s + _SLOW_S,
            pauses_s=PAUSES_S,
        )
    except Unavailable as error:
        cluster.require_open()
        cluster.monitor.has_failed_call = True
        replies = with_node_ids(cluster, error.replies)
        raise Unavailable(
            f"no node could read the change feed: {format_causes(replies)}", replies=replies
        ) from None
    if isinstance(answer, KVError):
        raise answer
    return answer
