"""The reason codes by which programs distinguish failures that have the same error code.

Messages are for people. If code must react to a particular failure, add a reason here, and set it
where the failure is created. The values travel on the wire, so a released value never changes.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

REASON_TRAILER: Final = "kvnode-reason"
"""The key of the trailing metadata that holds the reason of a gRPC status."""


class Reason(StrEnum):
    """The specific cause of a failure."""

    OTHER = "other"
    """The error code says all that a program needs to know."""

    # ---- reads and writes ----
    WRONG_CLOCK = "wrong_clock"
    """The node refuses every request, because its clock is wrong."""
    NOT_RESPONDING = "not_responding"
    """The coordinator stopped waiting for suspected nodes before the deadline."""
    TOO_FEW_REPLICAS = "too_few_replicas"
    """The coordinator cannot reach enough replicas for the quorum."""
    TOO_FEW_IN_REGION = "too_few_in_region"
    """The coordinator cannot reach enough replicas in particular regions."""
    UNSUPPORTED_FLAGS = "unsupported_flags"
    """The node does not accept the request's flags, but a newer node may."""
    FOREIGN_CONTEXT = "foreign_context"
    """The cluster has not signed the causal context for this key."""
    WRONG_TYPE = "wrong_type"
    """The call needs a plain value, and has found a typed key."""
    IS_COLLECTION = "is_collection"
    """A node of 0.9.0 has refused the delete of an absent key that has a collection's name."""
    TOO_MANY_SIBLINGS = "too_many_siblings"
    """The write would exceed a limit of the record, so the siblings must be merged first."""
    FILL_INVALIDATED = "fill_invalidated"
    """The key was written after the cache miss whose value the write stores."""
    WRITER_EXPIRED = "writer_expired"
    """The writer id of an increment has expired."""
    INVALID_CURSOR = "invalid_cursor"
    """A cursor of the change feed is malformed, or belongs to another feed."""
    NO_SUCH_INDEX = "no_such_index"
    """A list has no item at the position, or does not exist."""
    ATTEMPT_EXPIRED = "attempt_expired"
    """The node has refused a write, because the time that its client allowed has passed."""
    DATA_LOST = "data_lost"
    """The request has found nothing in a range that disk damage has destroyed on all replicas."""

    # ---- connections ----
    OTHER_CLUSTER = "other_cluster"
    """The node does not belong to the caller's cluster."""
    TLS_REQUIRED = "tls_required"
    """The node accepts no plaintext connections."""
    LOGIN_FAILED = "login_failed"
    """The node has rejected the caller's identity."""
    WRONG_PASSWORD = "wrong_password"
    """The node has rejected the caller's name or password."""
    REQUEST_TOO_LARGE = "request_too_large"
    """The request exceeds gRPC's size limit. The status looks transient, but no retry can help."""

    # ---- the topology ----
    KEYSPACE_EXISTS = "keyspace_exists"
    """The keyspace to create exists."""
    UNSUPPORTED_CHANGE = "unsupported_change"
    """The node is too old to know this kind of change."""
    CHANGE_IN_PROGRESS = "change_in_progress"
    """The change must wait for rebalancing, or for a change of n, r or w."""
    NODE_NOT_RUNNING = "node_not_running"
    """Nothing responds at the address of a joining node."""

    # ---- failures that the client detects ----
    RECEIPT_LOST = "receipt_lost"
    """The key no longer records whether a conditional write was applied."""
    NOT_RESOLVED_IN_TIME = "not_resolved_in_time"
    """`modify` has tried to resolve its write until the timeout."""
    TOO_LATE_TO_RESOLVE = "too_late_to_resolve"
    """`Uncertain.resolve` has sent nothing, because the write is too old to be recognised."""


def decode_reason(sent: str) -> Reason:
    """Return the reason in a failure's reason field, or OTHER if it is empty or unknown."""
    try:
        return Reason(sent)
    except ValueError:
        return Reason.OTHER


class ErrorWithReason(Exception):
    """The base class of exceptions whose reason must reach the client."""

    def __init__(self, message: str, reason: Reason = Reason.OTHER) -> None:
        super().__init__(message)
        self.reason = reason
