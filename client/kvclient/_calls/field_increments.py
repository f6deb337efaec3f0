"""Sends the increments of hashes' fields, which `kvclient._routing.increments` queues.

A request has the client's running total for the field, and can therefore be repeated at any node.
For a float it has only the write id, because the amount depends on how the node rounds the sum.

Invariant: after a request has failed, the field gets a new writer id. The next total would
otherwise revive an uncertain increment, even after its caller has removed the field.
"""

from __future__ import annotations

import asyncio
import os
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

from kvclient._base.key_names import Entry
from kvclient._base.ttl import TTL
from kvclient._calls.commands import argument_bytes, request_of, set_lifetime
from kvclient._calls.pipeline import Pipeline
from kvclient._calls.validation import ttl_milliseconds
from kvclient._routing.increments import Carrier, Increment
from kvclient._routing.retry import WAS_CLOSED
from kvclient.errors import KVError, Unavailable, Uncertain
from kvproto import kv_pb2 as pb
from kvproto.policy.command_retries import CALL_ID_BYTES

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection

_BY_FLOAT = b"HINCRBYFLOAT"
_AMOUNT_BITS = 32
"""A larger increment is sent alone, so that no sum hides an overflow."""
_GRACE_S = 0.005
"""A caller waits this much beyond its deadline, at which its request reports a better error."""


class FieldIncrement(Pipeline):
    """One caller's HINCRBYFLOAT, or HINCRBY of at most `TOTAL_MAX`. A carrier is sent for it."""

    def __init__(self, request: pb.CommandsRequest, ttl: TTL) -> None:
        super().__init__(request, repeat_writes=True)
        self.call_id = os.urandom(CALL_ID_BYTES)
        self._ttl_ms = ttl_milliseconds(ttl)
        self._increment = self._new_increment()

    def _new_increment(self) -> Increment:
        command, key, field, by = self.request.commands[0].arguments
        name, amount = Entry(key, field), 0 if command == _BY_FLOAT else int(by)
        increment = Increment(self.request.keyspace, name, amount, ttl_ms=self._ttl_ms)
        increment.group = command, self.request.keep_ttl
        increment.is_alone = command == _BY_FLOAT or amount.bit_length() > _AMOUNT_BITS
        return increment

    @property
    def can_resume(self) -> bool:
        """Whether `run` can be called again after an uncertain outcome, to complete the write."""
        carried = self._increment.carried
        sent = carried and carried.carrier.request
        return not sent or bool(sent.can_resume)

    @property
    def may_have_applied(self) -> bool:
        """Whether an attempt may have written something."""
        return self._increment.carried is not None

    async def run(self, cluster: ClusterConnection, timeout_s: float) -> list[Any]:
        """Return the command's reply, or the KVError, as the only element of a list."""
        loop = asyncio.get_running_loop()
        if self.may_have_applied:
            increment = self._increment.resumed()
        else:
            increment = self._increment = self._new_increment()
        increment.sender = _FieldSender(cluster, self.request)
        increment.deadline = loop.time() + timeout_s
        increment.waiter = ended = loop.create_future()
        try:
            cluster.engine.increments.join(increment, loop.time())
            await asyncio.wait(
                (ended, cluster.closed), timeout=timeout_s + _GRACE_S, return_when="FIRST_COMPLETED"
            )
        finally:
            increment.is_done = True
        if not ended.done():
            why = WAS_CLOSED if cluster.is_closed else "timed out waiting for a response"
            error = Uncertain if self.may_have_applied else Unavailable
            return self.conclude(cluster, [error(why)])
        if increment.error is not None:
            return [deepcopy(increment.error)]
        is_float = self.request.commands[0].arguments[0] == _BY_FLOAT
        return [(float if is_float or b"." in increment.shown else int)(increment.shown)]


class _FieldSender:
    """Runs the carriers of an `IncrementQueue` as commands, on the terms of a caller's request."""

    def __init__(self, cluster: ClusterConnection, call: pb.CommandsRequest) -> None:
        self._cluster, self._call = cluster, call

    def submit(self, carrier: Carrier, now: float) -> None:
        """Run a carrier's request, unless it is running. Cancelling a caller does not end it."""
        first = carrier.original or carrier
        if (request := first.request) is None:
            request = first.request = _Total(carrier, self._call)
            first.timestamp = self._cluster.engine.clock.tick(now)
        if request.task is None or request.task.done():
            request.task = self._cluster.spawn(
                request.run(self._cluster, max(0, carrier.deadline - now))
            )
        request.task.add_done_callback(partial(self._on_done, carrier, request))

    def finish(self, increment: Increment, error: KVError | None = None) -> None:
        """Wake the caller of an increment."""
        if not increment.is_done and increment.waiter is not None:
            increment.is_done, increment.error = True, error
            increment.waiter.set_result(None)

    def _on_done(self, carrier: Carrier, request: _Total, task: asyncio.Task[list[Any]]) -> None:
        if self._cluster.is_closed or task.cancelled() or carrier.waiter is None:
            return
        if isinstance(result := task.result()[0], KVError):
            carrier.error = result
        else:
            carrier.shown = argument_bytes(result)
        carrier.ends_total = bool(carrier.error)
        carrier.waiter.set_result(carrier)
        self._cluster.engine.increments.send_waiting(task.get_loop().time())


class _Total(Pipeline):
    """The request that stores a writer's new total."""

    def __init__(self, carrier: Carrier, call: pb.CommandsRequest) -> None:
        command, key, field, by = call.commands[0].arguments
        amount = by if command == _BY_FLOAT else carrier.added
        request = request_of(carrier.keyspace, [(command, key, field, amount)])
        set_lifetime(request, carrier.ttl_ms)
        request.keep_ttl = call.keep_ttl
        super().__init__(request, repeat_writes=True)
        self.call_id = os.urandom(CALL_ID_BYTES)
        self._write_id, self._total = carrier.write_id, int(carrier.value or 0)
        self.task: asyncio.Task[list[Any]] | None = None

    def _describe(self, attempt: pb.Attempt, began: int) -> None:
        super()._describe(attempt, began)
        attempt.increment_id, attempt.total = self._write_id, self._total
        attempt.allows_fraction = True
