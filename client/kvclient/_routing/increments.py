"""Combines concurrent increments of a counter into as few writes as possible.

Each counter has at most one write in flight. Increments that arrive in the meantime are sent
together as the next write, so a thousand increments of one counter cost about ten writes. A
caller's increment is an operation with its own deadline, but it is never sent itself: a *carrier*
operation is sent for it.

Invariants:
- Each increment is in at most one carrier that nodes may apply.
- An increment that was sent is uncertain until its carrier is acknowledged.
- An increment that nodes may have applied stays in the writer's total, so the next acknowledged
  write makes it certain.
- A total belongs to one generation of a keyspace, and nodes refuse it in any other.
- An uncertain increment has a carrier, which `Uncertain.resolve` sends again under the same id.

kvproto.policy.counter_writers explains why no increment is counted twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from kvclient._base.clock import HybridClock
from kvclient._base.key_names import Name
from kvclient._base.ttl import ExpiresAt, Lifetime
from kvclient._routing.kinds import COUNTER_TOTAL, INCREMENT
from kvclient._routing.operation import Operation
from kvclient._routing.router import Router
from kvclient.errors import InvalidRequest, KVError, Uncertain, UnknownKeyspace
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.policy.counter_writers import CounterWriter, CounterWriters, PendingIncrement

COUNTERS_MAX = 16_384
"""The maximum number of counters for which a client remembers the running total of its own
increments. To increment any other counter, it starts a new total under a new writer id.
"""


_ID_TAKEN = (
    "the increment may have been applied, but the counter has other increments under this client's "
    "writer id, so the process was probably restored from a snapshot; read the counter to find out"
)

_Subject = TypeVar("_Subject")


class _Carried(NamedTuple):
    """The write that includes an increment, and the writer whose total that is."""

    carrier: Operation
    writer: CounterWriter[Increment]


class Increment(Operation):
    """A caller's increment. The arguments are those of `Operation`, and `by` is the amount."""

    __slots__ = ("by", "carried", "original")

    def __init__(self, keyspace: str, key: Name, by: int, *, ttl_ms: Lifetime = 0) -> None:
        super().__init__(keyspace, key, INCREMENT, ttl_ms=ttl_ms)
        self.by = by
        self.carried: _Carried | None = None
        """None until the increment is sent."""
        self.original: Increment | None = None
        """The uncertain increment that this operation completes, if any."""

    def resumed(self) -> Increment:
        """Return an operation that completes this uncertain increment, and adds nothing itself."""
        again = Increment(self.keyspace, self.key, 0)
        again.original, again.may_have_applied = self.original or self, True
        return again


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
        self._writers: CounterWriters[Increment] = CounterWriters(most=COUNTERS_MAX)
        self._finished: list[CounterWriter[Increment]] = []
        """The per-counter writers whose combined write has finished, and which may send their next
        one.
        """
        self._refused: deque[Increment] = deque()
        """Increments to send again, because their keyspace was dropped and created again."""

    def join(self, increment: Increment, now: float) -> None:
        """Queue a caller's increment. It is sent at once unless its counter has a write in
        flight.
        """
        if increment.original is not None:
            self._resend(increment, increment.original, now)
            return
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

    def set_aside(self, increment: Increment, timestamp: int) -> Operation:
        """Give an increment that is in no total a carrier and a writer of its own. Return the
        carrier, which is not sent.
        """
        writer: CounterWriter[Increment] = CounterWriter()
        writer.waiting.append((increment.by, increment))
        leaving = writer.next_write(timestamp >> LOGICAL_BITS, self._random_bytes)
        assert leaving is not None
        writer.end(may_count=True)
        carrier = _carrier_of(leaving)
        carrier.timestamp = timestamp
        if isinstance(increment.ttl_ms, ExpiresAt):
            carrier.expires_ms = requested_expiry(increment.ttl_ms.expires_ms)
        elif increment.ttl_ms:
            carrier.expires_ms = (timestamp >> LOGICAL_BITS) + increment.ttl_ms
        increment.carried = _Carried(carrier, writer)
        return carrier

    def _resend(self, again: Increment, original: Increment, now: float) -> None:
        """Send the carrier of an uncertain increment once more."""
        assert original.carried is not None
        carrier, writer = original.carried
        # If the carrier is still in flight, a refusal must no longer remove it from the total.
        carrier.may_have_applied = True
        copy = carrier.resumed()
        copy.session, copy.deadline = again.session, again.deadline
        copy.waiter = _CarrierWaiter(self._on_resent, (again, writer))
        self._engine.submit(copy, now)

    def _on_resent(
        self, subject: tuple[Increment, CounterWriter[Increment]], copy: Operation
    ) -> None:
        (again, writer), error = subject, copy.error
        if not error and copy.latest and not writer.may_have_followed(copy.write_id, copy.latest):
            error = Uncertain(_ID_TAKEN, replies=copy.replies)
        again.shown = copy.shown
        self._engine.finish(again, error)

    def _send_next(self, writer: CounterWriter[Increment], now: float) -> None:
        # Drop increments that timed out or were cancelled before being sent.
        writer.waiting = [(by, each) for by, each in writer.waiting if not each.is_done]
        if writer.in_flight is not None or not writer.waiting:
            return
        timeout_ms = 1000 * (max([each.deadline for _, each in writer.waiting]) - now)
        leaving = writer.next_write(self._clock.wall_ms(now), self._random_bytes, timeout_ms)
        if leaving is not None:
            self._submit(writer, leaving, now)

    def _submit(
        self, writer: CounterWriter[Increment], leaving: PendingIncrement[Increment], now: float
    ) -> None:
        carrier = _carrier_of(leaving)
        carrier.waiter = _CarrierWaiter(self._on_finished, writer)
        carried = _Carried(carrier, writer)
        for increment in leaving.riders:
            increment.may_have_applied, increment.carried = True, carried
            carrier.deadline = max(carrier.deadline, increment.deadline)
            if increment.ttl_ms != carrier.ttl_ms:
                lifetimes = carrier.ttl_ms, increment.ttl_ms
                carrier.ttl_ms = _longest(lifetimes, self._clock.wall_ms(now))
        self._engine.submit(carrier, now)

    def _on_finished(self, writer: CounterWriter[Increment], carrier: Operation) -> None:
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
                if not increment.is_done:
                    self._refused.append(increment)
            return
        may_count = error is None or error.outcome == "uncertain"
        for increment in writer.end(may_count=may_count):
            if increment.is_done and not may_count:
                # Its caller has got Uncertain, and may yet resolve it.
                self.set_aside(increment, carrier.timestamp)
            elif not increment.is_done:
                increment.seen, increment.shown = carrier.seen, carrier.shown
                increment.detail, increment.timestamp = carrier.detail, carrier.timestamp
                self._engine.finish(increment, error)

    def _is_for_dropped_keyspace(self, carrier: Operation) -> bool:
        """Return whether the write's keyspace has since been dropped and recreated under the same
        name.
        """
        return 0 < carrier.generation != self._router.generation_of(carrier.keyspace) > 0


def _carrier_of(leaving: PendingIncrement[Increment]) -> Operation:
    first = leaving.riders[0]
    carrier = Operation(first.keyspace, first.key, COUNTER_TOTAL, value=leaving.value)
    carrier.write_id, carrier.generation = leaving.write_id, first.generation
    carrier.session, carrier.ttl_ms = first.session, first.ttl_ms
    return carrier


def _longest(lifetimes: Iterable[Lifetime], wall_ms: int) -> Lifetime:
    """Return the TTL for increments that are sent as one write.

    The latest finite expiry wins. Without one, "never" wins over the keyspace's default.
    """

    def rank(lifetime: Lifetime) -> int:
        if isinstance(lifetime, ExpiresAt):
            return lifetime.expires_ms
        return wall_ms + lifetime if lifetime else -1

    return max(lifetimes, key=rank)


class _CarrierWaiter(Generic[_Subject]):
    """Waits for a combined increment write, and passes it to a callback after `subject`."""

    __slots__ = ("_on_finished", "_subject")

    def __init__(
        self, on_finished: Callable[[_Subject, Operation], None], subject: _Subject
    ) -> None:
        self._on_finished, self._subject = on_finished, subject

    def done(self) -> bool:
        """Return False, because the result is always needed."""
        return False

    def set_result(self, result: Any, /) -> None:
        """Report that the combined increment write has finished."""
        self._on_finished(self._subject, result)
