"""The results that a node returns to clients, as plain tuples that the codec encodes.

Client requests and the messages between nodes are in kvnode.core.messages.events.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.base.codes import ErrorCode, Outcome
from kvnode.core.versions.dvvset import Version
from kvnode.core.versions.types.header import Header
from kvproto.formats.reasons import Reason

NodeNumber = int


class PutResult(NamedTuple):
    """The result of a successful write, which is durable on w distinct nodes."""

    id: int
    context: bytes
    acked: tuple[NodeNumber, ...]
    newer: int
    """The timestamp of an existing version that is newer than this put and so was not replaced, or
    0 if there is none. See docs/internals/write-path.md.
    """
    latest: int = 0
    """Nonzero if a later put without a context from the same client has already replaced this
    write. The value is the sequence number in that later put's write id.
    """
    # For an increment, the counter's new value. For a touch (a TTL update), "0" if the key does not
    # exist.
    number: bytes = b""
    is_weak: bool = False
    """Whether the quorum needed a fallback node or an unproven replica."""


class SiblingReport(NamedTuple):
    """One sibling of a key, as returned by an explained read and to clients that merge siblings."""

    actor: int
    counter: int
    timestamp: int
    value: bytes
    is_tombstone: bool
    """Whether the version is a delete, or had expired when it was read. In both cases `value` is
    empty.
    """
    expires_ms: int
    won: bool
    write_id: bytes


class ReplicaReport(NamedTuple):
    """One replica's response to a read, as reported when the client asks to explain the read."""

    node: NodeNumber
    answer: str
    latency_us: int
    versions: tuple[str, ...]
    vote: str
    is_proven: bool
    is_primary: bool
    checksum: str


class Detail(NamedTuple):
    """The details of a read beyond its value: siblings, votes and each replica's response."""

    siblings: tuple[SiblingReport, ...]
    votes: tuple[tuple[NodeNumber, int], ...]
    """The sibling that each replica voted for, as (node number, index into `siblings`)."""
    rule: str
    replicas: tuple[ReplicaReport, ...]
    repaired: tuple[NodeNumber, ...]
    repair_failed: bool
    is_explained: bool
    merged: bytes = b""
    """A signed causal context that covers all siblings. It is set only if `GetResult.context` does
    not cover them all.
    """
    header: Header | None = None
    """The key's header, if the read has asked for it. It is never sent to a client."""
    versions: tuple[Version, ...] = ()
    """The versions as they are stored, if the read has asked for them. No client gets them."""


class GetResult(NamedTuple):
    """The result of a read."""

    id: int
    value: bytes | None
    context: bytes
    timestamp: int
    confidence: int
    detail: Detail | None
    expires_ms: int = 0
    digest: int = 0
    """The hash of this node's record if the client compares the replicas itself (a direct read), or
    0 for a quorum read.
    """
    is_own_copy: bool = False
    """Whether `ClientGet.match` has spared the read its messages."""


class DigestResult(NamedTuple):
    """The response to ClientDigest: the hash of this node's record for a key.

    A digest of 0 means that this node's record must not count towards r, for example because the
    node is still catching up.
    """

    id: int
    digest: int


class ReplyReport(NamedTuple):
    """One node's response during a failed operation, and the latency of that response."""

    node: NodeNumber
    answer: str
    after_us: int


class Failure(NamedTuple):
    """The result of a failed operation. For a write, `outcome` says whether the write may have been
    applied.
    """

    id: int
    code: ErrorCode
    outcome: Outcome
    message: str
    retry_after_ms: int
    replies: tuple[ReplyReport, ...]
    reason: Reason = Reason.OTHER
