"""Enumerations that nodes and clients exchange. Their numbers are part of the wire format."""

from __future__ import annotations

from enum import IntEnum


class WriteKind(IntEnum):
    """The origin of a write to a replica, which determines how the replica applies it."""

    WRITE = 0
    """A client's write, sent directly by its coordinator. The replica stores it and casts a vote,
    which reads use to choose among siblings.
    """
    REPAIR = 1
    """A write from read repair or anti-entropy. The replica merges it and casts no vote."""
    HANDOFF = 2
    """A hinted write that a fallback node delivers. If the client wrote it without a context, it
    replaces older versions. The replica casts no vote.
    """
    OVERRULE = 3
    """A correction after replicas stored different payloads for the same version id (dot). It
    carries the majority's payload. The replica merges it and casts no vote.
    """
    PROPOSAL = 4
    """The Paxos ACCEPT of a conditional write. The replica merges it unless it has promised a
    higher ballot, and casts no vote.
    """


NEW_WRITES = (WriteKind.WRITE, WriteKind.PROPOSAL)
"""The kinds of write that come directly from their coordinator. All others copy older data."""


class Status(IntEnum):
    """Whether a replica served a request, and otherwise why it refused or cannot be counted."""

    DONE = 0
    ABSTAINED = 1
    REFUSED_FULL = 2
    REFUSED_LOAD = 3
    REFUSED_LATE = 4
    REFUSED_SKEW = 5
    REFUSED_INVALID = 6
    UNPROVEN = 7
    REFUSED_EPOCH = 8
    REFUSED_BALLOT = 9


class ErrorCode(IntEnum):
    """The reason why a client's operation failed."""

    INVALID_REQUEST = 1
    UNKNOWN_KEYSPACE = 2
    UNAVAILABLE = 3
    UNCERTAIN = 4
    TIMEOUT = 5
    OVERLOADED = 6
    STORAGE_FULL = 7
    CORRUPT_DATA = 8
    UNAUTHENTICATED = 9
    PERMISSION_DENIED = 10
    STALE_EPOCH = 11
    INTERNAL = 12
    CURSOR_EXPIRED = 13


class Outcome(IntEnum):
    """Whether a failed write may have been applied."""

    NONE = 0
    NOT_APPLIED = 1
    UNCERTAIN = 2
