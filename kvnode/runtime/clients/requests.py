"""The requests that `Executor` runs, and their results. They contain no protobuf types.

A request names its key as a user does, and has not been validated. In all of them, an empty
keyspace name means "default", and a quorum size of 0 means the keyspace's own. An empty
consistency level means the keyspace's, and an empty region means this node's.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from kvnode.core.base.leaf_match import LeafMatch
from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.messages.events import Failure, GetResult, NodeNumber
from kvnode.core.messages.scans import ListedKey, ScanDetail
from kvnode.core.ring.topology import Keyspace
from kvnode.core.writes.operation import Operation
from kvnode.runtime.access.principals import Principal
from kvproto.formats.conditional import ConditionalRequest, Verdict
from kvproto.formats.traces import Trace


class Read(NamedTuple):
    """Reads a key, or the entry `key` of a collection."""

    keyspace: str
    key: bytes
    collection: bytes = b""
    r: int = 0
    context: bytes = b""
    """From an earlier read or write of the key. The result is at least as recent."""
    explain: bool = False
    with_header: bool = False
    """Whether to return a typed key's header in `detail`, instead of a wrong-type error."""
    consistency: str = ""
    region: str = ""
    is_use: bool = True
    """Whether the read counts for the order of eviction."""
    with_versions: bool = False
    """Whether to return the stored versions in `detail`. An absent key may have no `detail`."""
    accepts_loss: bool = False
    """Whether a key that may have been lost counts as absent (kvnode.core.replica.lost_ranges)."""
    match: LeafMatch | None = None
    """Lets this node's own record stand for the quorum (kvnode.core.requests.quorum.own_copy)."""
    moment: Moment = PRESENT
    """It is the last field of each kind of request that has it."""


class Write(NamedTuple):
    """Applies an operation to a key, or to the entry `key` of a collection."""

    keyspace: str
    key: bytes
    operation: Operation
    """The value of an `Increment` is the amount to add, because the node keeps the writer's total.
    A caller that sets `write_id` is a writer itself, and passes its total.

    An `expires_ms` of 0 means the keyspace's default TTL, and kvproto.formats.expiry.NEVER means no
    expiry.
    """
    collection: bytes = b""
    ttl_ms: int = 0
    """If set, it replaces the operation's `expires_ms`."""
    w: int = 0
    context: bytes = b""
    """The versions that the caller has seen. An explicit operation replaces only these."""
    write_id: bytes | None = None
    timestamp: int | None = None
    """A caller that sets both the write id and the timestamp can safely retry on any node.

    Combined increments have the latest of their timestamps.
    """
    generation: int = 0
    """If set, the write fails unless this is `Keyspace.generation` + 1."""
    began_ms: int = 0
    """When the write of a member began, if the member keeps an older timestamp."""
    consistency: str = ""
    region: str = ""
    until: int = 0
    """If set, the write is refused rather than given a later timestamp."""
    commit: int = 0
    """If set, each replica stores all writes of the batch that have this number, or none."""
    moment: Moment = PRESENT
    starts_by_us: int = 0
    """As in `ClientWrite`."""


class WriteResult(NamedTuple):
    """The result of a write that w replicas have acknowledged."""

    context: bytes
    timestamp: int
    acked: tuple[NodeNumber, ...]
    number: bytes
    """As in PutResult: a counter's new value, or "0" if a touch found no value."""
    newer: int = 0
    """As in PutResult. A caller that supplies the timestamp has to restamp the write itself."""
    is_weak: bool = False


class ConditionalCall(NamedTuple):
    """Reads or conditionally writes a key, or the entry `key` of a collection, by Paxos."""

    keyspace: str
    key: bytes
    request: ConditionalRequest
    """Its `is_first` may be set only together with `write_id`."""
    collection: bytes = b""
    write_id: bytes | None = None
    timestamp: int | None = None
    """A caller that sets the write id and the timestamp gets a single attempt, and must follow the
    rules of kvproto.formats.conditional. For any other caller the executor does that.
    """
    generation: int = 0
    """As in `Write`."""
    consistency: str = ""
    region: str = ""
    """Those of the caller's plain reads and writes. Paxos needs a global majority in any case."""
    until: int = 0
    """As in `Write`."""
    moment: Moment = PRESENT


class Decision(NamedTuple):
    """The result of a conditional call. `ConditionalResult` documents the first four fields."""

    verdict: Verdict
    """WON, FAILED or, for a raw request, UNSUITABLE, unless the caller has supplied a write id."""
    version: int
    value: bytes | None
    expires_ms: int
    context: bytes
    """A plain read with this context returns a result that is at least as recent."""


class UnresolvedWrite(Failure):
    """The failure of a conditional write that may have taken effect, or may yet do so.

    To get the verdict, repeat the call with this write id and timestamp, and without `is_first`.
    """

    write_id: bytes
    timestamp: int


class ScanRequest(NamedTuple):
    """Reads one page of a keyspace's keys, or of the ordered entries of a collection."""

    keyspace: str
    what: ScanDetail = ScanDetail.KEYS
    collection: bytes = b""
    prefix: bytes = b""
    start: bytes = b""
    end: bytes = b""
    """The range is [start, end), and an empty bound means no bound. It needs a collection."""
    is_reverse: bool = False
    limit: int = 0
    """The most keys to return. 0 means a full page."""
    cursor: bytes = b""
    """From the previous page of the same scan, which any node may have returned."""
    r: int = 0
    with_entries: bool = False
    """With `ScanDetail.COLLECTIONS`, return the entries as items instead of only the names."""
    is_bare: bool = False
    """Whether to omit the context of each item."""
    first_token: int = 0
    """A scan of a keyspace skips the keys with lower tokens."""
    consistency: str = ""
    region: str = ""
    end_token: int = 0
    """A page of a keyspace ends before this token, unless it is 0."""
    is_use: bool = True
    """Whether the read counts for the order of eviction."""
    epoch: int = 0
    """The oldest epoch in which a node may serve the keyspace (see `Validator.keyspace`)."""
    held_latches: frozenset[int] = frozenset()
    """The latches of the command that scans, for which the scan must not wait."""
    accepts_loss: bool = False
    """As in `Read`. A scan for whole records, which is a backup's, always passes over a loss."""
    match: LeafMatch | None = None
    """As in `Read`. It needs a collection."""
    with_typed_keys: bool = False
    """As in `ClientList`."""
    lists_candidates: bool = False
    """As in `ClientList`. It needs a collection and `ScanDetail.KEYS`."""
    watermark: int = 0
    """A scan of a collection may omit the entries with no higher timestamp."""


class ScanResult(NamedTuple):
    """One page of a scan. It can be short or empty even though the scan is not complete."""

    keyspace: Keyspace
    keys: Sequence[bytes]
    """The keys, entry keys or collection names, in scan order."""
    rows: Sequence[ListedKey]
    """For each of `keys`, its storage key and the details that were requested."""
    total: int
    """The number of keys in the page. `ScanDetail.COUNT` returns only this."""
    cursor: bytes
    """Where the next page begins, or empty if the scan is complete."""
    next_token: int = 0
    """The token at which the next page begins. It may be that of a key which the caller may not
    read, so it must not be passed on to the caller.
    """
    is_at_end_token: bool = False
    is_throttled: bool = False
    is_sparse: bool = False
    is_latched: bool = False
    is_own_copy: bool = False


class FeedRequest(NamedTuple):
    """Reads one page of the change feed. `FeedService` runs it, and kv.proto has the details."""

    keyspace: str
    cursor: bytes = b""
    prefix: bytes = b""
    shard: tuple[int, int] = (0, 1)
    snapshot: bool = False
    limit: int = 0
    """The most changes to return. 0 means a full page."""
    wait_ms: int = 0
    timeout_ms: int = 0
    """The time for the call in addition to its wait. 0 means the node's default."""
    epoch: int = 0
    """The epoch of the caller's topology, if it has one."""
    region: str = ""


Request = Read | Write | ConditionalCall | ScanRequest
Response = GetResult | WriteResult | Decision | ScanResult | Failure


class Caller(NamedTuple):
    """The user or job on whose behalf requests are executed."""

    principal: Principal
    """Determines which keys the requests may read and write."""
    share: Hashable
    """Under overload, all requests with the same share are queued as one client."""
    trace: Trace | None = None
    consistency: str = ""
    region: str = ""
    """The level and region that the caller has chosen for its Redis commands."""

    @property
    def traces(self) -> tuple[Trace, ...]:
        """The caller's trace, if it has one."""
        return () if self.trace is None else (self.trace,)
