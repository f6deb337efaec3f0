"""The streaming RPCs that carry concurrent calls, and the ways in which they differ."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from kvclient import errors
from kvclient.errors import KVError, with_reason
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason, decode_reason
from kvproto.formats.replica_answers import UNREACHED
from kvproto.policy.concurrency import CONCURRENT_PAGES
from kvproto.transport.status import Code, StreamEnded

ResponseT = TypeVar("ResponseT", bound=pb.ListResponse | pb.ChangesResponse | pb.CommandsResponse)

_FINAL_PAGE_ERRORS: dict[pb.ErrorCode.ValueType, type[KVError]] = {
    pb.CURSOR_EXPIRED: errors.CursorExpired,
    pb.INVALID_REQUEST: errors.InvalidRequest,
    pb.UNKNOWN_KEYSPACE: errors.UnknownKeyspace,
    pb.UNAUTHENTICATED: errors.Unauthenticated,
    pb.PERMISSION_DENIED: errors.PermissionDenied,
}
"""The failures of a page that every node would report, so that no other node is tried."""
COMMAND_ERRORS: dict[pb.ErrorCode.ValueType, type[KVError]] = {
    pb.INVALID_REQUEST: errors.InvalidRequest,
    pb.UNKNOWN_KEYSPACE: errors.UnknownKeyspace,
    pb.UNAVAILABLE: errors.Unavailable,
    pb.STALE_EPOCH: errors.Unavailable,
    pb.TIMEOUT: errors.Timeout,
    pb.UNCERTAIN: errors.Uncertain,
    pb.OVERLOADED: errors.Overloaded,
    pb.STORAGE_FULL: errors.StorageFull,
    pb.CORRUPT_DATA: errors.CorruptData,
    pb.UNAUTHENTICATED: errors.Unauthenticated,
    pb.PERMISSION_DENIED: errors.PermissionDenied,
}


class Method(NamedTuple, Generic[ResponseT]):
    """A streaming RPC that answers each request with one response of the same id."""

    path: str
    parse: Callable[[bytes], ResponseT]
    error_of: Callable[[pb.Failure], KVError | StreamEnded]
    """Converts a response's failure. A call returns a KVError, and raises a StreamEnded."""
    cancellation: Callable[[int], bytes] | None = None
    """Returns the message that ends the call with an id, if calls can wait at the node."""
    greeting: Callable[[bytes], bytes] | None = None
    """Returns an empty request for a cluster id, which the node must answer before it gets calls.

    If a node is down or rejects the credentials, the calls have then certainly not run.
    """
    window: int = sys.maxsize
    """The most requests that a node reads before it responds. It could not drop further ones."""


def _page_error(failure: pb.Failure) -> KVError | StreamEnded:
    """Return an error that is final, or else a StreamEnded, because another node may succeed."""
    reason = decode_reason(failure.reason)
    if failure.code in _FINAL_PAGE_ERRORS:
        return with_reason(_FINAL_PAGE_ERRORS[failure.code](failure.message), reason)
    if reason is Reason.DATA_LOST:
        return with_reason(errors.CorruptData(failure.message), reason)
    missing = sorted(reply.node for reply in failure.replies if reply.answer == UNREACHED)
    down = f" (down: {', '.join(missing)})" if missing else ""
    return StreamEnded(Code.UNAVAILABLE, failure.message + down, reason)


def _command_error(failure: pb.Failure) -> KVError:
    error = COMMAND_ERRORS.get(failure.code, errors.Unavailable)(failure.message)
    return with_reason(error, decode_reason(failure.reason))


SCANS = Method(
    "/kvnode.v1.KV/Lists", pb.ListResponse.FromString, _page_error, window=CONCURRENT_PAGES
)
FEEDS = Method(
    "/kvnode.v1.KV/ChangePages",
    pb.ChangesResponse.FromString,
    _page_error,
    cancellation=lambda number: pb.ChangesRequest(id=number, cancel=True).SerializeToString(),
)
COMMANDS = Method(
    "/kvnode.v1.KV/Commands",
    pb.CommandsResponse.FromString,
    _command_error,
    cancellation=lambda number: pb.CommandsRequest(id=number, cancel=True).SerializeToString(),
    greeting=lambda cluster_id: pb.CommandsRequest(cluster_id=cluster_id).SerializeToString(),
)
