"""Admission control: queues client operations and passes them to the core when there is capacity.

kvnode.core.requests.quorum.admission makes the decisions, and this module carries them out.

Small operations and writes of large values ("bulk" writes) have separate queues and concurrency
limits, so a small get never queues behind a 1 MiB write. Such a write still occupies the node, its
disk and its peers for about 10 ms. While small operations are arriving, bulk writes therefore run
one at a time, each followed by a pause three times as long as the write took. A busy cluster writes
more slowly and so gets longer pauses. The longer bulk writes have waited, the more of them run at
once, so the throttle alone never causes a rejection.

Invariants:
- Every operation is either submitted to the core once or rejected, unless its client disconnects.
- A submitted operation counts as running until its result arrives.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from operator import countOf

from kvnode.core.base.commits import units
from kvnode.core.messages.events import (
    ClientOps,
    ClientWrite,
    DigestResult,
    Instant,
    Result,
    SessionId,
)
from kvnode.core.requests.quorum.admission import Admission, AdmissionDecision
from kvnode.core.settings import Limits
from kvnode.runtime.clients.large_keys import LargeKeys

_BULK_WAITING_EACH = 64
"""The queue length for writes of large values (bulk writes), per such write that may run at
once.
"""
_PAUSES = 3
"""The pause after a write of a large value, as a multiple of the time that the write took."""
_THROTTLE_US = 1_000_000
"""How long large (bulk) writes stay throttled after the last small operation, in microseconds.

This must exceed the latency of a small operation under bulk load. Otherwise the node would see no
small operations because all are delayed, and would admit even more bulk writes.
"""


class AdmissionGate:
    """Admission control for all clients of one node.

    Args:
        limits: How many operations may run and how many may wait.
        submit: Passes operations to the core, which answers each of them once.
        refuse: Sends a rejection to a client.
        now_us: The monotonic clock.
    """

    def __init__(
        self,
        limits: Limits,
        *,
        submit: Callable[[ClientOps], None],
        refuse: Callable[[SessionId, list[Result]], None],
        now_us: Callable[[], Instant],
    ) -> None:
        target_ms = limits.waiting_target_ms
        # Let large writes fill at most half of a peer's send queue, to leave space for other
        # messages.
        bulk_running = min(limits.bulk_running, limits.outbox_bytes // (2 * limits.value_bytes))
        self._bulk_running = max(1, bulk_running)
        self._small = Admission(
            running=min(limits.operations_running, limits.operations_in_flight),
            waiting=limits.operations_waiting,
            target_ms=target_ms,
        )
        self._bulk = Admission(
            running=self._bulk_running,
            waiting=_BULK_WAITING_EACH * self._bulk_running,
            target_ms=target_ms,
        )
        self._bulk_bytes = limits.bulk_bytes
        self._large_keys = LargeKeys(limits.bulk_bytes)
        self._target_wait_us = 1_000 * target_ms
        """How long queued large writes give way to small operations before more may run, in
        microseconds.
        """
        self._bulk_began = Instant(0)
        self._bulk_paused_until = Instant(0)
        self._small_at = Instant(-_THROTTLE_US)
        self._running_bulk: dict[tuple[SessionId, int], int] = {}
        """The number of running large-value writes per (session, operation id).

        It can exceed 1 because a buggy client may reuse an id.
        """
        self._submit = submit
        self._refuse = refuse
        self._now_us = now_us
        self._refused_unread = 0
        self.waiting = 0
        """The number of queued operations."""

    @property
    def refused(self) -> int:
        """The number of operations rejected so far."""
        return self._small.refused + self._bulk.refused + self._refused_unread

    def waiting_of(self, share: Hashable) -> int:
        """Return the number of queued operations of one client."""
        return self._small.waiting_of(share) + self._bulk.waiting_of(share)

    def enter(self, share: Hashable, ops: ClientOps, *, size: int) -> None:
        """Admit operations. Each one is started, queued or rejected immediately.

        Args:
            share: Identifies the client, for fair queuing.
            ops: The validated operations.
            size: The size of their frame in bytes.
        """
        now = self._now_us()
        if size > self._bulk_bytes or self._large_keys:
            ops = self._enter_bulk(share, ops, now)
        if ops.gets or ops.puts:
            self._small_at = now
            self._apply(self._small.arrive(share, ops, now))

    def poll(self) -> None:
        """Start bulk writes whose pause has ended. Call this periodically while any are queued."""
        if self._bulk.waiting:
            self._resize_bulk(self._now_us())

    def refusal(self, share: Hashable, count: int) -> tuple[str, int] | None:
        """Return the reason and the retry delay in ms if the client's queue is full, else None.

        This lets the caller reject `count` operations without decoding them.
        """
        now = self._now_us()
        if not self._small.waiting or self._small.room(share, now):
            return None
        self._refused_unread += count
        return self._small.refusal(now)

    def on_answered(self, session: SessionId, results: Sequence[Result]) -> None:
        """Release the slots of completed operations, and start queued operations in their place."""
        self._large_keys.on_answered(session, results)
        # Digest reads bypass admission control, so they hold no slot.
        count = len(results) - countOf(map(type, results), DigestResult)
        if self._running_bulk:
            bulk = sum(1 for result in results if self._ends_bulk((session, result.id)))
            count -= bulk
            if bulk:
                self._on_bulk_answered(bulk, self._now_us())
        if count:
            decision = self._small.done(count, self._now_us())
            if self.waiting:
                self._apply(decision)
                self.poll()

    def on_resumed(self) -> None:
        """Keep a pause of the process from counting as the run time of operations."""
        self._bulk_began = now = self._now_us()
        self._small.on_resumed(now)
        self._bulk.on_resumed(now)

    def leave(self, share: Hashable) -> None:
        """Drop the queued operations of a client that has disconnected."""
        now = self._now_us()
        self._small.forget(share, now)
        self._bulk.forget(share, now)
        self.waiting = self._small.waiting + self._bulk.waiting

    # ---- internals -----------------------------------------------------------------------

    def _enter_bulk(self, share: Hashable, ops: ClientOps, now: Instant) -> ClientOps:
        """Queue a request frame's writes of large values, and return its other operations.

        A large write takes the rest of its commit along.
        """
        is_bulk = self._large_keys.is_bulk
        if not any(map(is_bulk, ops.puts)):
            return ops
        large, small = list[ClientWrite](), list[ClientWrite]()
        for unit in units(ops.puts):
            (large if any(map(is_bulk, unit)) else small).extend(unit)
        self._resize_bulk(now)
        self._apply_bulk(self._bulk.arrive(share, ClientOps(ops.session, (), large), now), now)
        return ClientOps(ops.session, ops.gets, small)

    def _apply(self, decision: AdmissionDecision) -> None:
        self.waiting = self._small.waiting + self._bulk.waiting
        for ops in decision.run:
            self._large_keys.on_started(ops)
            self._submit(ops)
        for session, failure in decision.refused:
            self._refuse(session, [failure])

    def _resize_bulk(self, now: Instant) -> None:
        """Set how many bulk writes may run, depending on whether small operations are arriving."""
        most = self._bulk_running
        room = most
        if now - self._small_at < _THROTTLE_US or self._small.running:
            least = 1 if now >= self._bulk_paused_until else 0
            late = self._bulk.waited_us(now) / self._target_wait_us - 1
            room = max(least, min(most, int(late * most)))
        self._apply_bulk(self._bulk.resize(room, now, is_held_back=room < most), now)

    def _on_bulk_answered(self, count: int, now: Instant) -> None:
        self._bulk_paused_until = Instant(now + _PAUSES * (now - self._bulk_began))
        self._resize_bulk(now)
        self._apply_bulk(self._bulk.done(count, now), now)

    def _apply_bulk(self, decision: AdmissionDecision, now: Instant) -> None:
        running = self._running_bulk
        if decision.run:
            self._bulk_began = now
        for ops in decision.run:
            for put in ops.puts:
                key = ops.session, put.id
                running[key] = running.get(key, 0) + 1
        self._apply(decision)

    def _ends_bulk(self, key: tuple[SessionId, int]) -> bool:
        count = self._running_bulk.get(key, 0)
        if count > 1:
            self._running_bulk[key] = count - 1
        elif count:
            del self._running_bulk[key]
        return count > 0
