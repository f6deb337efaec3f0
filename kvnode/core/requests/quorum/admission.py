"""Admission control: decides which client operations start, which wait and which are refused.

A node that accepts everything finishes each operation too late. Its clients time out and retry, and
all the work is wasted (a metastable failure). So only a limited number of operations run at once,
the others wait in a queue, and those that would wait too long are refused while that is still
cheap.

- The queue is served round-robin by *share*. A share is one client's stream, or all unary calls of
  one connection. A share may queue as much as is still free, so a greedy client leaves space for
  others.
- The backlog is the time that the queued operations would take at the measured completion rate. If
  it stays above the target for as long as the target, the queue is *standing*: it no longer absorbs
  a burst and only adds delay. Until it has drained, it is limited to the work that fits into the
  target, although an idle share may still queue a few operations. A queue never counts as standing
  while concurrency is deliberately held back.
- Concurrency is limited to what completes within the target (kvproto.policy.concurrency).
- A queued operation is refused if its deadline has passed or would pass before it completes.
- A commit (kvnode.core.base.commits) is queued or started whole if its first write is. Each limit
  can therefore be exceeded by one commit, and a commit of any size gets its turn.

Invariants:
- Every operation is started or refused exactly once, unless its client has disconnected.
- No operation waits while there is capacity to run it.
- A queued operation is refused only because of its deadline. A refused write is `not applied`.
- A waiting share is served after at most one quantum of every other share.

kvnode.runtime.clients.service limits bytes and the requests of one stream. Requests from peers are
never refused here, because their coordinators have admitted them.

See Nichols and Jacobson, "Controlling Queue Delay" (2012); Choudhury and Hahne, "Dynamic Queue
Length Thresholds" (1998); Bronson et al., "Metastable Failures in Distributed Systems" (2021).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable, Sequence

from kvnode.core.base.commits import commit_around, has_commit
from kvnode.core.messages.events import (
    ClientGet,
    ClientOps,
    ClientWrite,
    ErrorCode,
    Failure,
    Instant,
    SessionId,
)
from kvnode.core.requests.quorum.refusals import refused
from kvproto.policy.concurrency import FEW, ConcurrencyLimit

QUANTUM = 32
"""How many of one client's queued operations start before the next client's queue is served.

Fewer start if that many of each waiting client would exceed the concurrency limit.
"""

_RETRY_MS_UNKNOWN = 100
_RETRY_MS_LEAST = 10
_RETRY_MS_MOST = 5_000
_CAUTION = 2.0
"""The factor by which an operation's estimated run time is multiplied before it is compared with
the deadline. Without this margin, a slight slowdown would make all admitted operations late.
"""
_DRAINED = 8
"""A standing (persistently overloaded) queue counts as drained once its backlog falls to the target
delay divided by this number.
"""

Refused = tuple[SessionId, Failure]


class AdmissionDecision:
    """The operations to start now, and those that are refused."""

    __slots__ = ("refused", "run")

    def __init__(self) -> None:
        self.run: list[ClientOps] = []
        self.refused: list[Refused] = []


class _Part:
    """The queued operations from one client request frame. Those before index `next` have left the
    queue.
    """

    __slots__ = ("arrived", "next", "ops", "place", "session")

    def __init__(
        self,
        session: SessionId,
        ops: Sequence[ClientGet | ClientWrite],
        *,
        arrived: Instant,
        place: int,
    ) -> None:
        self.session = session
        self.ops = ops
        self.next = 0
        self.arrived = arrived
        self.place = place


class Admission:
    """Limits the running operations and queues the others.

    Args:
        running: The most operations that run at once.
        waiting: The most operations in the queue.
        target_ms: The longest queueing delay that still counts as a burst.
    """

    def __init__(self, *, running: int, waiting: int, target_ms: int) -> None:
        assert running > 0
        assert waiting >= 0
        self._running_most = running
        self._limit = ConcurrencyLimit(running, target_ms / 1_000)
        self._waiting_most = waiting
        self._target_us = 1_000 * target_ms
        self._queues: OrderedDict[Hashable, deque[_Part]] = OrderedDict()
        """The queue of each client (share) that has operations waiting. The first is served
        next.
        """
        self._lengths: dict[Hashable, int] = {}
        self._above_since: Instant | None = None
        self._is_held_back = False
        self.has_standing_queue = False
        self.running = 0
        self.waiting = 0
        self.refused = 0
        """The number of operations refused so far, for metrics."""

    def arrive(self, share: Hashable, ops: ClientOps, now: Instant) -> AdmissionDecision:
        """Start or queue as many of a client's operations as fit, and refuse the remaining ones.

        Args:
            share: Identifies the client for fair queueing.
            ops: At least one validated operation.
            now: The time in monotonic microseconds.
        """
        verdict = AdmissionDecision()
        count = len(ops.gets) + len(ops.puts)
        assert count > 0
        limit, running = self._limit, self.running + count
        if is_loaded := limit.sampled or running >= limit.light:
            limit.update(self.running, now / 1e6)
        if not self.waiting and running <= limit.size and running <= self._running_most:
            self.running = running
            if is_loaded:
                limit.on_started(count, running, now / 1e6)
            verdict.run.append(ops)
            return verdict
        every: list[ClientGet | ClientWrite] = [*ops.gets, *ops.puts]
        _, room = commit_around(every, self.room(share, now))
        if room < count:
            self._refuse(ops.session, every[room:], now, verdict)
            every = every[:room]
        if every:
            self._queue(share, _Part(ops.session, every, arrived=now, place=self.waiting))
            self._fill(now, verdict)
            self._update_state(now)
        return verdict

    def done(self, count: int, now: Instant) -> AdmissionDecision:
        """Record that `count` operations have completed, and start queued ones in their place."""
        self.running -= count
        assert self.running >= 0, "more operations completed than were started"
        verdict = AdmissionDecision()
        if self._limit.sampled:
            self._limit.update(self.running, now / 1e6)
        if self.waiting:
            self._fill(now, verdict)
            self._update_state(now)
        return verdict

    def resize(
        self, running: int, now: Instant, *, is_held_back: bool = False
    ) -> AdmissionDecision:
        """Set the concurrency limit. Running operations continue, and 0 starts nothing new.

        `is_held_back` means that the limit is deliberately low, so a long queue is no sign of
        overload.
        """
        verdict = AdmissionDecision()
        self._is_held_back = is_held_back
        if running != self._running_most:
            self._running_most = running
            self._fill(now, verdict)
            self._update_state(now)
        return verdict

    def forget(self, share: Hashable, now: Instant) -> None:
        """Drop the queued operations of a disconnected client.

        The caller must still call `done` for that client's running operations.
        """
        if self._queues.pop(share, None) is not None:
            self.waiting -= self._lengths.pop(share)
            self._update_state(now)

    def on_resumed(self, now: Instant) -> None:
        """Discard the measured latency and rate, which may include a pause of the process."""
        self._limit.forget(now / 1e6)
        self._update_state(now)

    def room(self, share: Hashable, now: Instant) -> int:
        """Return how many more operations of this client (share) would be admitted now."""
        free_to_run = max(0, self._allowed - self.running)
        held = self._lengths.get(share, 0)
        bound = self._waiting_most
        if self.has_standing_queue:
            bound = min(bound, int(self._rate(now) * self._target_us / 1e6))
        # A client may queue as many operations as there are free slots left. So a single client
        # gets half of the queue, and two clients get a third each.
        in_turn = (bound - self.waiting - held + 1) // 2
        few = max(FEW, self._quantum) - held if self.has_standing_queue else 0
        most = max(0, self._waiting_most - self.waiting)
        return free_to_run + min(most, max(in_turn, few, 0))

    def waited_us(self, now: Instant) -> int:
        """Return for how many microseconds the next operation to start has been queued, or 0 if the
        queue is empty.
        """
        queue = next(iter(self._queues.values()), None)
        return now - queue[0].arrived if queue else 0

    def waiting_of(self, share: Hashable) -> int:
        """Return the number of queued operations of this client (share)."""
        return self._lengths.get(share, 0)

    def refusal(self, now: Instant) -> tuple[str, int]:
        """Return the message for a refused operation, and the retry delay in ms."""
        rate = self._rate(now)
        if not rate:
            return f"node overloaded: {self.waiting:,} operations are queued", _RETRY_MS_UNKNOWN
        drain_ms = int(1_000 * self.waiting / rate)
        text = (
            f"node overloaded: {self.waiting:,} operations are queued, about {drain_ms:,} ms of "
            "work"
        )
        return text, min(max(drain_ms, _RETRY_MS_LEAST), _RETRY_MS_MOST)

    # ---- internals -----------------------------------------------------------------------

    @property
    def _allowed(self) -> int:
        return min(self._running_most, self._limit.size)

    @property
    def _quantum(self) -> int:
        return max(1, min(QUANTUM, self._allowed // max(1, len(self._queues))))

    def _rate(self, now: Instant) -> float:
        return self._limit.rate(now / 1e6)

    def _queue(self, share: Hashable, part: _Part) -> None:
        queue = self._queues.get(share)
        if queue is None:
            queue = self._queues[share] = deque()
        queue.append(part)
        count = len(part.ops)
        self._lengths[share] = self._lengths.get(share, 0) + count
        self.waiting += count

    def _fill(self, now: Instant, verdict: AdmissionDecision) -> None:
        """Start queued operations, round-robin by client, up to the concurrency limit."""
        queues, before = self._queues, self.running
        while queues and self.running < self._allowed:
            share, queue = next(iter(queues.items()))
            left = self._quantum
            while queue and left > 0 and self.running < self._allowed:
                left -= self._begin(share, queue, left, now, verdict)
            if queue:
                queues.move_to_end(share)
            else:
                del queues[share], self._lengths[share]
        if self.running > before:
            self._limit.on_started(self.running - before, self.running, now / 1e6)

    def _begin(
        self,
        share: Hashable,
        queue: deque[_Part],
        left: int,
        now: Instant,
        verdict: AdmissionDecision,
    ) -> int:
        """Start up to `left` operations from the oldest request frame in a client's queue.

        Returns the number of operations started. Those that are refused because of their deadlines
        do not use up the quantum, or the ones behind them would be refused only after their client
        had given up, and had reported them as uncertain.
        """
        part = queue[0]
        count = min(left, len(part.ops) - part.next, self._allowed - self.running)
        count = commit_around(part.ops, part.next + count)[1] - part.next
        taken = part.ops[part.next : part.next + count]
        part.next += count
        if part.next == len(part.ops):
            queue.popleft()
        self.waiting -= count
        self._lengths[share] -= count
        # An idle node starts what it can, or one slow round trip would never be corrected.
        latest = now + (_CAUTION * 1e6 * self._limit.latency_s if self.running else 0)
        timely = [op for op in taken if op.deadline_us > latest]
        if len(timely) < count:
            late = [op for op in taken if op.deadline_us <= latest]
            verdict.refused += [(part.session, self._too_late(op, part, now)) for op in late]
            self.refused += len(late)
        if timely:
            self.running += len(timely)
            verdict.run.append(_as_ops(part.session, timely))
        return len(timely)

    def _update_state(self, now: Instant) -> None:
        """Update `has_standing_queue`: whether the queued work has persistently exceeded the target
        delay.
        """
        rate = self._rate(now)
        backlog_us = 1e6 * self.waiting / rate if rate else 0.0
        if self.has_standing_queue:
            self.has_standing_queue = backlog_us * _DRAINED > self._target_us
            self._above_since = None
        elif self._is_held_back or backlog_us <= self._target_us:
            self._above_since = None
        elif self._above_since is None:
            self._above_since = now
        else:
            self.has_standing_queue = now - self._above_since >= self._target_us

    def _refuse(
        self,
        session: SessionId,
        ops: Sequence[ClientGet | ClientWrite],
        now: Instant,
        verdict: AdmissionDecision,
    ) -> None:
        text, retry_ms = self.refusal(now)
        self.refused += len(ops)
        verdict.refused += [
            (session, refused(op, ErrorCode.OVERLOADED, text, retry_after_ms=retry_ms))
            for op in ops
        ]

    def _too_late(self, op: ClientGet | ClientWrite, part: _Part, now: Instant) -> Failure:
        waited = f"after {(now - part.arrived) // 1_000:,} ms in the queue, which it joined "
        waited += f"at position {part.place + 1:,}"
        text = f"node overloaded: the operation would have missed its deadline, {waited}"
        return refused(op, ErrorCode.OVERLOADED, text, retry_after_ms=self.refusal(now)[1])

    def check(self) -> None:
        """Assert the invariants."""
        lengths = {
            share: sum(len(part.ops) - part.next for part in queue)
            for share, queue in self._queues.items()
        }
        assert lengths == self._lengths
        assert all(length > 0 for length in lengths.values())
        assert self.waiting == sum(lengths.values())
        assert self.running >= 0
        queued = (op for queue in self._queues.values() for part in queue for op in part.ops)
        assert self.waiting <= self._waiting_most or has_commit(queued)
        assert not self.waiting or self.running >= self._allowed


def _as_ops(session: SessionId, ops: Sequence[ClientGet | ClientWrite]) -> ClientOps:
    gets = [op for op in ops if isinstance(op, ClientGet)]
    puts = [op for op in ops if isinstance(op, ClientWrite)]
    return ClientOps(session, gets, puts)
