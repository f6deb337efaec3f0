"""Sets the fields of an operation that stay the same across all its retries.

These fields are the partition, the session's causal context for the key and, for a write, the write
id and the timestamp.

Invariants:
- No two writes have the same timestamp.
- Preparing a batch gives the same result as preparing its operations one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

from kvclient._base.clock import HybridClock
from kvclient._base.ttl import ExpiresAt
from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.kinds import COUNTER_TOTAL, FILL
from kvclient._routing.operation import PUT_EXPLICIT, Operation
from kvclient._routing.router import Router
from kvclient._sessions.session import Session
from kvclient._sessions.write_ids import WriteIds
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.mergeable import mergeable_id


class OperationPreparer:
    """Prepares the operations of one client.

    Args:
        random_bytes: The source of write ids.
        session: The client's session. It shares its write ids with writes that have no session.
    """

    def __init__(
        self,
        router: Router,
        clock: HybridClock,
        *,
        session: Session | None,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._router = router
        self._clock = clock
        self._random_bytes = random_bytes
        self._write_ids = WriteIds(random_bytes)
        self._session = session
        self._ids_of_others: WeakKeyDictionary[Session, WriteIds] = WeakKeyDictionary()
        """A generator follows one clock, so connections that share a session do not share it."""

    def prepare(self, operation: Operation, session: Session | None, now: float) -> None:
        """Prepare one operation. `session` is used if the operation has none of its own."""
        operation.partition = self._router.partition(operation.keyspace, operation.key)
        if self._router.consistency:
            operation.consistency = operation.consistency or self._router.consistency
        if operation.session is None:
            operation.session = session
        follows_session = operation.kind.follows_session and not operation.flags & PUT_EXPLICIT
        if operation.session is not None and follows_session:
            operation.context, operation.watermark = operation.session.recall(
                operation.keyspace, operation.key, operation.partition
            )
        # A fill already has its timestamp.
        if operation.is_put and not operation.timestamp:
            self._assign_timestamp(operation, now)
        elif operation.kind is FILL:
            self.set_expiry(operation, now)
        if type(operation) is ConditionalOperation:
            operation.set_ttl(self._clock.wall_ms(now))

    def renew_times(self, operation: Operation, now: float) -> None:
        """Give an unapplied write a new timestamp, and the expiry time and id that go with it."""
        # An increment keeps its write id, which identifies the running total that it updates.
        if operation.kind is not COUNTER_TOTAL:
            operation.write_id = b""
        self._assign_timestamp(operation, now)
        if type(operation) is ConditionalOperation:
            operation.set_ttl(self._clock.wall_ms(now))

    def _assign_timestamp(self, operation: Operation, now: float) -> None:
        """Give a write its timestamp and expiry time, and a write id unless it has one."""
        operation.timestamp = stamp = self._clock.tick(now)
        operation.write_id = operation.write_id or self.ids_of(operation.session).draw(stamp)
        if operation.kind.is_mergeable:
            operation.write_id = mergeable_id(operation.write_id)
        if operation.ttl_ms or operation.keyspace in self._router.default_ttl_ms:
            self.set_expiry(operation, now)

    def prepare_all(
        self, operations: Sequence[Operation], session: Session | None, now: float
    ) -> None:
        """Prepare a batch of gets or of puts that share a session and have no explicit contexts."""
        partition = self._router.partition
        for operation in operations:
            operation.partition = partition(operation.keyspace, operation.key)
            operation.consistency = operation.consistency or self._router.consistency
        session = operations[0].session or session
        if session is not None:
            seen = session.recall_all([(o.keyspace, o.key, o.partition) for o in operations])
            for operation, (context, watermark) in zip(operations, seen, strict=True):
                operation.session = session
                operation.context, operation.watermark = context, watermark
        if operations[0].is_put:
            self._assign_timestamps([put for put in operations if not put.timestamp], session, now)

    def _assign_timestamps(
        self, puts: Sequence[Operation], session: Session | None, now: float
    ) -> None:
        if not puts:
            return
        first = self._clock.tick(now, count=len(puts))
        names = self.ids_of(session).draw_all(first, len(puts))
        for stamp, (put, name) in enumerate(zip(puts, names, strict=True), first):
            put.timestamp, put.write_id = stamp, put.write_id or name
            if put.ttl_ms:
                self.set_expiry(put, now)
        if puts[0].keyspace in self._router.default_ttl_ms:
            for put in puts:
                self.set_expiry(put, now)

    def ids_of(self, session: Session | None) -> WriteIds:
        """Return a session's write id generator. Write ids are ordered only within one session."""
        if session is None or session is self._session:
            return self._write_ids
        if (ids := self._ids_of_others.get(session)) is None:
            ids = self._ids_of_others[session] = WriteIds(self._random_bytes)
        return ids

    def set_expiry(self, operation: Operation, now: float) -> None:
        """Set a write's expiry time from its own TTL or from the keyspace's default TTL.

        With the default TTL, the time is only a local estimate and is not sent, because the node
        sets the real expiry.
        """
        if not operation.kind.has_ttl:
            return
        if isinstance(operation.ttl_ms, ExpiresAt):
            operation.expires_ms = requested_expiry(operation.ttl_ms.expires_ms)
        elif ttl_ms := operation.ttl_ms or self._router.default_ttl_ms.get(operation.keyspace):
            wall_ms = self._clock.wall_ms(now)
            operation.expires_ms = wall_ms + ttl_ms
            operation.clock_offset_ms = wall_ms - int(1_000 * now)
