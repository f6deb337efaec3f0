"""Makes the client a counter writer for the fields of hashes, so that their increments count once.

A request carries the client's running total for the field, and can therefore be repeated at any
node (kvproto.policy.counter_writers). Each field has one such *carrier* in flight. The increments
that arrive in the meantime are sent together in the next one.

Invariants:
- An increment is sent in at most one carrier that may have been applied.
- After a carrier has failed, the field gets a new writer id. The next total would otherwise revive
  an uncertain increment, even after its caller has removed the field.
- Combined increments get the numbers that they would have got one after the other.
"""

from __future__ import annotations

import asyncio
import os
from copy import deepcopy
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from kvclient._calls.pipeline import Pipeline
from kvclient._routing.retry import WAS_CLOSED
from kvclient.errors import InvalidRequest, KVError, Unavailable, Uncertain
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.policy.command_retries import CALL_ID_BYTES
from kvproto.policy.counter_writers import CounterWriter, PendingIncrement

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_AMOUNT_BITS = 32
"""A larger increment is sent alone, so that no sum hides an overflow."""
_GRACE_S = 0.005
"""A caller waits this much beyond its deadline, at which its carrier reports a better error."""


class FieldIncrement(Pipeline):
    """One caller's HINCRBY, whose amount is at most `TOTAL_MAX`. A carrier is sent for it."""

    def __init__(self, request: pb.CommandsRequest) -> None:
        super().__init__(request, repeat_writes=True)
        self.call_id = os.urandom(CALL_ID_BYTES)
        self.amount = int(request.commands[0].arguments[3])
        self.deadline = 0.0
        self.carrier: _Carrier | None = None
        self.later = 0
        """The sum of the increments that follow this one in its carrier."""
        self.is_alone = self.amount.bit_length() > _AMOUNT_BITS
        self.has_ended: asyncio.Future[None] | None = None

    @property
    def can_resume(self) -> bool:
        """Whether `run` can be called again after an uncertain outcome, to complete the write."""
        return self.carrier is None or self.carrier.can_resume

    @property
    def may_have_applied(self) -> bool:
        """Whether an attempt may have written something."""
        return self.carrier is not None

    async def run(self, cluster: ClusterConnection, timeout_s: float) -> list[Any]:
        """Return the field's new number, or the KVError, as the only element of a list."""
        loop = asyncio.get_running_loop()
        self.deadline = loop.time() + timeout_s
        if self.carrier is None:
            await self._ride(cluster, timeout_s)
        elif not isinstance(self.carrier.result, int):
            running = self.carrier.start(cluster, timeout_s)
            await asyncio.wait((running,), timeout=timeout_s + _GRACE_S)
        result = None if self.carrier is None else self.carrier.result
        if isinstance(result, int):
            return [result - self.later]
        if result is not None:
            return [deepcopy(result)]
        why = WAS_CLOSED if cluster.is_closed else "timed out waiting for a response"
        return self.conclude(cluster, [(Unavailable if self.carrier is None else Uncertain)(why)])

    async def _ride(self, cluster: ClusterConnection, timeout_s: float) -> None:
        """Wait until a carrier with this increment has ended."""
        _, key, field, _ = self.request.commands[0].arguments
        writer = cluster.commands.field_writers.of((self.request.keyspace, key, field))
        self.has_ended = ended = asyncio.get_running_loop().create_future()
        writer.waiting.append((self.amount, self))
        if len(writer.waiting) == 1:  # The increments of this pass of the loop share a carrier.
            ended.get_loop().call_soon(_send_next, cluster, writer)
        try:
            await asyncio.wait(
                (ended, cluster.closed), timeout=timeout_s + _GRACE_S, return_when="FIRST_COMPLETED"
            )
        finally:
            if ended.cancel():
                writer.waiting = [each for each in writer.waiting if each[1] is not self]

    def is_like(self, other: FieldIncrement) -> bool:
        """Return whether one carrier can hold both increments."""
        own, its = self.request, other.request
        has_same_ttl = (own.ttl_ms, own.expires_ms) == (its.ttl_ms, its.expires_ms)
        return self is other or (has_same_ttl and not (self.is_alone or other.is_alone))


class _Carrier(Pipeline):
    """The request that stores a writer's new total."""

    def __init__(self, pending: PendingIncrement[FieldIncrement]) -> None:
        request = deepcopy(pending.riders[0].request)
        request.commands[0].arguments[3] = b"%d" % pending.added
        super().__init__(request, repeat_writes=True)
        self.call_id, self.pending = os.urandom(CALL_ID_BYTES), pending
        self.result: int | KVError | None = None
        self._task: asyncio.Task[None] | None = None
        later = pending.added
        for rider in pending.riders:
            later -= rider.amount
            rider.carrier, rider.later = self, later

    def start(self, cluster: ClusterConnection, timeout_s: float) -> asyncio.Task[None]:
        """Run the request unless it is running. Cancelling a caller does not end it."""
        if self._task is None or self._task.done():
            self.result, self._task = None, cluster.spawn(self._store(cluster, timeout_s))
        return self._task

    async def _store(self, cluster: ClusterConnection, timeout_s: float) -> None:
        (self.result,) = await self.run(cluster, timeout_s)

    def _describe(self, attempt: pb.Attempt, began: int) -> None:
        super()._describe(attempt, began)
        attempt.increment_id, attempt.total = self.pending.write_id, int(self.pending.value)


def _send_next(cluster: ClusterConnection, writer: CounterWriter[FieldIncrement]) -> None:
    """Start a carrier for the first of the waiting increments, unless one is in flight."""
    if writer.in_flight is not None or not writer.waiting or cluster.is_closed:
        return
    waiting, now = writer.waiting, asyncio.get_running_loop().time()
    writer.waiting = [*takewhile(lambda each: waiting[0][1].is_like(each[1]), waiting)]
    rest, deadline = waiting[len(writer.waiting) :], max(x.deadline for _, x in writer.waiting)
    wall_ms = cluster.engine.clock.wall_ms(now)
    pending = writer.next_write(wall_ms, os.urandom, 1_000 * (deadline - now))
    assert pending is not None
    writer.waiting += rest
    _start(cluster, writer, _Carrier(pending), deadline, may_reissue=True)


def _start(
    cluster: ClusterConnection,
    writer: CounterWriter[FieldIncrement],
    carrier: _Carrier,
    deadline: float,
    *,
    may_reissue: bool,
) -> None:
    def on_done(_: object) -> None:
        error = carrier.result
        refusal = error if isinstance(error, InvalidRequest) and not cluster.is_closed else None
        if may_reissue and refusal is not None and refusal.reason is Reason.WRITER_EXPIRED:
            pending = writer.reissue(cluster.engine.clock.wall_ms(loop.time()), os.urandom)
            _start(cluster, writer, _Carrier(pending), deadline, may_reissue=False)
            return
        riders = writer.end(may_count=True)
        # A node of an earlier release ignores the total, and counts the amount as its own.
        if not (isinstance(error, int) and carrier.request.attempt.increment_id):
            writer.retire()
        waiting = [x for x in riders if x.has_ended is not None and not x.has_ended.done()]
        if refusal is not None and len(riders) > 1:  # The error may concern only some of them.
            for rider in riders:
                rider.carrier, rider.is_alone = None, True
            writer.waiting[:0] = [(rider.amount, rider) for rider in waiting]
        else:
            for rider in waiting:
                assert rider.has_ended is not None
                rider.has_ended.set_result(None)
        _send_next(cluster, writer)

    loop = asyncio.get_running_loop()
    carrier.start(cluster, max(0, deadline - loop.time())).add_done_callback(on_done)
