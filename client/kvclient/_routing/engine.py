"""Tracks each operation from submission to completion: responses, errors and deadlines.

The engine performs no I/O. It receives the time and its randomness as arguments, fills the outboxes
of the node connections, and finishes operations.

    submit --choose--> queued for a node --frame--> unanswered --response--> finished
              ^              |                        |  |
              |              | stream broken or node  |  '--refused--> finished, or back to
              |              | suspected              |                `choose` after a backoff
              '--------------'------------------------'

Invariants:
- Each operation is finished exactly once, at the latest at its deadline.
- All attempts of a put share one write id and one timestamp, unless the put is redone with a
  timestamp above that of a newer version, or above the horizon of a conditional write's key.
- `pending` holds exactly the unfinished operations.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from random import Random
from typing import cast

from kvclient._base.clock import HybridClock
from kvclient._base.ttl import ExpiresAt
from kvclient._base.waiters import BatchWaiter
from kvclient._routing.attempts import SHED_GAP_S, Attempts
from kvclient._routing.conditional import FORGOTTEN, ConditionalOperation, NextStep
from kvclient._routing.failure_detector import FailureDetector
from kvclient._routing.increments import Increment, IncrementQueue
from kvclient._routing.kinds import FILL, INCREMENT, TOUCH
from kvclient._routing.lost_writes import LostWrites
from kvclient._routing.operation import PUT_EXPLICIT, ConnectionState, NodeConnection, Operation
from kvclient._routing.prepare import OperationPreparer
from kvclient._routing.retry import (
    WAS_CLOSED,
    Code,
    Refusal,
    error_at_deadline,
    error_unsent,
    is_in_doubt,
    limit_resumed,
)
from kvclient._routing.router import Router
from kvclient._sessions.session import Session
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import KVError, Overloaded, Unavailable, Uncertain, with_reason
from kvclient.results import Metrics
from kvproto.formats.conditional import MalformedConditional, decode_result
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import should_restamp

_SWEEP_GAP_S = 0.005
_SUSPECTED = ConnectionState.SUSPECTED  # cached, because looking up an enum member is slow
_session_of, _waiter_of = attrgetter("session"), attrgetter("waiter")
_size_of, _flags_of = attrgetter("size"), attrgetter("flags")

_TOUCH_ATTEMPTS = 12
"""How often a touch is sent while later writes of its key keep overtaking it."""


class Engine:
    """Manages the unfinished operations of one client.

    Args:
        session: The default session, for operations without one of their own; None for no session.
        random_bytes: The source of write ids.
        alarm: Called with the time by which `on_alarm` must next be called.
        suspect: Called with the connection to a node that has stopped responding.
        poll_hints: Called to find out whether any member holds hints; see `on_hints`.
        on_loss: Called with a read whose session has seen writes that the cluster has lost.
        slept_s: Returns the total time for which the clock behind `now` has been suspended.
    """

    def __init__(
        self,
        *,
        session: Session | None,
        rng: Random,
        random_bytes: Callable[[int], bytes],
        alarm: Callable[[float], None],
        suspect: Callable[[NodeConnection], None],
        poll_hints: Callable[[], None] = lambda: None,
        on_loss: Callable[[Operation], None] = lambda _: None,
        slept_s: Callable[[], float] = lambda: 0.0,
        bounds: Bounds = BOUNDS,
    ) -> None:
        self.session = session
        self.clock = HybridClock(bounds, slept_s=slept_s)
        self.router = Router(bounds)
        self.metrics = Metrics()
        self.pending: dict[int, Operation] = {}
        self.bytes_in_flight = 0
        self.connections: list[NodeConnection] = []
        self.preparer = OperationPreparer(
            self.router, self.clock, session=session, random_bytes=random_bytes
        )
        self._alarm = alarm
        self._suspect = suspect
        self._bounds = bounds
        self.detector = FailureDetector(bounds)
        self._attempts = Attempts(
            self.router, self.metrics, rng=rng, bounds=bounds, wake_at=lambda _: self._set_alarm()
        )
        self._losses = LostWrites(self.router, bounds, poll_hints=poll_hints, on_loss=on_loss)
        self.increments = IncrementQueue(self, self.router, self.clock, random_bytes)
        self._next_id = 1
        self._alarm_at = math.inf
        self._sweep_at = math.inf
        self._poll_at = math.inf
        self._tick_s = bounds.tick_ms / 1000
        self._shed_at = 0.0
        self._is_stuck = False
        """Whether, at the last poll, any node's send queue had been waiting for too long."""
        self._is_closed = False

    # ---- calls from the application ----

    def submit(self, operation: Operation, now: float, *, is_of_many: bool = False) -> None:
        """Start an operation. Its waiter is notified when it finishes, which may be at once.

        `is_of_many` marks an operation of a batch. A batch limits its own concurrency, so its
        operations are not rejected when a node's send queue is backed up.
        """
        if self._is_closed:
            self._refuse(operation, Unavailable(WAS_CLOSED))
            return
        if operation.kind.is_resumed and (
            late := limit_resumed(operation, self.clock.wall_ms(now), self.clock.max_skew_ms, now)
        ):
            self._end(operation, late)
            return
        if operation.deadline <= now:
            self._refuse(operation, error_unsent(operation))
            return
        bounds, count = self._bounds, len(self.pending)
        if (
            count >= bounds.operations_in_flight
            or self.bytes_in_flight + operation.size > bounds.bytes_in_flight
            or (self._is_stuck and count > bounds.frame_operations and not is_of_many)
        ):
            self.metrics.overloaded += 1
            message = (
                f"client overloaded: {count:,} operations are in flight; reduce "
                "concurrency or retry later"
            )
            self._refuse(operation, Overloaded(message, retry_after=0.01))
            return
        self.metrics.operations += 1
        self._attempts.uncredited += 1
        operation.began = now
        operation.id = self._next_id
        self._next_id += 1
        self.pending[operation.id] = operation
        self.bytes_in_flight += operation.size
        if type(operation) is Increment:
            self.increments.join(operation, now)
        else:
            self.preparer.prepare(operation, self.session, now)
            self._attempts.begin(operation, now)
        if operation.deadline < self._sweep_at or self._poll_at == math.inf:
            self._watch(operation.deadline, now)

    def submit_all(self, operations: Sequence[Operation], now: float) -> None:
        """Start the operations of a batch, which differ only in key and value.

        This is equivalent to calling `submit` for each, but cheaper.
        """
        size, deadline = sum(map(_size_of, operations)), operations[0].deadline
        may_begin = deadline > now and self.has_room(len(operations), size)
        if self._is_closed or not may_begin or any(map(_flags_of, operations)):
            for operation in operations:
                self.submit(operation, now, is_of_many=True)
            return
        self.metrics.operations += len(operations)
        self._attempts.uncredited += len(operations)
        for number, operation in enumerate(operations, self._next_id):
            operation.began, operation.id = now, number
            self.pending[number] = operation
        self._next_id += len(operations)
        self.bytes_in_flight += size
        self.preparer.prepare_all(operations, self.session, now)
        self._attempts.begin_all(operations, now)
        self._watch(deadline, now)

    def has_room(self, count: int, size: int) -> bool:
        """Return whether `count` operations of `size` bytes in total fit within the in-flight
        limits.
        """
        if count == 1 and not self.pending:
            # Always admit one operation, or one above the byte limit would wait forever.
            return True
        bounds = self._bounds
        has_capacity = len(self.pending) + count <= bounds.operations_in_flight
        return has_capacity and self.bytes_in_flight + size <= bounds.bytes_in_flight

    def backoff_s(self, attempts: int) -> float:
        """Return the seconds until the next attempt of a call for which no node was usable."""
        return self._attempts.delay_s(attempts, self._bounds.nobody_ms / 1000)

    def abandon(self, operation: Operation) -> None:
        """Drop an operation that its caller no longer waits for. A request already sent may still
        apply.
        """
        if not operation.is_done and operation.id in self.pending:
            self._release((operation,))

    def close(self) -> None:
        """Fail all pending operations with the outcome known so far, and reject all later ones."""
        # Set the flag first: when its operations fail, a batch immediately submits its next ones.
        self._is_closed = True
        for operation in reversed(list(self.pending.values())):
            operation.failure = Refusal(Code.UNAVAILABLE, WAS_CLOSED)
            self.finish(operation, error_at_deadline(operation))
        self._attempts.clear()

    # ---- events from the nodes ----

    def on_frame(
        self, connection: NodeConnection, now: float, *, hlc: int = 0, wall_ms: int = 0
    ) -> None:
        """Record that a node sent a message, and update the client's clock from the node's times,
        if the message has them.
        """
        connection.main_stream_at = now
        self.detector.on_activity(connection, now)
        if connection.state is _SUSPECTED:
            connection.state = ConnectionState.READY
        self.on_time(connection, now, hlc, wall_ms)

    def on_time(self, connection: NodeConnection, now: float, hlc: int, wall_ms: int) -> None:
        """Update the client's clock from the times in a node's message, which may be 0."""
        if hlc and wall_ms:
            self.clock.observe(hlc, wall_ms, now, connection.number)
        elif wall_ms:  # The node has found that its clock is wrong.
            self.clock.forget(connection.number, now)

    def on_gets(self, answered: Sequence[Operation], now: float) -> None:
        """Handle a node's responses to gets."""
        self._attempts.note_time(answered, now)
        if complete := self._attempts.direct.on_values(answered, now):
            self._end_all(complete)
        if self._losses.found:
            for operation in self._losses.take_found():
                self._restart_read(operation, now)

    def on_digests(
        self, connection: NodeConnection, pairs: Iterable[tuple[int, int]], now: float
    ) -> None:
        """Handle a replica's digests, given as (operation id, digest) pairs."""
        if complete := self._attempts.direct.on_digests(connection, pairs, now):
            self._end_all(complete)

    def on_puts(self, answered: Sequence[Operation], now: float) -> None:
        """Handle a node's acknowledgements of puts."""
        self._attempts.note_time(answered, now)
        done: list[Operation] = []
        for operation in answered:
            is_unusual = operation.newer or operation.latest or operation.expires_ms
            if type(operation) is ConditionalOperation:
                if self._on_verdict(operation, now):
                    done.append(operation)
            elif is_unusual and operation.kind.may_restamp and self._must_restamp(operation):
                self._restamp(operation, now)
            else:
                done.append(operation)
        self._end_all(done)
        self.increments.send_waiting(now)

    def _on_verdict(self, operation: ConditionalOperation, now: float) -> bool:
        """Handle the response to a conditional operation. Return whether it is the result."""
        try:
            result = decode_result(operation.shown)
        except MalformedConditional as error:
            operation.may_have_applied = operation.kind.is_write
            operation.failure = Refusal(Code.INTERNAL, f"a node sent a {error}")
            self.finish(operation, error_at_deadline(operation))
            return False
        step = operation.next_step(result.verdict)
        if step is NextStep.GIVE_UP:
            forgotten = Uncertain(FORGOTTEN, replies=operation.replies)
            self.finish(operation, with_reason(forgotten, Reason.RECEIPT_LOST))
            return False
        # Every later write of this client, plain or not, gets a timestamp above the version.
        stamp = self.clock.tick(now, above=result.version)
        if step is NextStep.FINISH:
            operation.result = result
            return True
        self._assign_new_id(operation)
        operation.connection = None
        if step is NextStep.START_OVER:
            self.metrics.restamps += 1
            operation.start_over(self.preparer.ids_of(operation.session).draw(stamp), stamp)
        else:
            self.metrics.retries += 1
            operation.may_have_applied = True
        self._attempts.begin(operation, now)
        return False

    def _must_restamp(self, operation: Operation) -> bool:
        """Return whether an acknowledged put has to be redone with a new timestamp."""
        is_first = operation.tries == 1 and not operation.may_have_applied
        is_explicit = operation.flags & PUT_EXPLICIT != 0
        if should_restamp(operation.newer, is_explicit=is_explicit, is_first_attempt=is_first):
            return True
        if operation.kind is TOUCH and operation.newer and operation.tries == 1:
            # The newer write may have kept the old expiry, so it does not stand in for the touch.
            return operation.attempts < _TOUCH_ATTEMPTS
        if operation.latest and not is_explicit and self._is_disowned(operation):
            operation.newer = operation.latest
            return True
        if isinstance(operation.ttl_ms, ExpiresAt):
            # the caller chose the expiry time, and another attempt would not change it
            return False
        # Repeat the put if its value had already expired when the put began. That means that this
        # machine was paused and the client's clock fell behind.
        return is_first and 0 < operation.expires_ms <= self.clock.wall_ms(operation.began)

    def _is_disowned(self, operation: Operation) -> bool:
        """Return whether the nodes mistook a new put for a late retry and discarded it.

        This happens if the client's state was rolled back, for example to a snapshot, so that it
        gave the put an outdated write id.
        """
        ids = self.preparer.ids_of(operation.session)
        return ids.disown(operation.write_id, operation.latest)

    def on_refusal(
        self, connection: NodeConnection, operation: Operation, refusal: Refusal, now: float
    ) -> None:
        """Handle a refused attempt. The caller has already removed it from
        `connection.unanswered`.
        """
        error = self._attempts.on_refusal(connection, operation, refusal, now)
        if error is not None and self._losses.drop_undone_context(operation, refusal):
            self._assign_new_id(operation)
            operation.refused = operation.same_side = ()
            self._attempts.begin(operation, now)
        elif error is not None:
            self.finish(operation, error)
        elif not operation.is_put and (operation.context or operation.watermark):
            owners = [owner.node for owner in self.router.owners(operation)]
            self._losses.on_refusal(operation, refusal, owners)
        elif self._has_wrong_time(operation, now):
            self.preparer.renew_times(operation, now)
        self.increments.send_waiting(now)

    def _has_wrong_time(self, operation: Operation, now: float) -> bool:
        """Return whether a refused write needs a new timestamp, and can safely get one.

        All nodes refuse a timestamp that came from a fast clock. It can be replaced only if no node
        may have applied the write. The put of `get_or_set` keeps its timestamp, because it must
        lose to every write that was made while its value was computed.
        """
        is_replaceable = operation.is_put and operation.kind is not FILL
        is_waiting = operation.connection is None and not is_in_doubt(operation)
        return is_replaceable and is_waiting and self.clock.is_too_far(operation.timestamp, now)

    def on_hints(self, now: float, *, has_hints: bool) -> None:
        """Handle the result of asking all nodes whether they hold hints (`poll_hints`). A node
        that did not respond counts as holding hints.
        """
        for read in self._losses.on_hints(has_hints=has_hints):
            self.submit(read, now)

    def on_broken(
        self, connection: NodeConnection, reason: str, now: float, *, is_unread: bool = False
    ) -> None:
        """Handle a broken stream to a node: send its unanswered operations to other nodes at once.

        `is_unread` means that the node read nothing from the stream, so no write can have been
        applied.
        """
        self._attempts.on_broken(connection, reason, now, is_unread=is_unread)

    def on_connected(self, connection: NodeConnection, now: float) -> None:
        """Mark a node as ready, because its stream has opened."""
        connection.state = ConnectionState.READY
        connection.last_activity_at = now

    # ---- timers ----

    def on_alarm(self, now: float) -> None:
        """Run the work that is due: retries, deadline checks and the poll for slow nodes."""
        late_s = now - self._alarm_at
        self._alarm_at = math.inf
        self._attempts.begin_due(now)
        if now >= self._sweep_at:
            self._sweep(now)
        if now >= self._poll_at:
            self._poll(now, late_s)
        self.increments.send_waiting(now)
        self._set_alarm()

    def _watch(self, deadline: float, now: float) -> None:
        """Schedule the alarm for a deadline and for the next poll for slow nodes."""
        if deadline < self._sweep_at:
            self._sweep_at = deadline
        if self._poll_at == math.inf:
            self._poll_at = now + self._tick_s
        if self._sweep_at < self._alarm_at or self._poll_at < self._alarm_at:
            self._set_alarm()

    def _set_alarm(self) -> None:
        when = min(self._sweep_at, self._poll_at, self._attempts.next_due())
        if when < self._alarm_at:
            self._alarm_at = when
            self._alarm(when)

    def _sweep(self, now: float) -> None:
        """Fail all operations whose deadline has passed. Runs at the earliest known deadline."""
        late = [operation for operation in self.pending.values() if operation.deadline <= now]
        # Go newest first, so that a combined counter write fails before the increments that it
        # carries, and passes its more specific error on to them.
        for operation in reversed(late):
            self.finish(operation, error_at_deadline(operation))
        earliest = min((o.deadline for o in self.pending.values()), default=math.inf)
        self._sweep_at = max(earliest, now + _SWEEP_GAP_S)

    def _poll(self, now: float, late_s: float) -> None:
        """Check for slow and unresponsive nodes."""
        oldest = next(iter(self.pending.values()), None)
        self._tick_s = self.detector.poll_interval_s(
            self.connections, now - oldest.began if oldest else 0.0
        )
        self._poll_at = now + self._tick_s if self.pending else math.inf
        for connection in self.detector.timed_out(self.connections, now, late_s):
            self._suspect(connection)
            self._attempts.on_silent(connection, now)
        # Computed here and not in `submit`, where it took a seventh of the CPU time with a thousand
        # operations in flight.
        self._is_stuck = False
        for connection in self.connections if self.pending else ():
            if connection.outbox and connection.is_stuck(now):
                self._is_stuck = True
        if now >= self._shed_at:
            self._shed(now)
        self._attempts.direct.poll(now)
        if late_s < self._bounds.tick_ms / 1000:  # Otherwise responses may be waiting unread.
            self._attempts.find_straggler(self.connections, now)
        # If nothing is pending, pass an infinite time so that the records of all sent messages are
        # discarded.
        self._attempts.hedge(self.connections, now if self.pending else math.inf)

    def _shed(self, now: float) -> None:
        """Fail the operations that have been held back for too long."""
        self._shed_at = now + SHED_GAP_S
        for connection in [each for each in self.connections if each.outbox]:
            if connection.is_limited and connection.state is ConnectionState.READY:
                connection.outbox[:] = [each for each in connection.outbox if not each.is_done]
                for operation, error in self._attempts.shed(connection, now):
                    self.metrics.overloaded += 1
                    self.finish(operation, error)
            connection.wake()  # Operations that ended without a response have made room.

    # ---- starting operations ----

    def resend_pending(self, now: float) -> None:
        """Send the pending operations again, because requests now name another region.

        Responses to their earlier attempts come from the wrong quorum, and are ignored. A write
        keeps its write id. The quorum of a conditional operation does not depend on the region.
        """
        for operation in list(self.pending.values()):
            if operation.kind is INCREMENT or operation.kind.is_conditional:
                continue
            for connection in filter(None, (operation.connection, *operation.others)):
                if operation.id in connection.unanswered:
                    operation.may_have_applied |= operation.kind.is_write
                else:
                    operation.tries -= 1
            self._assign_new_id(operation)
            operation.connection = None
            operation.refused = operation.same_side = ()
            self._attempts.begin(operation, now)

    def _restart_read(self, operation: Operation, now: float) -> None:
        """Restart a read, requiring the versions that its session has seen as of now."""
        self._assign_new_id(operation)
        self.preparer.prepare(operation, self.session, now)
        operation.refused = operation.same_side = ()
        self._attempts.begin(operation, now)

    def _assign_new_id(self, operation: Operation) -> None:
        """Give an operation a new id, so that responses to its earlier attempts are ignored."""
        for connection in filter(None, (operation.connection, *operation.others)):
            connection.unqueue(
                operation
            )  # otherwise the queued attempt would be sent under the new id
        self._withdraw(operation)
        del self.pending[operation.id]
        operation.id = self._next_id
        self._next_id += 1
        self.pending[operation.id] = operation

    def _restamp(self, operation: Operation, now: float) -> None:
        """Redo a put with a timestamp above a replica's newest version, so that it cannot lose to
        an earlier write.
        """
        self.metrics.restamps += 1
        self._assign_new_id(operation)
        stamp = self.clock.tick(now, above=operation.newer)
        operation.restart_write(self.preparer.ids_of(operation.session).draw(stamp), stamp)
        self.preparer.set_expiry(operation, now)
        self._attempts.begin(operation, now)

    # ---- finishing operations ----

    def finish(self, operation: Operation, error: KVError | None = None) -> None:
        """Finish an operation unless it is already done. The increment queue calls this for each
        increment when their combined write completes.
        """
        if not operation.is_done:
            self._release((operation,))
            self._end(operation, error)

    def _end_all(self, answered: Sequence[Operation]) -> None:
        """Finish successful operations: update their sessions and notify their waiters."""
        for session, group in groupby(answered, _session_of):
            if session is not None:
                session.remember_all(
                    [
                        (
                            (o.keyspace, o.key),
                            o.partition,
                            o.seen,
                            o.context,
                            b"" if o.is_put else o.watermark,
                        )
                        for o in group
                    ]
                )
        self._release(answered)
        for waiter, group in groupby(answered, _waiter_of):
            ended = [*group]
            if len(ended) > 1:
                cast("BatchWaiter", waiter).set_results(ended)
            elif not waiter.done():
                waiter.set_result(ended[0])

    def _release(self, operations: Iterable[Operation]) -> None:
        """Mark operations as done, and remove every reference that the engine has to them."""
        pending = self.pending
        for operation in operations:
            operation.is_done = True
            del pending[operation.id]
            self.bytes_in_flight -= operation.size
            if operation.others or operation.direct is not None:
                self._withdraw(operation)
                # Free the digest state, which references the other reads of the batch.
                operation.direct = None
            elif operation.connection is not None:
                operation.connection.unanswered.pop(operation.id, None)

    def _withdraw(self, operation: Operation) -> None:
        """Stop waiting for responses. An attempt that is still in an outbox will not be sent."""
        if operation.connection is not None:
            operation.connection.unanswered.pop(operation.id, None)
        for connection in operation.others:
            connection.unanswered.pop(operation.id, None)
        operation.others = ()
        if operation.direct is not None:
            self._attempts.direct.end(operation)

    def _refuse(self, operation: Operation, error: KVError) -> None:
        """Fail an operation that was not started. One that resumes a write stays uncertain."""
        self._end(operation, Uncertain(str(error)) if operation.may_have_applied else error)

    def _end(self, operation: Operation, error: KVError | None) -> None:
        operation.is_done = True
        operation.error = error
        if error is not None and error.outcome == "uncertain":
            self.metrics.uncertain += 1
            # If the write is resolved after a flush, it must not land in the emptied keyspace.
            generation = self.router.generation_of(operation.keyspace)
            operation.generation = operation.generation or generation
        waiter = operation.waiter
        assert waiter is not None
        if not waiter.done():
            waiter.set_result(operation)

    def _check(self) -> None:
        assert all(not operation.is_done for operation in self.pending.values())
        assert self.bytes_in_flight == sum(o.size for o in self.pending.values())
        for connection in self.connections:
            connection.check()
            assert connection.unanswered.keys() <= self.pending.keys()
