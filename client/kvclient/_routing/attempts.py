"""Decides where each attempt of an operation is sent, and what happens when an attempt is refused,
lost or slow.

This module performs no I/O: it only fills the send queues (outboxes) of the node connections.

Invariants:
- An operation can have attempts in flight on several nodes (`connection` and `others`), and uses
  the first response that arrives.
- An attempt that was lost, or that is waiting on a node suspected to be down, is sent to another
  node at once, regardless of the retry budget.
- All other retries and hedged (speculative) requests are limited by their budgets.

See Brooker, "Exponential Backoff And Jitter" (2015).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import islice
from operator import attrgetter
from random import Random

from kvclient._routing.conditional import ConditionalOperation
from kvclient._routing.direct_reads import DirectReads
from kvclient._routing.failure_detector import is_overloaded
from kvclient._routing.hedging import Hedging
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.outages import QuorumLost, is_lasting
from kvclient._routing.retry import (
    EFFECT_POSSIBLE,
    Code,
    Refusal,
    comes_too_late,
    error_now,
    is_in_doubt,
    overloaded,
)
from kvclient._routing.retry_budget import RetryBudget
from kvclient._routing.router import Router
from kvclient.bounds import Bounds
from kvclient.errors import KVError
from kvclient.results import Metrics
from kvproto.formats.replica_answers import PENDING, REFUSED
from kvproto.policy.backoff import backoff

TOGETHER = 128
"""The maximum number of batched gets whose replica digests are compared as one group. A group must
be split into single gets if it spans two messages or if one get needs special handling, and larger
groups would make such splits more expensive.
"""
SHED_GAP_S = 0.1
"""The interval at which held-back operations are checked."""
_MARGIN = 4.0
"""An operation that was held back or refused needs this multiple of the node's latency left before
its deadline.
"""
_OLDEST = 8
"""How many of a node's oldest operations are searched for one whose latency shows its health."""


class Attempts:
    """Sends, retries and hedges the attempts of one client's operations.

    Args:
        router: Chooses the node for each attempt.
        metrics: The client's counters.
        rng: The source of jitter.
        wake_at: Called with the time by which `begin_due` must next be called.
    """

    def __init__(
        self,
        router: Router,
        metrics: Metrics,
        *,
        rng: Random,
        bounds: Bounds,
        wake_at: Callable[[float], None],
    ) -> None:
        self.hedging = Hedging(bounds)
        self.budget = RetryBudget(bounds.retry_share, bounds.retry_burst)
        self.uncredited = 0
        """The number of operations that have started since the budgets were last credited. The
        budgets are rarely used, so they are credited only just before they are.
        """
        self.direct = DirectReads(router, metrics, begin=self.begin)
        self._router = router
        self._metrics = metrics
        self._rng = rng
        self._bounds = bounds
        self._wake_at = wake_at
        self._waiting: list[tuple[float, int, Operation]] = []

    # ---- sending attempts ----

    def begin_all(self, operations: Sequence[Operation], now: float) -> None:
        """Send the operations of a batch. Those with the same replicas go to the same nodes."""
        groups: dict[tuple[NodeConnection, ...], list[Operation]] = {}
        owners, apart = self._router.owners_of, self._router.avoided | self.direct.suspended(now)
        for operation in operations:
            if operation.partition in apart:
                self.begin(operation, now)
            else:
                groups.setdefault(owners[operation.partition], []).append(operation)
        for group in groups.values():
            for at in range(0, len(group), TOGETHER):
                self._begin_group(group[at : at + TOGETHER], now)

    def _begin_group(self, operations: list[Operation], now: float) -> None:
        """Send operations that have the same replicas to the nodes chosen for the first of them."""
        first, *others = operations
        self.begin(first, now)
        connection = first.connection
        if connection is None:
            for operation in others:
                self.begin(operation, now)
            return
        if not others:
            return
        for operation in others:
            operation.connection, operation.sent_at, operation.direct = (
                connection,
                now,
                first.direct,
            )
            operation.attempts = operation.tries = 1
        self._metrics.attempts += len(others)
        connection.queue_all(others, now)
        self.direct.join(operations, now)

    def begin(self, operation: Operation, now: float) -> None:
        """Send an operation to the best available node, or schedule a retry if there is none."""
        if operation.attempts and comes_too_late(operation, now, self._bounds):
            return
        if (connection := self._router.choose(operation, now)) is None:
            _note_owner(operation, self._router.order(operation.partition)[0], now)
            self._begin_later(operation, self._bounds.nobody_ms / 1000, now)
        else:
            self._send(operation, connection, now)

    def note_time(self, answered: Sequence[Operation], now: float) -> None:
        """Record the latency of a response frame, using its first operation as the sample."""
        if not answered or answered[0].size > self._bounds.bulk_bytes:
            return  # the latency of a large value is not representative
        first = answered[0]
        if self._router.is_multi_region and self._router.crosses_regions(first):
            return  # The wide link's latency would delay the frames and hedges of local operations.
        took_s = now - first.sent_at
        self.hedging.samples.append(took_s)
        if first.connection is not None and len(first.value or b"") <= self._bounds.bulk_bytes:
            first.connection.note_answer(took_s, now)

    def next_due(self) -> float:
        """Return the time at which `begin_due` must next be called."""
        return self._waiting[0][0] if self._waiting else math.inf

    def begin_due(self, now: float) -> None:
        """Send the operations whose backoff has elapsed."""
        while self._waiting and self._waiting[0][0] <= now:
            _, number, operation = heappop(self._waiting)
            # Skip an operation that was restarted during the backoff: it has a new id and has
            # already been sent.
            if not operation.is_done and operation.id == number:
                self.begin(operation, now)

    def clear(self) -> None:
        """Cancel all scheduled retries."""
        self._waiting.clear()

    def _send(self, operation: Operation, connection: NodeConnection, now: float) -> None:
        operation.connection = connection
        operation.sent_at = now
        if operation.direct is not None:
            self.direct.end(operation)
        elif not (operation.attempts or operation.is_put):
            self.direct.begin(operation, connection, now)
        elif type(operation) is ConditionalOperation:
            operation.begin_attempt()
        operation.attempts += 1
        operation.tries += 1
        self._metrics.attempts += 1
        connection.queue(operation, now)

    def delay_s(self, attempts: int, at_least_s: float) -> float:
        """Return the seconds until a retry."""
        # Add jitter to the delay that the node requested. Otherwise all the operations that it
        # refused would be retried at the same moment.
        wait_s = at_least_s * self._rng.uniform(1.0, 1.5)
        first_ms, most_ms = self._bounds.retry_first_ms, self._bounds.retry_most_ms
        return wait_s + backoff(self._rng.uniform, first_ms, most_ms, attempts - 1) / 1000

    def _begin_later(self, operation: Operation, at_least_s: float, now: float) -> None:
        at = now + self.delay_s(operation.attempts, at_least_s)
        heappush(self._waiting, (at, operation.id, operation))
        self._wake_at(at)

    # ---- refused, lost and slow attempts ----

    def on_refusal(
        self, connection: NodeConnection, operation: Operation, refusal: Refusal, now: float
    ) -> KVError | None:
        """Handle a node's refusal of one attempt. Return an error if the operation has now
        failed.
        """
        _note(operation, connection, refusal, now)
        may_stay = (
            refusal.code is Code.UNCERTAIN
            and type(operation) is ConditionalOperation
            and operation.may_retry_at(connection)
        )
        if refusal.code is Code.OVERLOADED:
            self.hedging.suspend(now)
            connection.overloaded_at = now
            connection.limit.on_refused(now)
            self._postpone(operation, refusal, now)
        elif refusal.is_wrong_clock:
            self._router.avoid_everywhere(operation.partition, connection, now)
        elif refusal.is_quorum_unreachable and not may_stay:
            # A node that misses another region is still a good coordinator for local operations.
            if not self._router.crosses_regions(operation):
                self._router.avoid(operation.partition, connection, now)
            self._router.prefer_other_side(operation, refusal.reached())
        if operation.connection is not connection:
            operation.others = without(operation.others, connection)
            return None  # another attempt is in flight
        operation.connection = None
        if not may_stay:
            operation.refused = (*operation.refused, connection)
        if (earlier := _alive(operation.others)) is not None:
            operation.connection = earlier
            operation.others = without(operation.others, earlier)
            return None  # an earlier attempt is still in flight
        nodes = len(self._router.candidates(operation))
        retry_s = _MARGIN * max(now - operation.sent_at, connection.answer_ms / 1000)
        error = error_now(operation, refusal, nodes=nodes, now=now, retry_s=retry_s)
        if error is not None:
            return error
        has_tried_all = not operation.kind.is_put and operation.attempts > nodes
        if has_tried_all and is_lasting(refusal.reason, now - operation.began, self._bounds):
            return refusal.as_error(QuorumLost, operation)
        pause_s = self._pause_s(operation, refusal)
        if pause_s is None:
            return overloaded(operation, refusal)
        self._metrics.retries += 1
        self._begin_later(operation, pause_s, now)
        return None

    def shed(self, connection: NodeConnection, now: float) -> list[tuple[Operation, KVError]]:
        """Return the held-back operations that a response would reach too late, with their errors.

        Sending them would waste the node's work, and make the outcome of a write uncertain.
        """
        latency_s, failed = connection.limit.latency_s, []
        text = (
            f"node overloaded: {len(connection.outbox):,} operations of this client wait for "
            f"{connection.node}, which takes {1_000 * latency_s:,.0f} ms to respond"
        )
        refusal = Refusal(Code.OVERLOADED, text, retry_after_ms=int(1_000 * latency_s))
        for operation in connection.outbox:
            left_s = operation.deadline - now
            if left_s > _MARGIN * min(latency_s, now - operation.began) + SHED_GAP_S:
                continue
            if operation.connection is connection and not is_in_doubt(operation):
                deadline = operation.deadline
                self._postpone(operation, refusal, now)
                if operation.deadline == deadline and now - operation.sent_at > SHED_GAP_S:
                    failed.append((operation, overloaded(operation, refusal)))
        return failed

    def _credit_budgets(self) -> None:
        count, self.uncredited = self.uncredited, 0
        self.budget.earn(count)
        self.hedging.budget.earn(count)

    def _postpone(self, operation: Operation, refusal: Refusal, now: float) -> None:
        """Extend an operation's deadline because an overloaded node did not start it. This applies
        only to batch operations with a per-operation timeout (`timeout_s`).
        """
        if operation.timeout_s and not is_in_doubt(operation):
            at = now + refusal.retry_after_ms / 1000 + operation.timeout_s
            latest = operation.began + operation.timeout_s * self._bounds.postponed_times
            operation.deadline = max(operation.deadline, min(at, latest))

    def _pause_s(self, operation: Operation, refusal: Refusal) -> float | None:
        """Return the delay to add to the backoff, or None if the operation should not be retried.

        When the retry budget is exhausted, operations are retried more slowly instead of failing.
        The exception is an operation that an overloaded node refused to start.
        """
        requested_s = refusal.retry_after_ms / 1000
        if refusal.is_quorum_unreachable:
            # The coordinator could not reach a quorum, as in a network partition. Only another
            # coordinator can succeed, so a retry on one does not use the retry budget.
            is_free, rounds = self._router.has_another(operation), 1
        else:
            is_free, rounds = False, min(operation.attempts, 5)
        self._credit_budgets()
        if is_free or self.budget.spend():
            return requested_s
        is_refused = refusal.code is Code.OVERLOADED and not is_in_doubt(operation)
        if is_refused and not operation.timeout_s:
            return None
        self.budget.owe()
        return max(requested_s, self._bounds.retry_scarce_ms / 1000 * rounds)

    def on_broken(
        self, connection: NodeConnection, reason: str, now: float, *, is_unread: bool
    ) -> None:
        """Handle a broken stream to a node: send its unanswered operations to other nodes at
        once.
        """
        connection.state, connection.supports_digests = ConnectionState.DOWN, False
        connection.why_down = reason
        left, queued = connection.empty()
        for operation in left:
            operation.note(connection.node, reason, now)
            operation.may_have_applied |= operation.kind.is_write and not is_unread
        for operation in (*left, *queued) if is_unread else queued:
            operation.tries -= 1  # the node never read this attempt
        for operation in (*left, *queued):
            if operation.connection is connection:
                operation.connection = None
                self._reroute(operation, now)
            else:
                operation.others = without(operation.others, connection)
                self.direct.lose(operation, connection)

    def on_silent(self, connection: NodeConnection, now: float) -> None:
        """Mark an unresponsive node as suspected, and send its outstanding operations to other
        nodes.
        """
        self._metrics.suspicions += 1
        connection.state = ConnectionState.SUSPECTED
        connection.suspected_at = now
        for operation in connection.take_queued():
            if operation.connection is not connection:
                self.direct.lose(operation, connection)
                continue
            operation.connection = None
            operation.tries -= 1
            self._reroute(operation, now)
        for operation in list(connection.unanswered.values()):
            if operation.connection is connection:
                self._send_elsewhere(operation, connection, now)

    def _reroute(self, operation: Operation, now: float) -> None:
        """Replace a lost attempt with a new one, unless another attempt is still in flight."""
        if (earlier := _alive(operation.others)) is not None:
            operation.connection = earlier
            operation.others = without(operation.others, earlier)
            return
        self._metrics.reroutes += 1
        self.begin(operation, now)

    def _send_elsewhere(self, operation: Operation, silent: NodeConnection, now: float) -> None:
        """Send the operation to another node as well. The first response wins."""
        earlier = _alive(operation.others)
        operation.others = (*without(operation.others, earlier), silent)
        operation.connection = earlier
        if earlier is not None:
            return
        operation.note(silent.node, PENDING, now)
        self._metrics.reroutes += 1
        self.begin(operation, now)

    def find_straggler(self, connections: Sequence[NodeConnection], now: float) -> None:
        """Count a late response against one of the nodes that have an overdue operation: the one
        that has been silent for longest. The others may only be waiting for that node.
        """
        least_s = self._bounds.hedge_least_ms / 1000
        late = [
            connection
            for connection in connections
            if connection.unanswered
            and (waited_s := self._waited_s(connection, now)) >= least_s
            and waited_s >= self.hedging.late_s()
        ]
        if late and not is_overloaded(connections, now):
            self._router.note_late(min(late, key=attrgetter("last_activity_at")), now)

    def _waited_s(self, connection: NodeConnection, now: float) -> float:
        """Return for how long a node's oldest ordinary operation has been unanswered."""
        for operation in islice(connection.unanswered.values(), _OLDEST):
            if not (
                operation.kind.is_conditional
                or operation.size > self._bounds.bulk_bytes
                or self._router.crosses_regions(operation)
            ):
                is_earlier_attempt = connection in operation.others
                return now - (operation.began if is_earlier_attempt else operation.sent_at)
        return 0.0

    def hedge(self, connections: Sequence[NodeConnection], now: float) -> None:
        """Send slow operations to a second node as well (speculative retry), within the hedging
        budget.
        """
        after_s = self.hedging.after_s(now)
        for connection in connections:
            for operation in connection.take_overdue(after_s, now):
                self._hedge_one(operation, connection, now)

    def _hedge_one(self, operation: Operation, connection: NodeConnection, now: float) -> None:
        """Send one hedged request, if another node is ready and the budget allows it."""
        if operation.is_done or operation.connection is not connection or operation.others:
            return
        if operation.kind.needs_first_replica:
            return  # A second coordinator would not know of the operation's rivals.
        if self._router.crosses_regions(operation):
            return  # Any other node would wait for the same link.
        operation.others = (connection,)
        other = self._router.choose(operation, now)
        self._credit_budgets()
        if (
            other is None
            or other.state is not ConnectionState.READY
            or not self.hedging.budget.spend()
        ):
            operation.others = ()
            return
        operation.note(connection.node, "slow", now)
        self._metrics.hedges += 1
        self._send(operation, other, now)


def without(
    connections: tuple[NodeConnection, ...], gone: NodeConnection | None
) -> tuple[NodeConnection, ...]:
    """Return the connections without `gone`."""
    return tuple(connection for connection in connections if connection is not gone)


def _alive(connections: tuple[NodeConnection, ...]) -> NodeConnection | None:
    """Return a connection from which a response can still be expected, or None."""
    return next(
        (connection for connection in connections if connection.state < ConnectionState.SUSPECTED),
        None,
    )


def _note_owner(operation: Operation, connection: NodeConnection, now: float) -> None:
    """Record why the first replica is down, for the error message when no node is available."""
    last = operation.replies[-1] if operation.replies else None
    if connection.state is ConnectionState.DOWN and (
        last is None or last.answer != connection.why_down
    ):
        operation.note(connection.node, connection.why_down, now)


def _note(operation: Operation, connection: NodeConnection, refusal: Refusal, now: float) -> None:
    """Record a refusal in its operation, including whether the write may have been applied."""
    for reply in refusal.replies:
        operation.note(reply.node, reply.answer, now)
    operation.note(connection.node, f"{REFUSED}: {refusal.message}", now)
    if operation.kind.is_write and (refusal.is_uncertain or refusal.code in EFFECT_POSSIBLE):
        operation.may_have_applied = True
    else:
        operation.tries -= 1
    earlier = operation.failure
    if (
        earlier
        and refusal.code is Code.TIMEOUT
        and earlier.code in (Code.UNAVAILABLE, Code.TIMEOUT)
    ):
        # The deadline cuts the last retry short, which must not hide why retries were needed.
        refusal = earlier
    operation.failure = refusal
