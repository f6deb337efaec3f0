"""A client's write: a header that all writes share, and a typed operation.

Every write passes through the same four steps, and its operation supplies what differs:

1. Read. If `should_read` is true, the coordinator first reads the key from r replicas.
2. Apply. `apply` computes the new record, which the coordinator stores.
3. Replicate. The coordinator sends that record to the other replicas, which merge it. They never
   see the operation.
4. Reply. After w acknowledgements, `outcome` computes what the client learns.

An operation is a value, and its methods are pure functions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from kvnode.core.codes import WriteKind
from kvnode.core.features import FeatureLevel
from kvnode.core.instants import Instant
from kvnode.core.keys import StorageKey
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import Context, Dot, Record, Version
from kvnode.core.versions.record import EncodedChange


class InvalidWrite(Exception):
    """The operation cannot be applied to the key's record, and a retry would fail too."""


class RemoteRecord(NamedTuple):
    """The result of the read that preceded a write."""

    record: Record
    """The merged records of the replicas that responded. It is empty if the read failed."""
    is_complete: bool
    """Whether enough replicas responded without the help of fallback nodes."""


class ClientWrite(NamedTuple):
    """A client's write, which has already been validated."""

    id: int
    key: StorageKey
    keyspace: Keyspace
    w: int
    deadline_us: Instant
    seen: Context
    """The causal context that the client sent: its session's, or an explicit one."""
    write_id: bytes
    """Identifies the write. Like `timestamp`, it is the same in every attempt."""
    timestamp: int
    operation: Operation
    remote: RemoteRecord | None = None
    """Set by the coordinator once it has read the key. It is never sent to another node."""


class Site(NamedTuple):
    """What an operation needs to know about the node that applies it."""

    dot: Dot
    """The id for a new version. An operation that creates several uses the following counters."""
    now_ms: int
    """The node's physical time."""
    future: int
    """Timestamps from this one on are further ahead of the node's clock than `max_skew_ms`."""
    holds_all: bool
    """Whether the record has seen all earlier writes of the key that this node coordinated. That is
    true on a replica, but a fallback node may have handed some off.
    """


class Change(NamedTuple):
    """The result of applying an operation to a record."""

    record: Record
    version: Version
    """The version in `record` that represents the write."""
    kind: WriteKind = WriteKind.WRITE
    """How replicas merge `record`. They vote for the version of a WRITE, and not for a REPAIR."""
    is_superseded: bool = False
    """Whether a later write had already replaced this one. `version` is then that other write."""


class WriteOutcome(NamedTuple):
    """What the client learns from a successful write. PutResult explains the first three fields."""

    newer: int = 0
    latest: int = 0
    number: bytes = b""
    follow_up: Operation | None = None
    """Maintenance that the key needs, which the coordinator may run in the background."""


class Operation:
    """What a write does to a key. A subclass must implement `apply` and `outcome`."""

    __slots__ = ()

    value: bytes = b""
    """The bytes that the request carries."""
    expires_ms: int = 0
    """The expiry in ms since 1970, or 0 for none."""
    is_explicit: bool = False
    """Whether the write supersedes only the versions that its context covers, and no older ones."""

    frees_space: ClassVar[bool] = False
    """Whether the operation is allowed on a full disk."""
    reveals_value: ClassVar[bool] = False
    """Whether the result reveals the key's value, so that the caller needs the right to read."""
    feature: ClassVar[FeatureLevel | None] = None
    """The level that every member must support, or None if all releases know the operation."""
    feature_name: ClassVar[str] = ""
    """What an error message calls that feature."""
    requires_read: ClassVar[bool] = False
    """Whether the operation is meaningful only on the key's current record.

    If so, the write fails unless a read quorum responds and covers the client's session. The
    coordinator merges the result into its own record before `apply`, so it must be a replica.
    """

    def should_read(self, write: ClientWrite, record: Record, now_ms: int) -> bool:
        """Return whether r replicas are read first, given the coordinator's own record.

        The result is passed to `apply` as `write.remote`. Unless `requires_read` is set, the write
        goes ahead even if the read fails.
        """
        return self.requires_read

    def outcome_without_write(self, remote: Record, now_ms: int) -> WriteOutcome | None:
        """Return the outcome if the read has shown that there is nothing to write, else None."""
        return None

    def earlier_attempt(self, write: ClientWrite, record: Record) -> Change | None:
        """Return the change to replicate again if the record shows that this write is a retry."""
        return None

    def apply(self, write: ClientWrite, record: Record, site: Site) -> Change | None:
        """Return the coordinator's record after the write.

        Returns:
            The change, or None if `record` shows that the preceding read is outdated. The
            coordinator then reads again.

        Raises:
            InvalidWrite: The operation cannot be applied to this record.
        """
        raise NotImplementedError

    @staticmethod
    def apply_encoded(
        write: ClientWrite, stored: bytes | None, dot: Dot, voter: int
    ) -> EncodedChange | None:
        """Compute the result of `apply`, with the coordinator's vote, without decoding the record.

        This is only an optimisation. It returns either exactly the bytes that `apply` leads to, or
        None. The record that it returns has one version, and the write's outcome is the default.
        """
        return None

    def outcome(
        self, write: ClientWrite, change: Change, states: Sequence[Record], now_ms: int
    ) -> WriteOutcome:
        """Return what the client learns, once w replicas have acknowledged the write.

        `states` holds `change.record`, and the record of each of those replicas that differs.
        """
        raise NotImplementedError
