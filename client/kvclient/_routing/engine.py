"""What becomes of each operation, from its beginning to its end: answers, errors, deadlines.

Decides and never acts: it is told the time, is handed its randomness, fills the lanes' outboxes and
finishes operations. Laws: each operation is finished exactly once, by its deadline; all attempts of
a put share one write id and one stamp, unless it is redone above a newer version; `pending` holds
exactly the unfinished operations.
Tests: tests/unit/client/routing/test_engine.py. Source: docs/client.md. Left out: where attempts go
(`attempts`), frames and sockets (`codec`, `stream`), discovery (`cluster`).
    submit --choose--> queued on a lane --frame--> unanswered --answer--> finished
              ^              |                        |  |
              |              |  lane broken or silent |  '--refused--> finished, or after a wait
              '--------------'------------------------'                again from `choose`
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
from kvclient._routing.attempts import Attempts
from kvclient._routing.failure_detector import FailureDetector
from kvclient._routing.increments import IncrementQueue
from kvclient._routing.lost_writes import LostWrites
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.prepare import OperationPreparer
from kvclient._routing.retry import WAS_CLOSED, Code, Refusal, error_at_deadline, error_unsent
from kvclient._routing.router import Router
from kvclient._sessions.session import Answer, Session
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import KVError, Overloaded, Unavailable
from kvclient.results import Metrics

_SWEEP_GAP_S = 0.005
_waiter_of = attrgetter("waiter")


class Engine:
    """All operations of one client that are not finished.

    Args:
        session: of operations that have none of their own; None: they are nobody's.
        random_bytes: a source of write ids.
        alarm: called with an instant at which `on_alarm` must be called at the latest.
        suspect: called with a lane that fell silent.
        ask_for_hints: called when it matters whether any member keeps hints; see `on_hints`.
        on_loss: called with a read whose session has seen what is nowhere any more.
        slept_s: for how long the clock that times are taken from has stood still so far.
    """

    def __init__(
        self,
        *,
        session: Session | None,
        rng: Random,
        random_bytes: Callable[[int], bytes],
        alarm: Callable[[float], None],
        suspect: Callable[[NodeConnection], None],
        ask_for_hints: Callable[[], None] = lambda: None,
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
        self.lanes: list[NodeConnection] = []
        self._preparing = OperationPreparer(
            self.router, self.clock, session=session, random_bytes=random_bytes
        )
        self._alarm = alarm
        self._suspect = suspect
        self._bounds = bounds
        self._silence = FailureDetector(bounds)
        self._attempts = Attempts(
            self.router, self.metrics, rng=rng, bounds=bounds, wake_at=lambda _: self._set_alarm()
        )
        self._losses = LostWrites(self.router, bounds, ask_for_hints=ask_for_hints, on_loss=on_loss)
        self._counting = IncrementQueue(self, self.router, self.clock, random_bytes)
        self._next_id = 1
        self._alarm_at = math.inf
        self._sweep_at = math.inf
        self._look_at = math.inf
        self._is_stuck = False
        """Whether some lane was, at the last look."""
        self._is_closed = False

    # ---- from the caller ----

    def submit(self, operation: Operation, now: float, *, is_of_many: bool = False) -> None:
        """Begin an operation; its waiter hears when it is finished, perhaps at once.

        `is_of_many`: it is of a batch, which sends no more than may be under way: it can wait.
        """
        if self._is_closed:
            self._end(operation, Unavailable(WAS_CLOSED))
            return
        if operation.deadline <= now:
            self._end(operation, error_unsent(operation))
            return
        if self._is_full(operation, is_of_many=is_of_many):
            self.metrics.overloaded += 1
            message = f"{len(self.pending):,} operations of this client are unanswered"
            self._end(operation, Overloaded(message, retry_after=0.01))
            return
        self.metrics.operations += 1
        self._attempts.earn(1)
        operation.began = now
        operation.id = self._next_id
        self._next_id += 1
        self.pending[operation.id] = operation
        self.bytes_in_flight += operation.size
        self._preparing.prepare(operation, self.session, now)
        if operation.by is None:
            self._attempts.begin(operation, now)
        else:
            self._counting.join(operation, now)
        if operation.deadline < self._sweep_at or self._look_at == math.inf:
            self._watch(operation.deadline, now)

    def submit_all(self, operations: Sequence[Operation], now: float) -> None:
        """Begin operations of a batch, all alike but for key and value: as `submit` does, at a part
        of its cost for each."""
        size, deadline = sum([each.size for each in operations]), operations[0].deadline
        may_begin = deadline > now and self.has_room(len(operations), size)
        if self._is_closed or not may_begin or any(map(attrgetter("flags"), operations)):
            for operation in operations:
                self.submit(operation, now, is_of_many=True)
            return
        self.metrics.operations += len(operations)
        self._attempts.earn(len(operations))
        for number, operation in enumerate(operations, self._next_id):
            operation.began, operation.id = now, number
            self.pending[number] = operation
        self._next_id += len(operations)
        self.bytes_in_flight += size
        self._preparing.prepare_all(operations, self.session, now)
        self._attempts.begin_all(operations, now)
        self._watch(deadline, now)

    def has_room(self, count: int, size: int) -> bool:
        """Whether so many operations of a batch, of so many bytes, would not be refused here."""
        if count == 1 and not self.pending:
            return True  # or one that is too large would wait for ever
        bounds = self._bounds
        has_place = len(self.pending) + count <= bounds.operations_in_flight
        return has_place and self.bytes_in_flight + size <= bounds.bytes_in_flight

    def abandon(self, operation: Operation) -> None:
        """Forget an operation nobody waits for. What has left cannot be called back."""
        if not operation.is_done and operation.id in self.pending:
            self._release(operation)

    def close(self) -> None:
        """Finish everything with what may be concluded now, and from here on at once."""
        self._is_closed = True  # first: batches answer with their next operations
        for operation in reversed(list(self.pending.values())):
            operation.failure = Refusal(Code.UNAVAILABLE, WAS_CLOSED)
            self.finish(operation, error_at_deadline(operation))
        self._attempts.clear()

    # ---- from the nodes ----

    def on_frame(self, lane: NodeConnection, now: float, *, hlc: int = 0, wall_ms: int = 0) -> None:
        """A node said something, whatever it was; perhaps what time it has, hybrid and physical."""
        self._silence.on_heard(lane, now)
        if lane.state is ConnectionState.SUSPECTED:
            lane.state = ConnectionState.READY
        if hlc and wall_ms:
            self.clock.hear(hlc, wall_ms, now, lane.number)

    def on_gets(self, answered: Sequence[Operation], now: float) -> None:
        """Gets were answered by a node."""
        self._attempts.note_time(answered, now)
        self._end_all(self._attempts.direct.on_values(answered, now))
        for operation in self._losses.take_found():
            self._ask_anew(operation, now)

    def on_digests(self, lane: NodeConnection, told: Iterable[tuple[int, int]], now: float) -> None:
        """An owner has told digests of what it holds, each with its operation's id."""
        self._end_all(self._attempts.direct.on_digests(lane, told, now))

    def on_puts(self, answered: Sequence[Operation], now: float) -> None:
        """Puts were acknowledged by a node."""
        self._attempts.note_time(answered, now)
        done = []
        for operation in answered:
            is_odd = operation.newer or operation.latest or operation.expires_ms
            if is_odd and not operation.is_increment and self._must_restamp(operation):
                self._restamp(operation, now)
            else:
                done.append(operation)
        self._end_all(done)
        self._counting.go_on(now)

    def _must_restamp(self, operation: Operation) -> bool:
        """Say whether a put that was acknowledged is not done for good."""
        # Once: the stamp is then above all that was acknowledged before the put began, and in a key
        # that many write there is always a newer one. After a retry or a hedge the rival may be an
        # heir of the first attempt, even a delete of it: the put stands by its stamp.
        is_first = operation.tries == 1 and not operation.may_have_applied
        if operation.newer and is_first and not operation.is_explicit:
            return True
        if operation.latest and self._is_disowned(operation):
            operation.newer = operation.latest
            return True
        if isinstance(operation.ttl_ms, ExpiresAt):
            return False  # the caller chose the time, and another attempt would not change it
        # It was over before it began: this machine had stood still, and did not know.
        return is_first and 0 < operation.expires_ms <= self.clock.wall_ms(operation.began)

    def _is_disowned(self, operation: Operation) -> bool:
        """Say whether a put was taken for a late attempt, and not stored, since this client was put
        back to an earlier state and stamped it by that."""
        ids = self._preparing.ids_of(operation.session)
        return not operation.is_explicit and ids.disown(operation.write_id, operation.latest)

    def on_refusal(
        self, lane: NodeConnection, operation: Operation, refusal: Refusal, now: float
    ) -> None:
        """A node refused one attempt; the operation is out of its `unanswered` already."""
        error = self._attempts.on_refusal(lane, operation, refusal, now)
        if error is not None:
            self.finish(operation, error)
        elif not operation.is_put and (operation.context or operation.watermark):
            owners = [owner.node for owner in self.router.owners(operation)]
            self._losses.on_refusal(operation, refusal, owners)
        self._counting.go_on(now)

    def on_hints(self, now: float, *, are_kept: bool) -> None:
        """Every member was asked whether it keeps hints; one that does not answer may."""
        for read in self._losses.on_hints(are_kept=are_kept):
            self.submit(read, now)

    def on_broken(
        self, lane: NodeConnection, reason: str, now: float, *, is_unread: bool = False
    ) -> None:
        """A stream ended: what it had not answered is asked elsewhere at once.

        `is_unread`: the node has read nothing of it, so that nothing can have had an effect.
        """
        self._attempts.on_broken(lane, reason, now, is_unread=is_unread)

    def on_connected(self, lane: NodeConnection, now: float) -> None:
        """A stream to the node is open."""
        lane.state = ConnectionState.READY
        lane.heard_at = now

    # ---- time ----

    def on_alarm(self, now: float) -> None:
        """The instant of the last alarm has come."""
        late_s = now - self._alarm_at
        self._alarm_at = math.inf
        self._attempts.begin_due(now)
        if now >= self._sweep_at:
            self._sweep(now)
        if now >= self._look_at:
            self._look(now, late_s)
        self._counting.go_on(now)
        self._set_alarm()

    def _watch(self, deadline: float, now: float) -> None:
        """Have the deadline and the silence of nodes looked at in time."""
        if deadline < self._sweep_at:
            self._sweep_at = deadline
        if self._look_at == math.inf:
            self._look_at = now + self._bounds.tick_ms / 1000
        if self._sweep_at < self._alarm_at or self._look_at < self._alarm_at:
            self._set_alarm()

    def _set_alarm(self) -> None:
        when = min(self._sweep_at, self._look_at, self._attempts.next_due())
        if when < self._alarm_at:
            self._alarm_at = when
            self._alarm(when)

    def _sweep(self, now: float) -> None:
        """Finish what is late. One pass for all, at the earliest deadline there was."""
        late = [operation for operation in self.pending.values() if operation.deadline <= now]
        for operation in reversed(late):  # what carries increments knows more than they do
            self.finish(operation, error_at_deadline(operation))
        earliest = min((o.deadline for o in self.pending.values()), default=math.inf)
        self._sweep_at = max(earliest, now + _SWEEP_GAP_S)

    def _look(self, now: float, late_s: float) -> None:
        """Look for slow and silent nodes."""
        self._look_at = now + self._bounds.tick_ms / 1000 if self.pending else math.inf
        for lane in self._silence.fallen(self.lanes, now, late_s):
            self._suspect(lane)
            self._attempts.on_silent(lane, now)
        # Here and not at each beginning: among a thousand in flight that was a seventh of all work.
        self._is_stuck = bool(self.pending) and any(lane.is_stuck(now) for lane in self.lanes)
        self._attempts.direct.look(now)
        # With nothing pending whatever left is answered, and need not be remembered.
        self._attempts.hedge(self.lanes, now if self.pending else math.inf)

    # ---- beginnings ----

    def _is_full(self, operation: Operation, *, is_of_many: bool) -> bool:
        """Whether a bound is met, or this program or the nodes are too slow for what is asked."""
        bounds, count = self._bounds, len(self.pending)
        if count >= bounds.operations_in_flight:
            return True
        if self._is_stuck and count > bounds.frame_operations and not is_of_many:
            return True
        return self.bytes_in_flight + operation.size > bounds.bytes_in_flight

    def _ask_anew(self, operation: Operation, now: float) -> None:
        """Begin a read again by what its session has seen now."""
        self._rename(operation)
        self._preparing.prepare(operation, self.session, now)
        operation.refused = operation.beside = ()
        self._attempts.begin(operation, now)

    def _rename(self, operation: Operation) -> None:
        """Give up all attempts so far: no late answer must be taken for the next one's."""
        for lane in filter(None, (operation.lane, *operation.others)):
            lane.call_back(operation)  # it goes on, and would leave there under its new id
        self._withdraw(operation)
        del self.pending[operation.id]
        operation.id = self._next_id
        self._next_id += 1
        self.pending[operation.id] = operation

    def _restamp(self, operation: Operation, now: float) -> None:
        """Redo a put above what an owner holds: else it could be outlived by an older write."""
        self.metrics.restamps += 1
        self._rename(operation)
        stamp = self.clock.tick(now, above=operation.newer)
        operation.begin_anew(self._preparing.ids_of(operation.session).draw(stamp), stamp)
        self._preparing.stamp_expiry(operation, now)
        self._attempts.begin(operation, now)

    # ---- ends ----

    def finish(self, operation: Operation, error: KVError | None = None) -> None:
        """Give an operation its end, if it has none: increments end with their carrier."""
        if not operation.is_done:
            self._release(operation)
            self._end(operation, error)

    def _end_all(self, answered: Sequence[Operation]) -> None:
        """Give operations that are answered to whoever waits for them."""
        for session, group in groupby(answered, attrgetter("session")):
            if session is not None:
                session.remember_all(map(_told, group))
        for operation in answered:
            self._release(operation)
        for waiter, group in groupby(answered, _waiter_of):
            ended = list(group)
            if len(ended) > 1:
                cast("BatchWaiter", waiter).set_results(ended)
            else:
                self._end(ended[0], None)

    def _release(self, operation: Operation) -> None:
        operation.is_done = True
        del self.pending[operation.id]
        self.bytes_in_flight -= operation.size
        self._withdraw(operation)
        operation.direct = None  # it leads to all that were asked for with it, and their values

    def _withdraw(self, operation: Operation) -> None:
        """Wait for no further answer. One still in an outbox does not leave any more."""
        if operation.lane is not None:
            operation.lane.unanswered.pop(operation.id, None)
        for lane in operation.others:
            lane.unanswered.pop(operation.id, None)
        operation.others = ()
        if operation.direct is not None:
            self._attempts.direct.end(operation)

    def _end(self, operation: Operation, error: KVError | None) -> None:
        operation.is_done = True
        operation.error = error
        if error is not None and error.outcome == "uncertain":
            self.metrics.uncertain += 1
        waiter = operation.waiter
        assert waiter is not None
        if not waiter.done():
            waiter.set_result(operation)

    def _check(self) -> None:
        assert all(not operation.is_done for operation in self.pending.values())
        assert self.bytes_in_flight == sum(o.size for o in self.pending.values())
        for lane in self.lanes:
            lane.check()
            assert lane.unanswered.keys() <= self.pending.keys()


def _told(operation: Operation) -> Answer:
    """Return what a session is to remember of an answer."""
    sent = operation.context, b"" if operation.is_put else operation.watermark
    name = operation.keyspace, operation.key
    return name, operation.partition, operation.seen, *sent
