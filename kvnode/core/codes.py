"""Enumerations that nodes and clients exchange. Their numbers are part of the wire format."""

from __future__ import annotations

from enum import IntEnum


class WriteKind(IntEnum):
    """The origin of a write to a replica, which determines how the replica applies it."""

    WRITE = 0
    """A write directly from its coordinator. The replica casts a vote for it."""
    REPAIR = 1
    """A write from read repair or anti-entropy. The replica merges it and casts no vote."""
    HANDOFF = 2
    """A hint from a fallback node. A plain put supersedes older versions. No vote is cast."""
    OVERRULE = 3
    """The majority's payload for a dot that has several. The replica merges it and casts no
    vote.
    """


class Status(IntEnum):
    """The status of a replica's response."""

    DONE = 0
    ABSTAINED = 1
    REFUSED_FULL = 2
    REFUSED_LOAD = 3
    REFUSED_LATE = 4
    REFUSED_SKEW = 5
    REFUSED_INVALID = 6
    UNPROVEN = 7
    REFUSED_EPOCH = 8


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


class Outcome(IntEnum):
    """Whether a failed write may have been applied."""

    NONE = 0
    NOT_APPLIED = 1
    UNCERTAIN = 2
