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

from kvnode.core.base.codes import WriteKind
from kvnode.core.base.instants import Instant
from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.keys import StorageKey
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import Context, Dot, Record, Version
from kvproto.formats.reasons import ErrorWithReason
from kvproto.formats.timestamps import ms_of_hlc


class InvalidWrite(ErrorWithReason):
    """The operation cannot be applied to the key's record, and a retry would fail too."""


class FutureRecord(InvalidWrite):
    """The operation would lose to a stored timestamp that is too far ahead for it to exceed.

    Unlike other invalid writes, it can succeed later, or on a node whose clock is not behind.
    """

    def __init__(self, stamp: int, now_ms: int) -> None:
        super().__init__(
            f"the key was written with a timestamp that is {ms_of_hlc(stamp) - now_ms:,} ms ahead "
            "of this node's clock; check the clocks, or retry when that time has passed"
        )


class RemoteRecord(NamedTuple):
    """The result of reading a key from its replicas before a write to that key."""

    record: Record
    """The merged records of the replicas that responded, or an empty record if the read failed."""
    is_complete: bool
    """Whether the read reached its quorum without counting fallback nodes."""


class ClientWrite(NamedTuple):
    """A client's write, which has already been validated."""

    id: int
    key: StorageKey
    keyspace: Keyspace
    w: int
    deadline_us: Instant
    seen: Context
    """The causal context that the client sent, from its session or from an earlier read."""
    write_id: bytes
    """Identifies the write. The write id and `timestamp` stay the same across retries."""
    timestamp: int
    operation: Operation
    remote: RemoteRecord | None = None
    """The result of reading the key's replicas before the write, or None if they were not read.
    Only the coordinator sets this field, and never sends it to another node.
    """
    scope: Scope | None = None
    """If set, it decides the quorums instead of `w`. Otherwise any w replicas are enough."""
    moment: Moment = PRESENT
    commit: int = 0
    """The number of the write's commit (kvnode.core.base.commits), or 0."""
    starts_by_us: int = 0
    """If set, this node refuses the commit unless it can send it by then. Peers do not get it."""


class Site(NamedTuple):
    """The inputs that a write operation needs from its coordinator: a version id and clock
    values.
    """

    dot: Dot
    """The id for a new version. If an operation creates several versions, each further version
    takes the next counter.
    """
    now_ms: int
    """The time of the write's moment, or else the coordinator's wall clock, in ms since 1970."""
    future: int
    """The lowest timestamp that is more than `max_skew_ms` ahead of the coordinator's clock."""
    holds_all: bool
    """Whether the local record has seen all earlier writes of the key that this node coordinated.
    That is true on a replica, but a fallback node may have delivered and deleted some of those
    writes.
    """

    def require_plausible(self, *stamps: int) -> None:
        """Raise FutureRecord if a write must exceed these timestamps, and no write may."""
        if (stamp := max(stamps)) >= self.future:
            raise FutureRecord(stamp, self.now_ms)


class Change(NamedTuple):
    """The result of applying an operation to a record."""

    record: Record
    version: Version
    """The version in `record` that represents the write."""
    kind: WriteKind = WriteKind.WRITE
    """How replicas merge `record`. For a WRITE, each replica also records a vote for `version`,
    which reads use to choose among siblings. A REPAIR adds no vote.
    """
    is_superseded: bool = False
    """Whether a later write had already replaced this one. If so, `version` is one of the record's
    current versions, and not this write's.
    """


class WriteOutcome(NamedTuple):
    """The result that a successful write returns to the client.

    kvnode.core.messages.results.PutResult documents `newer`, `latest` and `number`.
    """

    newer: int = 0
    latest: int = 0
    number: bytes = b""


class Operation:
    """The base class of write operations, such as put and increment, which compute a key's new
    record.

    A subclass must implement `apply` and `outcome`.
    """

    __slots__ = ()

    value: bytes = b""
    """The operation's payload: a put's value, or an increment's running total."""
    expires_ms: int = 0
    """The expiry in ms since 1970, or 0 for none."""
    is_explicit: bool = False
    """Whether the client supplied a causal context. Such a write supersedes only the versions that
    the context covers, and none by timestamp.
    """

    frees_space: ClassVar[bool] = False
    """Whether the operation is allowed on a full disk."""
    reveals_value: ClassVar[bool] = False
    """Whether the result reveals the key's value, so that the client also needs read permission."""
    is_plain: ClassVar[bool] = False
    """Whether the operation is a put or a delete, which skips the routing rules of the others."""
    casts_vote: ClassVar[bool] = True
    """Whether the version from `successor` is a new write. If not, it keeps the votes of the old
    one, and `requires_read` must be set.
    """
    requires_replica: ClassVar[bool] = False
    """Whether only a replica may coordinate the operation, and never a fallback node."""
    requires_read: ClassVar[bool] = False
    """Whether the operation must see the key's current record, as a TTL update must.

    If so, the write fails unless a read quorum responds with everything that the client's session
    has seen. The coordinator merges the responses into its own record before `apply`, so
    `requires_replica` must be set too.
    """
    may_forward_twice: ClassVar[bool] = True
    """Whether a node may forward the operation to a second coordinator while the first may still
    apply it.
    """

    def should_read(self, write: ClientWrite, record: Record, now_ms: int) -> bool:
        """Return whether the coordinator must read the key from r replicas before applying the
        write.

        `record` is the coordinator's own record. The read's result is passed to `apply` as
        `write.remote`. Unless `requires_read` is set, the write goes ahead even if the read fails.
        """
        return self.requires_read

    def outcome_without_write(
        self, write: ClientWrite, remote: Record, now_ms: int
    ) -> WriteOutcome | None:
        """Return the client's result if the record read from the replicas (`remote`) shows that
        there is nothing to write. Otherwise return None.
        """
        return None

    def earlier_attempt(self, write: ClientWrite, record: Record) -> Change | None:
        """Detect a retry of a write that `record` already holds or has superseded.

        Returns the change to replicate again, or None if the write must be applied.
        """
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

    def successor(
        self, write: ClientWrite, old: Version | None, dot: Dot, now_ms: int
    ) -> Version | None:
        """Return the version that replaces a key's only version, or that a new key gets.

        This is only a fast path (kvnode.core.replica.fast_path), so None leaves the write to
        `apply`. Any other result must be the only version that `apply` would leave, and `outcome`
        must have nothing to report except `number_in` that version.

        Raises:
            InvalidWrite: The operation cannot be applied to this version.
        """
        return None

    def number_in(self, version: Version) -> bytes:
        """Return the `number` of the client's result, for a version from `successor`."""
        return b""

    def outcome(
        self, write: ClientWrite, change: Change, states: Sequence[Record], now_ms: int
    ) -> WriteOutcome:
        """Return the result for the client, once w replicas have acknowledged the write.

        `states` holds `change.record`, followed by every different record that an acknowledging
        replica returned.
        """
        raise NotImplementedError
