"""What a node tells clients: plain tuples, which the codec makes columns of.

Left out: what clients ask, and all that nodes say
to one another (kvnode.core.messages).
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.codes import ErrorCode, Outcome

NodeNumber = int


class PutResult(NamedTuple):
    """`ok`: durable at w distinct owners."""

    id: int
    context: bytes
    acked: tuple[NodeNumber, ...]
    newer: int
    """0, or the timestamp of a survivor that this put did not supersede: see
    docs/internals/write-path.md."""
    latest: int = 0
    """0, or what the id of its client's last plain put ends in, which had replaced this one."""
    number: bytes = b""  # of an increment: the counter with it; of a touch: "0" if nothing is there


class SiblingReport(NamedTuple):
    """One survivor, for people and for clients that merge."""

    actor: int
    counter: int
    timestamp: int
    value: bytes
    is_tombstone: bool
    """Deleted; or expired, at `expires_ms`, before it was judged. Either has no value."""
    expires_ms: int
    won: bool
    write_id: bytes


class ReplicaReport(NamedTuple):
    """What one replica did for one read."""

    node: NodeNumber
    answer: str
    latency_us: int
    versions: tuple[str, ...]
    vote: str
    is_proven: bool
    is_primary: bool
    checksum: str


class Detail(NamedTuple):
    """What a read has to tell beyond its value."""

    siblings: tuple[SiblingReport, ...]
    votes: tuple[tuple[NodeNumber, int], ...]
    """(owner, index into siblings)."""
    rule: str
    replicas: tuple[ReplicaReport, ...]
    repaired: tuple[NodeNumber, ...]
    repair_failed: bool
    is_explained: bool
    merged: bytes = b""
    """The sealed context that covers all siblings, where that of the answer does not."""


class GetResult(NamedTuple):
    """The answer to a read."""

    id: int
    value: bytes | None
    context: bytes
    timestamp: int
    confidence: int
    detail: Detail | None
    expires_ms: int = 0
    digest: int = 0
    """Of what this node holds, which is all that this tells; 0: it is the result of a read."""


class DigestResult(NamedTuple):
    """The answer to a ClientDigest; 0: this node does not vouch for what it holds."""

    id: int
    digest: int


class ReplyReport(NamedTuple):
    """What one node answered to a failed operation, and when."""

    node: NodeNumber
    answer: str
    after_us: int


class Failure(NamedTuple):
    """The operation failed; `outcome` says what a writer may conclude."""

    id: int
    code: ErrorCode
    outcome: Outcome
    message: str
    retry_after_ms: int
    replies: tuple[ReplyReport, ...]
