"""Combines concurrent increments of a counter into as few writes as possible.

Each counter has at most one write in flight. Increments that arrive in the meantime are sent
together as the next write, so a thousand increments of one counter cost about ten writes. A
caller's increment is an operation with its own deadline, but it is never sent itself: a *carrier*
operation is sent for it.

Invariants:
- Each increment is sent in at most one carrier.
- An increment that was sent is uncertain until its carrier is acknowledged.
- An increment that nodes may have applied stays in the writer's total, so the next acknowledged
  write makes it certain.
- A total belongs to one generation of a keyspace, and nodes refuse it in any other.

kvproto.policy.counter_writers explains why no increment is counted twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from kvclient._base.clock import HybridClock
from kvclient._base.ttl import ExpiresAt, Lifetime
from kvclient._routing.kinds import COUNTER_TOTAL
from kvclient._routing.operation import Operation
from kvclient._routing.router import Router
from kvclient.errors import InvalidRequest, KVError, UnknownKeyspace
from kvproto.policy.counter_writers import CounterWriter, CounterWriters, PendingIncrement

COUNTERS_MAX = 16_384
"""The maximum number of counters for which a client remembers the running total of its own
increments. To increment any other counter, it starts a new total under a new writer id.
"""


class Engine(Protocol):
    """The part of the engine that the increment queue uses."""

    def submit(self, operation: Operation, now: float) -> None:
        """Start an operation."""

    def finish(self, operation: Operation, error: KVError | None = None) -> None:
        """Finish an operation."""


class IncrementQueue:
    """Queues and combines the increments of one client."""

    def __init__(
        self,
        engine: Engine,
        router: Router,
        clock: HybridClock,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._engine = engine
        self._router = router
        self._clock = clock
        self._random_bytes = random_bytes
        self._writers: CounterWriters[Operation] = CounterWriters(most=COUNTERS_MAX)
        self._finished: list[CounterWriter[Operation]] = []
        """The per-counter writers whose combined write has finished, and which may send their next
        one.
        """
        self._refused: deque[Operation] = deque()
        """Increments to send again, because their keyspace was dropped and created again."""

    def join(self, increment: Operation, now: float) -> None:
        """Queue a caller's increment. It is sent at once unless its counter has a write in
        flight.
        """
        increment.generation = self._router.generation_of(increment.keyspace)
        # If the client does not know the keyspace yet, its generation is unknown too, so key the
        # running total by the topology epoch instead. That total is used only until the next
        # topology arrives with the first response.
        scope = increment.generation or -self._router.epoch
        # A total from before a rollback would add the increments that the rollback has undone.
        writer = self._writers.of(
            (increment.keyspace, scope, self._router.rollbacks, increment.key)
        )
        writer.waiting.append((increment.by, increment))
        self._send_next(writer, now)

    def send_waiting(self, now: float) -> None:
        """Send the increments that were queued behind a write of the same counter that has now
        finished.
        """
        while self._refused:
            self.join(self._refused.popleft(), now)
        while self._finished:
            writer = self._finished.pop()
            if writer.in_flight is not None:
                # The writer id has ended, or the nodes have a later write under it that this client
                # never made. Send the increments again under a new writer id.
                wall_ms = self._clock.wall_ms(now)
                self._submit(writer, writer.reissue(wall_ms, self._random_bytes), now)
            elif writer.waiting:
                self._send_next(writer, now)

    def _send_next(self, writer: CounterWriter[Operation], now: float) -> None:
        # Drop increments that timed out or were cancelled before being sent.
        writer.waiting = [(by, each) for by, each in writer.waiting if not each.is_done]
        if writer.in_flight is not None or not writer.waiting:
            return
        timeout_ms = 1000 * (max([each.deadline for _, each in writer.waiting]) - now)
        leaving = writer.next_write(self._clock.wall_ms(now), self._random_bytes, timeout_ms)
        if leaving is not None:
            self._submit(writer, leaving, now)

    def _submit(
        self, writer: CounterWriter[Operation], leaving: PendingIncrement[Operation], now: float
    ) -> None:
        first = leaving.riders[0]
        carrier = Operation(first.keyspace, first.key, COUNTER_TOTAL, value=leaving.value)
        carrier.write_id, carrier.generation = leaving.write_id, first.generation
        carrier.session, carrier.ttl_ms = first.session, first.ttl_ms
        carrier.waiter = _CarrierWaiter(self._on_finished, writer)
        for increment in leaving.riders:
            increment.may_have_applied = True
            carrier.deadline = max(carrier.deadline, increment.deadline)
            if increment.ttl_ms != carrier.ttl_ms:
                lifetimes = carrier.ttl_ms, increment.ttl_ms
                carrier.ttl_ms = _longest(lifetimes, self._clock.wall_ms(now))
        self._engine.submit(carrier, now)

    def _on_finished(self, writer: CounterWriter[Operation], carrier: Operation) -> None:
        error = carrier.error
        self._finished.append(writer)
        if error is None and carrier.latest:
            return
        if isinstance(error, InvalidRequest) and error.outcome != "uncertain":
            if writer.has_ended_early(error.reason):
                return
        elif isinstance(error, UnknownKeyspace) and self._is_for_dropped_keyspace(carrier):
            for increment in writer.end(may_count=False):
                increment.may_have_applied = False
                self._refused.append(increment)
            return
        for increment in writer.end(may_count=error is None or error.outcome == "uncertain"):
            if not increment.is_done:
                increment.seen, increment.shown = carrier.seen, carrier.shown
                increment.detail, increment.timestamp = carrier.detail, carrier.timestamp
                self._engine.finish(increment, error)

    def _is_for_dropped_keyspace(self, carrier: Operation) -> bool:
        """Return whether the write's keyspace has since been dropped and recreated under the same
        name.
        """
        return 0 < carrier.generation != self._router.generation_of(carrier.keyspace) > 0


def _longest(lifetimes: Iterable[Lifetime], wall_ms: int) -> Lifetime:
    """Return the TTL for increments that are sent as one write.

    The latest finite expiry wins. Without one, "never" wins over the keyspace's default.
    """

    def rank(lifetime: Lifetime) -> int:
        if isinstance(lifetime, ExpiresAt):
            return lifetime.expires_ms
        return wall_ms + lifetime if lifetime else -1

    return max(lifetimes, key=rank)


class _CarrierWaiter:
    """Waits for a combined increment write, and passes it to a callback with its writer."""

    __slots__ = ("_on_finished", "_writer")

    def __init__(
        self,
        on_finished: Callable[[CounterWriter[Operation], Operation], None],
        writer: CounterWriter[Operation],
    ) -> None:
        self._on_finished, self._writer = on_finished, writer

    def done(self) -> bool:
        """Return False, because the result is always needed."""
        return False

    def set_result(self, result: Any, /) -> None:
        """Report that the combined increment write has finished."""
        self._on_finished(self._writer, result)
