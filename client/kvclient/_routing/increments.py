"""Combines concurrent increments of a counter or a hash's field into as few writes as possible.

Each counter has at most one write in flight. Increments that arrive in the meantime are sent
together as the next write, so a thousand increments of one counter cost about ten writes. A
caller's increment is an operation with its own deadline, but it is never sent itself: a *carrier*
operation is sent for it.

Invariants:
- Each increment is in at most one carrier that nodes may apply.
- Combined increments get the numbers that they would have got one after the other.
- An increment that was sent is uncertain until its carrier is acknowledged.
- An increment that nodes may have applied stays in the writer's total, so the next acknowledged
  write makes it certain.
- A total belongs to one generation of a keyspace, and nodes refuse it in any other.
- An uncertain increment has a carrier, which `Uncertain.resolve` sends again under the same id.

kvproto.policy.counter_writers explains why no increment is counted twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable
from fractions import Fraction
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from kvclient._base.clock import HybridClock
from kvclient._base.key_names import Name
from kvclient._base.ttl import ExpiresAt, Lifetime
from kvclient._routing.kinds import COUNTER_TOTAL, INCREMENT
from kvclient._routing.operation import Operation
from kvclient._routing.router import Router
from kvclient._routing.shared_writers import SharedWriters, writers_of
from kvclient.errors import InvalidRequest, KVError, Uncertain, UnknownKeyspace
from kvproto.formats.amounts import amount_text
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.policy.counter_writers import CounterWriter, CounterWriters, PendingIncrement

COUNTERS_MAX = 16_384
"""The maximum number of counters for which a process remembers the running total of its own
increments. To increment any other counter, it starts a new total under a new writer id.
"""


_ID_TAKEN = (
    "the increment may have been applied, but the counter has other increments under this client's "
    "writer id, so the process was probably restored from a snapshot; read the counter to find out"
)

_Subject = TypeVar("_Subject")


class Carrier(Operation):
    """The write that stores a writer's new total."""

    __slots__ = ("added", "ends_total", "original", "request")

    added: int
    """The sum of the increments that it adds to the total."""
    ends_total: bool
    """Set by its sender if the next write must begin a new total."""
    original: Carrier | None
    """The carrier that this one sends again."""
    request: Any
    """For a field, the request that makes its attempts."""

    def resumed(self) -> Self:
        """Return an operation that sends this write again, exactly as before."""
        again = super().resumed()
        again.added, again.original = self.added, self
        return again


class _Carried(NamedTuple):
    """The write that includes an increment, and the writer whose total that is."""

    carrier: Carrier
    writer: CounterWriter[Increment]
    later: int = 0
    """The sum of the increments that follow this one in the write."""


class Increment(Operation):
    """A caller's increment. The arguments are those of `Operation`, and `by` is the amount."""

    __slots__ = ("by", "carried", "counter", "group", "is_alone", "original", "sender")

    def __init__(self, keyspace: str, key: Name, by: int, *, ttl_ms: Lifetime = 0) -> None:
        super().__init__(keyspace, key, INCREMENT, ttl_ms=ttl_ms)
        self.by = by
        self.counter: Hashable = None
        """Identifies the writers that can send it."""
        self.sender: Sender | None = None
        """Set if `key` names the field of a hash. The engine sends the writes of a counter."""
        self.group: Hashable = None
        """Increments of different groups have different writers, and so never share a write."""
        self.is_alone = False
        """Whether it must not share a write."""
        self.carried: _Carried | None = None
        """None until the increment is sent."""
        self.original: Increment | None = None
        """The uncertain increment that this operation completes, if any."""

    def resumed(self) -> Increment:
        """Return an operation that completes this uncertain increment, and adds nothing itself."""
        again = Increment(self.keyspace, self.key, 0)
        again.original, again.may_have_applied = self.original or self, True
        return again


class Sender(Protocol):
    """Sends carriers, and returns the results of their increments."""

    def submit(self, carrier: Carrier, now: float, /) -> None:
        """Start a carrier, and notify its waiter at the end."""

    def finish(self, increment: Increment, error: KVError | None = None, /) -> None:
        """Finish an increment."""


class IncrementQueue:
    """Queues and combines the increments of one client."""

    def __init__(
        self,
        engine: Sender,
        router: Router,
        clock: HybridClock,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._engine = engine
        self._router = router
        self._clock = clock
        self._random_bytes = random_bytes
        self._writers: CounterWriters[Increment] = CounterWriters(most=COUNTERS_MAX)
        """The writers that are busy, or whose last write has failed."""
        self._shared = SharedWriters(COUNTERS_MAX)
        self._outdated: list[CounterWriter[Increment]] = []
        """The writers that must send their write again under a new writer id. The old one has
        ended, or the nodes have a later write under it that this process never made.
        """
        self._finished: dict[CounterWriter[Increment], None] = {}
        """The writers whose write has finished, and which have increments waiting."""
        self._refused: deque[Increment] = deque()
        """Increments to queue again, because a refusal of their write may not concern them."""

    def share_writers(self, scope: Hashable) -> None:
        """Take turns with the writers of all queues that have the same scope."""
        self._shared = writers_of(scope, COUNTERS_MAX)

    def forget_totals(self) -> None:
        """Give up the idle writers, because a node has gone and the cluster may be restarting.

        Nodes in memory lose their counters, to which an old total would add its increments again.
        """
        self._shared.clear()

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
        name = increment.keyspace, increment.key, increment.group
        increment.counter = name, scope, self._router.rollbacks
        writer = self._writers.of(increment.counter, self._shared.take)
        writer.waiting.append((increment.by, increment))
        self._send_next(writer, now)

    def send_waiting(self, now: float) -> None:
        """Send the increments that were queued behind a write of the same counter that has now
        finished.
        """
        while self._outdated or self._finished or self._refused:
            if self._outdated:
                writer = self._outdated.pop()
                leaving = writer.reissue(self._clock.wall_ms(now), self._random_bytes)
                self._submit(writer, leaving, now)
            elif self._finished:
                self._send_next(self._finished.popitem()[0], now)
            else:
                self.join(self._refused.popleft(), now)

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
        carrier = original.carried.carrier
        # If the carrier is still in flight, a refusal must no longer remove it from the total.
        carrier.may_have_applied = True
        copy = carrier.resumed()
        copy.session, copy.deadline = again.session, again.deadline
        copy.waiter = _CarrierWaiter(self._on_resent, (again, original.carried))
        (again.sender or self._engine).submit(copy, now)

    def _on_resent(self, subject: tuple[Increment, _Carried], copy: Carrier) -> None:
        (again, (_, writer, later)), error = subject, copy.error
        if not error and copy.latest and not writer.may_have_followed(copy.write_id, copy.latest):
            error = Uncertain(_ID_TAKEN, replies=copy.replies)
        again.shown = _own_number(copy, later)
        (again.sender or self._engine).finish(again, error)

    def _send_next(self, writer: CounterWriter[Increment], now: float) -> None:
        if writer.in_flight is not None:
            return
        # Drop increments that timed out or were cancelled before being sent.
        writer.waiting = waiting = [(by, each) for by, each in writer.waiting if not each.is_done]
        if not waiting:
            return
        timeout_ms = 1000 * (max([each.deadline for _, each in waiting]) - now)
        most = next((at or 1 for at, (_, each) in enumerate(waiting) if each.is_alone), None)
        leaving = writer.next_write(self._clock.wall_ms(now), self._random_bytes, timeout_ms, most)
        assert leaving is not None
        self._submit(writer, leaving, now)

    def _submit(
        self, writer: CounterWriter[Increment], leaving: PendingIncrement[Increment], now: float
    ) -> None:
        carrier = _carrier_of(leaving)
        later = carrier.added
        carrier.waiter = _CarrierWaiter(self._on_finished, writer)
        for increment in leaving.riders:
            later -= increment.by
            increment.may_have_applied, increment.carried = True, _Carried(carrier, writer, later)
            carrier.deadline = max(carrier.deadline, increment.deadline)
            if increment.ttl_ms != carrier.ttl_ms:
                lifetimes = carrier.ttl_ms, increment.ttl_ms
                carrier.ttl_ms = _longest(lifetimes, self._clock.wall_ms(now))
        (leaving.riders[0].sender or self._engine).submit(carrier, now)

    def _on_finished(self, writer: CounterWriter[Increment], carrier: Carrier) -> None:
        error = carrier.error
        may_count = error is None or error.outcome == "uncertain"
        is_invalid = isinstance(error, InvalidRequest) and not may_count
        if carrier.latest if error is None else is_invalid and writer.has_ended_early(error.reason):
            self._outdated.append(writer)
            return
        riders = writer.end(may_count=may_count)
        if carrier.ends_total:
            writer.retire()
        if writer.waiting:
            self._finished[writer] = None
        elif error is None:
            self._finished.pop(writer, None)
            self._writers.forget(riders[0].counter)
            self._shared.give_back(riders[0].counter, writer)
        may_overflow = is_invalid and riders[0].sender is not None and len(riders) > 1
        is_dropped = isinstance(error, UnknownKeyspace) and self._is_for_dropped_keyspace(carrier)
        for increment in riders:
            assert increment.carried is not None
            if increment.is_done:
                if not (may_count or is_dropped):  # Its caller may yet resolve its Uncertain.
                    self.set_aside(increment, carrier.timestamp)
            elif may_overflow or is_dropped:
                increment.may_have_applied, increment.carried = False, None
                increment.is_alone |= may_overflow
                self._refused.append(increment)
            else:
                increment.seen = carrier.seen
                increment.shown = _own_number(carrier, increment.carried.later)
                increment.detail, increment.timestamp = carrier.detail, carrier.timestamp
                (increment.sender or self._engine).finish(increment, error)

    def _is_for_dropped_keyspace(self, carrier: Operation) -> bool:
        """Return whether the write's keyspace has since been dropped and recreated under the same
        name.
        """
        return 0 < carrier.generation != self._router.generation_of(carrier.keyspace) > 0


def _carrier_of(leaving: PendingIncrement[Increment]) -> Carrier:
    first = leaving.riders[0]
    carrier = Carrier(first.keyspace, first.key, COUNTER_TOTAL, value=leaving.value)
    carrier.write_id, carrier.generation = leaving.write_id, first.generation
    carrier.session, carrier.ttl_ms, carrier.added = first.session, first.ttl_ms, int(leaving.added)
    carrier.ends_total, carrier.original, carrier.request = False, None, None
    return carrier


def _own_number(carrier: Carrier, later: int) -> bytes:
    """Return the number that an increment would have got if those in its write had taken turns."""
    if not (later and carrier.shown):
        return carrier.shown
    parse = Fraction if b"." in carrier.shown else int  # Only a field can have a fraction.
    return amount_text(parse(carrier.shown.decode()) - later)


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

    def __init__(self, on_finished: Callable[[_Subject, Carrier], None], subject: _Subject) -> None:
        self._on_finished, self._subject = on_finished, subject

    def done(self) -> bool:
        """Return False, because the result is always needed."""
        return False

    def set_result(self, result: Any, /) -> None:
        """Report that the combined increment write has finished."""
        self._on_finished(self._subject, result)
