"""A get or put in progress (`Operation`), and the client's queue for one node (`NodeConnection`).

A `NodeConnection` decides when a frame is sent and what it contains. The stream only does the I/O.

Invariants:
- An operation is in at most one outbox.
- `unanswered` holds only operations that were sent and are not finished.
- A frame stays within the limits on operations and bytes.
- Operations beyond the connection's concurrency limit wait in its outbox. They cost the node
  nothing there, and a write that fails there has certainly not been applied.

These classes are not frozen dataclasses because they are on the hot path. Creating an operation
takes about 1 us.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from enum import IntEnum
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Self

from kvclient._base.key_names import Name
from kvclient._base.tracing import current
from kvclient._base.ttl import Lifetime
from kvclient._base.waiters import Waiter
from kvclient._routing.kinds import Kind, resumed
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import KVError, Reply
from kvproto.formats.mergeable import mergeable_id
from kvproto.formats.replica_answers import UNREACHED
from kvproto.policy.concurrency import ConcurrencyLimit

if TYPE_CHECKING:
    from kvclient._sessions.session import Session

GET_EXPLAIN = 1
PUT_EXPLICIT = 4
IN_COLLECTION = 8
GET_DIRECT = 64
OVERHEAD_BYTES = 64


class ConnectionState(IntEnum):
    """The state of the connection to a node. Lower values are preferred for routing."""

    READY = 0
    IDLE = 1
    """No connection has been attempted yet."""
    CONNECTING = 2
    """The first connection attempt is in progress."""
    DRAINING = 3
    """The node is about to stop."""
    SUSPECTED = 4
    """The node has outstanding requests and is not responding."""
    DOWN = 5
    """The node is unreachable. The client reconnects in the background."""


class Operation:
    """A read or a write: its request, the state of its attempts, and finally its result or error.

    Args:
        keyspace: The keyspace's name.
        key: The key, with its collection if it has one.
        kind: What the operation does; see `kvclient._routing.kinds`.
        value: The value to write.
        quorum: r or w; 0 for the keyspace's default.
        consistency: The consistency level; empty for the client's or the keyspace's default.
        flags: The caller's options: `GET_EXPLAIN`, or `PUT_EXPLICIT` if it supplied `context`.
        context: The versions that the write replaces.
        ttl_ms: The TTL of the write; 0 for the keyspace's default.
    """

    __slots__ = (
        "attempts",
        "began",
        "clock_offset_ms",
        "confidence",
        "connection",
        "consistency",
        "context",
        "deadline",
        "detail",
        "digest",
        "direct",
        "error",
        "expires_ms",
        "failure",
        "flags",
        "generation",
        "id",
        "is_done",
        "is_put",
        "is_weak",
        "key",
        "keyspace",
        "kind",
        "latest",
        "may_have_applied",
        "newer",
        "others",
        "partition",
        "quorum",
        "refused",
        "replies",
        "same_side",
        "seen",
        "sent_at",
        "session",
        "shown",
        "size",
        "timeout_s",
        "timestamp",
        "trace",
        "tries",
        "ttl_ms",
        "value",
        "waiter",
        "watermark",
        "write_id",
    )

    def __init__(
        self,
        keyspace: str,
        key: Name,
        kind: Kind,
        *,
        value: bytes | None = None,
        quorum: int = 0,
        consistency: str = "",
        flags: int = 0,
        context: bytes = b"",
        ttl_ms: Lifetime = 0,
    ) -> None:
        self.keyspace, self.key = keyspace, key
        self.kind, self.is_put = kind, kind.is_put
        self.value = value
        self.quorum, self.consistency = quorum, consistency
        self.flags = kind.flag | flags
        self.context = context
        self.ttl_ms = ttl_ms
        key_bytes = len(key) if isinstance(key, bytes) else len(key.collection) + len(key.key)
        self.size = OVERHEAD_BYTES + key_bytes + (len(value) if value else 0)
        self.generation = 0
        """The generation of the keyspace that this write is meant for, so that it is rejected if
        the keyspace was dropped and recreated; 0 for any.
        """
        self.id = 0
        self.partition = 0
        self.began = self.deadline = self.sent_at = 0.0
        self.timeout_s = 0.0
        """The operation's own timeout in seconds, which restarts when an overloaded node asks for a
        later retry; 0 if the deadline is fixed.
        """
        self.watermark = self.write_id = b""
        self.timestamp = self.expires_ms = self.newer = self.latest = 0
        self.attempts = self.tries = self.confidence = self.digest = 0
        """`tries` counts the attempts under the current write id that may have been applied."""
        self.is_done = self.may_have_applied = False
        self.connection: NodeConnection | None = None
        self.direct: Any = None  # the `DigestMatch` of a direct read
        self.others: tuple[NodeConnection, ...] = ()
        """The connections other than `connection` on which an attempt is unanswered."""
        self.refused: tuple[NodeConnection, ...] = ()
        self.same_side: tuple[NodeConnection, ...] = ()
        """The nodes on the same side of a network partition as the last coordinator that failed to
        reach a quorum. A retry prefers other nodes.
        """
        self.replies: tuple[Reply, ...] = ()
        self.failure: Any = None
        self.error: KVError | None = None
        self.session: Session | None = None
        """The operation's session; None to use the client's session, if it has one."""
        self.trace = current()
        self.waiter: Waiter | None = None
        self.seen = b""
        """The causal context that covers all versions in the response. The session records it."""
        self.shown = b""
        """For a get, the causal context that covers the returned value but not the siblings that
        lost to it. For an increment, the counter's new value.
        """
        self.detail: Any = None
        self.is_weak = False
        self.clock_offset_ms = 0
        """For a TTL, the nodes' estimated time minus the event loop's when the expiry was set."""

    def resumed(self) -> Self:
        """Return an operation that sends this uncertain write again, exactly as before."""
        again = type(self)(
            self.keyspace, self.key, resumed(self.kind), value=self.value, quorum=self.quorum,
            consistency=self.consistency, flags=self.flags, context=self.context,
            ttl_ms=self.ttl_ms,
        )  # fmt: skip
        again.write_id, again.timestamp = self.write_id, self.timestamp
        again.expires_ms, again.clock_offset_ms = self.expires_ms, self.clock_offset_ms
        again.generation = self.generation
        again.tries, again.may_have_applied = 1, True
        return again

    def reset(self) -> None:
        """Return a get or an increment that has been refused to its state before it was sent."""
        Operation.__init__(
            self, self.keyspace, self.key, self.kind, value=self.value, quorum=self.quorum,
            consistency=self.consistency, flags=self.flags, ttl_ms=self.ttl_ms,
        )  # fmt: skip

    def restart_write(self, write_id: bytes, timestamp: int) -> None:
        """Turn this into a new write of the same value, with the previous response's context."""
        self.write_id = mergeable_id(write_id) if self.kind.is_mergeable else write_id
        self.timestamp, self.context = timestamp, self.seen
        self.newer = self.tries = 0
        self.may_have_applied = True
        self.refused = self.same_side = ()

    def note(self, node: str, answer: str, now: float) -> None:
        """Record a node's reply for a later error message. Only the last 32 replies are kept."""
        reply = Reply(node, answer, round((now - self.began) * 1000, 1))
        self.replies = (*self.replies[-31:], reply)


_BUSY_GROUP = 8
"""With fewer unanswered operations in its group, an idle node receives operations at once."""
_TARGET_LATENCY_S = 0.5
_LATENCY_WINDOW = 8
"""The number of responses over which a connection's moving average of latency is taken."""
MAX_TIMEOUT_FACTOR = 5.0
"""The largest factor by which the configured failure timeout is stretched."""


class Link(ABC):
    """What the failure detector knows of one stream to a node."""

    __slots__ = ("bounds", "is_remote", "last_activity_at", "overloaded_at", "state", "waiting")

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        """The client's bounds, with longer failure timeouts if the node is remote."""
        self.is_remote = False
        """Whether the node is outside the region in which the client runs."""
        self.state = ConnectionState.IDLE
        self.last_activity_at = 0.0
        self.waiting = 0
        """The number of operations that the node last reported as queued and not started."""
        self.overloaded_at = -math.inf
        """When the node last reported a queue, or refused an operation for lack of capacity."""

    @property
    @abstractmethod
    def has_outstanding(self) -> bool:
        """Whether the node owes a response."""

    @abstractmethod
    def latest_activity(self, now: float) -> float:
        """Return the time of the latest partial transfer that shows the node to be alive."""

    def is_silent(self, now: float, factor: float = 1.0) -> bool:
        """Return whether the node has outstanding requests and has sent nothing for too long."""
        return (
            self.has_outstanding
            and now - self.last_activity_at >= self.bounds.silence_ms / 1000 * factor
        )


class NodeConnection(Link):
    """The client's state for one node: its queued and its unanswered operations.

    `wake` is called when an operation is queued, and the stream's writer then calls
    `wait_s` and `take`. `listen` returns the times of the node's last activity on the main stream
    and on the separate stream for large values (the bulk stream).
    """

    __slots__ = (
        "_bulk_ids",
        "_sent",
        "address",
        "answer_ms",
        "bulk",
        "dial",
        "digests_from",
        "has_bulk_stream",
        "limit",
        "listen",
        "main_stream_at",
        "node",
        "number",
        "outbox",
        "partners",
        "queued_at",
        "region",
        "request_region",
        "supports_digests",
        "suspected_at",
        "unanswered",
        "wake",
        "wake_bulk",
        "why_down",
    )

    def __init__(
        self,
        node: str,
        *,
        number: int = 0,
        address: str = "",
        wake: Callable[[], None],
        dial: Callable[[], None],
        wake_bulk: Callable[[], None] | None = None,
        listen: Callable[[float], tuple[float, float]] = lambda _: (0.0, 0.0),
        bounds: Bounds = BOUNDS,
    ) -> None:
        super().__init__(bounds)
        self.node = node
        self.number = number
        self.address = address
        self.wake = wake
        self.wake_bulk = wake_bulk or wake
        self.dial = dial
        self.listen = listen
        self.why_down = UNREACHED
        """Why the last stream to the node ended."""
        self.outbox: list[Operation] = []
        self.bulk: deque[Operation] = deque()
        """Queued operations that are large enough to delay small ones. They are sent on a separate
        (bulk) stream.
        """
        self.has_bulk_stream = True
        """Whether the separate stream for large operations is open or can be opened."""
        self._sent: deque[list[Operation]] = deque()
        """Batches of operations sent on the main stream that have not yet been checked for
        speculative retry (hedging).
        """
        self.unanswered: dict[int, Operation] = {}
        self._bulk_ids: set[int] = set()
        """The ids of the unanswered large operations. They are slow, so they are ignored when
        deciding how long to delay a message in order to batch more small operations.
        """
        self.limit = ConcurrencyLimit(bounds.operations_in_flight, _TARGET_LATENCY_S)
        """Limits the unanswered small operations."""
        self.partners: tuple[NodeConnection, ...] = ()
        """The connections to the other nodes of this node's group, if there are several groups."""
        self.queued_at = 0.0
        self.answer_ms = 0.0
        """The moving average of the node's response latency, in milliseconds."""
        self.main_stream_at = 0.0
        """The time since which small operations have waited without any sign of life on the main
        stream: the node's last activity there, or the last moment at which none was outstanding.
        """
        self.suspected_at = 0.0
        self.supports_digests = False
        """Whether the node supports digest reads. It is not asked for digests before the time
        `digests_from`.
        """
        self.digests_from = 0.0
        self.region = ""
        self.request_region = ""
        """The region that frames to this node name; empty in a cluster with one region."""

    def queue(self, operation: Operation, now: float) -> None:
        """Queue an operation for sending."""
        if not (self.unanswered or self.outbox or self.bulk):
            self.last_activity_at = (
                now  # The failure timeout starts with the first outstanding request.
            )
        if operation.size > self.bounds.bulk_bytes and self.has_bulk_stream:
            self.bulk.append(operation)
            self.wake_bulk()
            return
        if not self.outbox:
            self.queued_at = now
            if len(self.unanswered) <= len(self._bulk_ids):
                self.main_stream_at = now
        self.outbox.append(operation)
        self.wake()

    def queue_all(self, operations: Sequence[Operation], now: float) -> None:
        """Queue several operations. All but the large ones are sent together."""
        most = self.bounds.bulk_bytes
        if not self.outbox or max(map(attrgetter("size"), operations)) > most:
            for operation in operations:
                self.queue(operation, now)
            return
        self.outbox += operations
        self.wake()

    def wait_s(self, now: float) -> float | None:
        """Return the seconds until the next frame should be sent, or None if none can be sent."""
        if not self.outbox:
            return None
        small = self._small_unanswered() if self._bulk_ids else len(self.unanswered)
        ready = len(self.outbox)
        if small + ready > self.limit.light:
            ready = min(ready, self.limit.update(small, now) - small)
            if ready <= 0:
                return None
        if ready >= (self._unanswered_in_group(small) if self.partners else small):
            return 0.0
        bounds = self.bounds
        share_ms = min(bounds.flush_share * self.answer_ms, bounds.flush_most_ms)
        wait_ms = max(bounds.flush_ms, share_ms)
        return max(0.0, self.queued_at + wait_ms / 1000 - now)

    def _unanswered_in_group(self, own: int) -> int:
        """Return the small operations that the whole group is working on, or `own` if they are few.

        The calls that follow one response are spread over all groups. If each idle node received
        its part at once, the messages would shrink as the cluster grows.
        """
        ready = [each for each in self.partners if each.state is ConnectionState.READY]
        total = own + sum(map(NodeConnection._small_unanswered, ready))
        return total if total >= _BUSY_GROUP else own

    def note_answer(self, took_s: float, now: float) -> None:
        """Add a latency sample to the moving average."""
        self.answer_ms += (1_000 * took_s - self.answer_ms) / _LATENCY_WINDOW
        if self.limit.sampled:
            self.limit.update(self._small_unanswered(), now)

    def take(self, now: float) -> list[Operation]:
        """Return the operations of the next frame, and mark them as unanswered."""
        outbox, unanswered = self.outbox, self.unanswered
        frame: list[Operation] = []
        count, bytes_left = 0, self.bounds.frame_bytes
        limit, small = self.limit, self._small_unanswered() if unanswered else 0
        room = limit.size - small
        for operation in outbox[: self.bounds.frame_operations]:
            bytes_left -= operation.size
            if room <= 0 or (bytes_left < 0 and count):
                break
            count += 1
            if not operation.is_done:
                room -= 1
                frame.append(operation)
                unanswered[operation.id] = operation
        del outbox[:count]
        if outbox:
            self.queued_at = outbox[0].sent_at
        if frame:
            self._sent.append(frame)
            if limit.sampled or limit.size - room >= limit.light:
                limit.on_started(len(frame), limit.size - room, now)
        return frame

    def take_bulk(self) -> list[Operation]:
        """Return the next large operation as a frame of its own, or an empty list if there is
        none.
        """
        while self.bulk:
            operation = self.bulk.popleft()
            if not operation.is_done:
                self.unanswered[operation.id] = operation
                self._bulk_ids.add(operation.id)
                return [operation]
        return []

    def unqueue(self, operation: Operation) -> None:
        """Remove an operation that has not been sent yet. The cost is linear in the queue
        length.
        """
        for queue in (self.outbox, self.bulk):
            if operation in queue:
                queue.remove(operation)

    def take_queued(self) -> list[Operation]:
        """Remove and return all operations that have not been sent yet."""
        queued = [operation for operation in self.outbox if not operation.is_done]
        queued += [operation for operation in self.bulk if not operation.is_done]
        self.outbox.clear()
        self.bulk.clear()
        return queued

    def take_overdue(self, after_s: float | None, now: float) -> list[Operation]:
        """Return the unanswered operations that were sent at least `after_s` ago, each only once.

        If `after_s` is None, old frames are discarded and nothing is returned.
        """
        limit = now - (self.bounds.silence_ms / 1000 if after_s is None else after_s)
        overdue: list[Operation] = []
        while self._sent and self._sent[0][-1].sent_at <= limit:
            frame = self._sent.popleft()
            if after_s is not None and self.unanswered:
                for operation in frame:
                    if operation.id in self.unanswered:
                        overdue.append(operation)  # noqa: PERF401 (a frame often has one operation)
        return overdue

    def empty(self) -> tuple[list[Operation], list[Operation]]:
        """Remove all operations, and return the unfinished ones as (sent, not sent)."""
        left = [operation for operation in self.unanswered.values() if not operation.is_done]
        self.unanswered.clear()
        self._sent.clear()
        return left, self.take_queued()

    def is_stuck(self, now: float) -> bool:
        """Return whether operations have been queued for too long although they could be sent."""
        if not self.outbox or self.is_limited or self.state is not ConnectionState.READY:
            return False
        return now - self.queued_at > self.bounds.queue_ms / 1000

    @property
    def is_limited(self) -> bool:
        """Whether the concurrency limit holds queued operations back."""
        return len(self.outbox) + self._small_unanswered() > self.limit.size

    @property
    def has_outstanding(self) -> bool:
        """Whether any operation is queued or unanswered."""
        return bool(self.unanswered or self.outbox or self.bulk)

    @property
    def has_outstanding_small(self) -> bool:
        """Whether any small operation is queued or unanswered."""
        return bool(self.outbox) or self._small_unanswered() > 0

    @property
    def has_outstanding_large(self) -> bool:
        """Whether any large operation is queued or unanswered."""
        return bool(self.bulk) or self._small_unanswered() < len(self.unanswered)

    def _small_unanswered(self) -> int:
        if self._bulk_ids:
            self._bulk_ids &= self.unanswered.keys()
        return len(self.unanswered) - len(self._bulk_ids)

    def latest_activity(self, now: float) -> float:
        """Return the time of the latest partial transfer that shows the node to be alive."""
        main_at, bulk_at = self.listen(now)
        self.main_stream_at = max(self.main_stream_at, main_at)
        if self.has_outstanding_small:
            # Progress on the stream for large values counts only for a limited time: a stopped
            # node's kernel can keep that stream moving while small operations go unanswered.
            most_s = self.bounds.silence_ms / 1000 * MAX_TIMEOUT_FACTOR
            bulk_at = min(bulk_at, self.main_stream_at + most_s)
        return max(main_at, bulk_at)

    def check(self) -> None:
        """Assert the invariants of the connection."""
        queued = [id(operation) for operation in (*self.outbox, *self.bulk)]
        assert len(set(queued)) == len(queued), "queued twice"
        assert all(key == operation.id for key, operation in self.unanswered.items())
