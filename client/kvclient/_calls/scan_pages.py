"""Asking for one page of a listing, or to have one written back: at any node, and at others where
that one cannot.

Laws: a page comes within the time-out, or an error that says who was asked; what no node would
answer differently ends it at once.
Tests: tests/unit/client/calls/test_scan_position.py, tests/cluster/test_collections.py.
Source: docs/client.md. Left out: which page comes next (`listing`).
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from kvclient._routing.operation import ConnectionState
from kvclient._transport.codec import time_left_ms
from kvclient._transport.topology_change import listed, told
from kvclient._transport.unary import first_answer
from kvclient.errors import (
    InvalidRequest,
    KVError,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    UnknownKeyspace,
)
from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_SLOW_S = 1.0
"""A node that has not answered for so long gets company: a page is told after half of that."""
_PAUSES_S = 0.05, 0.5
"""Nodes that cannot say now are asked again after the first, in time after the second."""
_FINAL: dict[pb.ErrorCode.ValueType, type[KVError]] = {
    pb.INVALID_REQUEST: InvalidRequest,
    pb.UNKNOWN_KEYSPACE: UnknownKeyspace,
    pb.UNAUTHENTICATED: Unauthenticated,
    pb.PERMISSION_DENIED: PermissionDenied,
}


_REFUSED: dict[Code, type[KVError]] = {
    Code.INVALID_ARGUMENT: InvalidRequest,
    Code.NOT_FOUND: UnknownKeyspace,
    Code.UNAUTHENTICATED: Unauthenticated,
    Code.PERMISSION_DENIED: PermissionDenied,
}
_WRITES_S = 5.0
"""As `_SLOW_S`, of what is written."""


def _places(cluster: ClusterConnection, keyspace: str, hashed: bytes) -> list[str]:
    """Return where to ask: first at nodes that are there, and own what is named."""
    router = cluster.engine.router
    lanes = router.order(router.partition(keyspace, hashed))
    order = sorted(lanes, key=lambda lane: lane.state is not ConnectionState.READY)
    return list(dict.fromkeys((*(lane.address for lane in order), *cluster.seeds)))


async def page_of(
    cluster: ClusterConnection, request: pb.ListRequest, timeout_s: float
) -> pb.ListResponse:
    """Return a page. Raises: KVError."""
    request.cluster_id = cluster.cluster_id

    async def question(address: str, left_s: float) -> pb.ListResponse | KVError:
        request.timeout_ms = time_left_ms(left_s)
        page = await cluster.pages.ask(address, request, left_s)
        if not page.HasField("failure"):
            return page
        failure = page.failure
        if failure.code in _FINAL:
            return _FINAL[failure.code](failure.message)
        raise StreamEnded(Code.UNAVAILABLE, failure.message)

    # Each listing of a keyspace goes to another node, page by page.
    places = _places(cluster, request.keyspace, request.collection or os.urandom(8))
    try:
        answer = await first_answer(
            places, question, timeout_s, stagger_s=_SLOW_S, pauses_s=_PAUSES_S
        )
    except Unavailable as nobody:
        replies = told(cluster, nobody.replies)
        raise Unavailable(f"nobody could list it: {listed(replies)}", replies=replies) from None
    if isinstance(answer, KVError):
        raise answer
    return answer


async def brought_back(
    cluster: ClusterConnection, request: pb.RestoreRequest, timeout_s: float
) -> int:
    """Have records written as they were; return how many keys have expired. Raises: KVError."""

    async def question(address: str, left_s: float) -> pb.RestoreResponse | KVError:
        kind = pb.RestoreResponse
        try:
            return await cluster.asker.ask(address, "Restore", request, kind, left_s, service="KV")
        except StreamEnded as ended:
            if ended.status.code in _REFUSED:
                return _REFUSED[ended.status.code](ended.status.details)
            raise

    first = request.entries[0]
    places = _places(cluster, request.keyspace, first.collection or first.key)
    answer = await first_answer(
        places, question, timeout_s, stagger_s=_WRITES_S, pauses_s=_PAUSES_S
    )
    if isinstance(answer, KVError):
        raise answer
    return answer.expired
