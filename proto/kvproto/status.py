"""How calls end: gRPC's status codes, and the exceptions that tell of them.

Source: gRPC (doc/statuscodes.md). Tests: tests/unit/test_stream.py.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Code(IntEnum):
    """Of gRPC, by its numbers."""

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
    """How a call ended, and why."""

    code: Code
    details: str


def is_denial(status: Status) -> bool:
    """Return whether a node refused a call because its caller lacks a right.

    A node that belongs to another cluster answers some calls with the same code.
    """
    return status.code is Code.PERMISSION_DENIED and "another cluster" not in status.details


class StreamEnded(Exception):
    """The stream has ended, and not because all was said."""

    def __init__(self, code: Code, details: str) -> None:
        """Raise how it ended."""
        super().__init__(details)
        self.status = Status(code, details)


class Unanswered(StreamEnded):
    """A question was put, and whoever it was put to has not said what became of it."""


def login_failure(address: str, details: str) -> str:
    """Return the message for an UNAUTHENTICATED status from the node at `address`.

    A node that rejects a user says so itself. Failed handshakes and older nodes give only a cause.
    """
    is_complete = details.startswith("authentication failed")
    return details if is_complete else f"authentication failed at {address}: {details}"
