"""gRPC status codes (gRPC's doc/statuscodes.md), and the exceptions that carry them."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from kvproto.formats.reasons import Reason


class Code(IntEnum):
    """The gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class Status(NamedTuple):
    """The code, message and reason with which a call ended."""

    code: Code
    details: str
    reason: Reason = Reason.OTHER


def is_denial(status: Status) -> bool:
    """Return whether a node refused a call because the caller lacks permission.

    PERMISSION_DENIED alone does not prove that: a node of another cluster returns the same code for
    some calls.
    """
    return status.code is Code.PERMISSION_DENIED and status.reason is not Reason.OTHER_CLUSTER


class StreamEnded(Exception):
    """A stream or call has failed. `status` holds its code, message and reason."""

    def __init__(self, code: Code, details: str, reason: Reason = Reason.OTHER) -> None:
        """Create the exception from the fields of a status."""
        super().__init__(details)
        self.status = Status(code, details, reason)


class Unanswered(StreamEnded):
    """A request was sent but no response arrived, so it may or may not have been executed."""


def login_failure(address: str, status: Status) -> str:
    """Return the error message for an UNAUTHENTICATED status from the node at `address`.

    A node that rejects a user sends a complete message. A failed TLS handshake gives only the
    cause, so "authentication failed" is put before it.
    """
    if status.reason in (Reason.LOGIN_FAILED, Reason.WRONG_PASSWORD):
        return status.details
    return f"authentication failed at {address}: {status.details}"
