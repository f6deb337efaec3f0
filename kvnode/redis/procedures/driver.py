"""Performs the steps of running commands (kvnode.redis.procedures.steps).

The requests that all connections of one caller make in one pass of the event loop form one batch of
the executor. They therefore share replication messages and syncs, as the operations of a frame do.
Each connection continues as soon as its own requests are answered. Equal reads of a typed key in
one batch are made once. That read begins after all were requested, so it is recent enough.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any

from kvnode.core.base.commits import commit_around
from kvnode.core.constants import FRAME_OPERATIONS_MAX
from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.redis.procedures.latch_waits import LatchWaits
from kvnode.redis.procedures.steps import AsNode, LatchWait, Steps, Traced
from kvnode.runtime.access.principals import ANYBODY, CALLER
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.requests import (
    Caller,
    Read,
    Request,
    Response,
    ScanResult,
    Write,
)

_SMALL_VALUE_BYTES = 4 << 10
"""Values of up to this size do not count towards the limit on the values of running steps."""
THIS_NODE = Caller(ANYBODY, share="the node's Redis commands")
_REPEATS_MAX = 16
"""The most flushes after which one request is started again."""


class Run:
    """A generator that has been started and has not returned."""

    __slots__ = ("amend", "caller", "missing", "on_done", "responses", "steps", "value_bytes")

    def __init__(self, steps: Steps[Any], caller: Caller, on_done: Callable[[Any], None]) -> None:
        self.steps, self.caller, self.on_done = steps, caller, on_done
        self.responses: list[Response | None] = []
        self.missing = self.value_bytes = 0
        self.amend: Callable[[Request], Request] | None = None
        """Set if its caller has given up during a pause, to change each request not yet started."""


class _Batch:
    """The requests of one caller, and for each the run and the position that it belongs to."""

    __slots__ = ("caller", "owners", "repeats", "requests", "sharers")

    def __init__(self, caller: Caller, repeats: int = 0) -> None:
        self.caller, self.repeats = caller, repeats
        self.requests: list[Request] = []
        self.owners: list[tuple[Run, int]] = []
        self.sharers: dict[int, list[tuple[Run, int]]] = {}
        """By the position of a read, the further runs that get its response."""

    def amend(self) -> None:
        """Let each run change its requests."""
        for position, (run, _) in enumerate(self.owners):
            if run.amend is not None:
                self.requests[position] = run.amend(self.requests[position])

    def is_given_up(self, start: int, position: int) -> bool:
        """Return whether the caller of a request has given up during a pause of the process."""
        return self.owners[start + position][0].amend is not None

    def share_reads(self) -> None:
        """Keep only the first of equal reads of a header or a member."""
        requests, owners = self.requests, self.owners
        self.requests, self.owners = [], []
        positions: dict[Read, int] = {}
        for request, owner in zip(requests, owners, strict=True):
            if type(request) is Read and (request.with_header or request.collection):
                position = positions.setdefault(request, len(self.requests))
                if position < len(self.requests):
                    self.sharers.setdefault(position, []).append(owner)
                    continue
            self.requests.append(request)
            self.owners.append(owner)


def _in_scope(request: Request, caller: Caller) -> Request:
    """Return a request with its caller's level and region, unless it needs a certain level."""
    if request.consistency:
        return request
    return request._replace(consistency=caller.consistency, region=request.region or caller.region)


class Driver:
    """Runs the commands of all Redis connections of a node.

    Args:
        executor: Runs the requests.
        fail: Stops the node because of a bug.
        value_bytes_max: Limits the values that have been read for steps that are still waiting for
            other responses. Further reads fail as overloaded, except for the first one of a step.
    """

    def __init__(
        self, executor: Executor, fail: Callable[[BaseException], None], value_bytes_max: int
    ) -> None:
        self._free_bytes = value_bytes_max
        self._executor = executor
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self._batches: dict[int, _Batch] = {}
        """The batches that have not been started, by the identity of their `Caller`."""
        self._latch_waits = LatchWaits(self._wake)
        self._woken: list[Run] = []
        """The runs whose wait for latches has ended. They continue before the batches start."""
        self._is_scheduled = self._is_closed = False
        self._tasks: set[asyncio.Future[Any]] = set()
        self.running = 0
        """The number of generators that have not returned."""

    def run(self, steps: Steps[Any], caller: Caller, on_done: Callable[[Any], None]) -> Run:
        """Run a generator to its end. `on_done` gets its result, possibly before this returns."""
        self.running += 1
        self._resume(run := Run(steps, caller, on_done), steps.send, None)
        return run

    def close(self) -> None:
        """Abandon the commands that wait for a coroutine, now or later, because the node stops."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()

    def _resume(self, run: Run, resume: Callable[[Any], Any], value: Any) -> None:
        try:
            step = resume(value)
            while step == []:
                step = run.steps.send([])
        except StopIteration as done:
            result = done.value
        else:
            if type(step) is list:
                self._enqueue(run, step, run.caller)
            elif type(step) is LatchWait:
                self._latch_waits.add(step, run)
            elif type(step) is AsNode:
                self._enqueue(run, step.requests, THIS_NODE)
            elif type(step) is Traced:
                self._enqueue(run, step.requests, run.caller._replace(trace=step.trace))
            elif isinstance(step, asyncio.Future):
                step.add_done_callback(partial(self._on_awaited, run))
            else:
                self._await(run, step)
            return
        self.running -= 1
        run.on_done(result)

    def _enqueue(self, run: Run, requests: list[Request], caller: Caller) -> None:
        assert requests, "a step needs at least one request"
        if run.caller.consistency or run.caller.region:
            requests = [_in_scope(each, run.caller) for each in requests]
        if (batch := self._batches.get(id(caller))) is None:
            batch = self._batches[id(caller)] = _Batch(caller)
            self._schedule()
        run.missing = len(requests)
        run.responses = [None] * run.missing
        batch.requests += requests
        for place in range(run.missing):
            batch.owners.append((run, place))

    def _wake(self, run: Run) -> None:
        self._woken.append(run)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._start_batches)

    def _start_batches(self) -> None:
        try:
            woken, self._woken = self._woken, []
            for run in woken:
                self._resume(run, run.steps.send, None)
            batches, self._batches, self._is_scheduled = self._batches, {}, False
            if self._woken:
                self._schedule()
            for batch in batches.values():
                if self._executor.check_pause() < math.inf:
                    batch.amend()
                if len(batch.requests) > 2:
                    batch.share_reads()
                start = 0
                while start < len(batch.requests):
                    start = self._start(batch, start)
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._fail(exc)

    def _start(self, batch: _Batch, start: int) -> int:
        """Start as many requests as a frame takes, but no part of a commit. Return their end."""
        before, after = commit_around(batch.requests, start + FRAME_OPERATIONS_MAX)
        end = before if before > start else after
        self._executor.start(
            batch.requests[start:end],
            batch.caller,
            partial(self._on_response, batch, start),
            partial(batch.is_given_up, start),
        )
        return end

    def _on_response(self, batch: _Batch, start: int, position: int, response: Response) -> None:
        position += start
        if type(response) is Failure and self._repeat_if_flushed(batch, position, response):
            return
        run, place = batch.owners[position]
        self._deliver(run, place, response)
        for run, place in batch.sharers.get(position, ()):
            self._deliver(run, place, response)

    def _deliver(self, run: Run, place: int, response: Response) -> None:
        size = 0
        if type(response) is GetResult:
            size = len(response.value or b"")
        elif type(response) is ScanResult:
            size = sum([len(row.value) for row in response.rows])
        if size > _SMALL_VALUE_BYTES:
            if run.value_bytes and size > self._free_bytes:
                text = "node overloaded: the values that Redis commands are reading fill its memory"
                response = Failure(0, ErrorCode.OVERLOADED, Outcome.NONE, text, 0, ())
            else:
                run.value_bytes += size
                self._free_bytes -= size
        run.responses[place] = response
        run.missing -= 1
        if not run.missing:
            self._free_bytes += run.value_bytes
            run.value_bytes = 0
            self._resume(run, run.steps.send, run.responses)

    def _repeat_if_flushed(self, batch: _Batch, position: int, failure: Failure) -> bool:
        """Start a request again if a flush has ended its generation. Return whether it did."""
        request = batch.requests[position]
        if failure.code is not ErrorCode.UNKNOWN_KEYSPACE or failure.outcome is Outcome.UNCERTAIN:
            return False
        if type(request) is Write and request.commit:  # Its command starts again as a whole.
            return False
        keyspace = self._executor.validator.topology.keyspace(request.keyspace)
        if keyspace is None or not keyspace.flushed or batch.repeats >= _REPEATS_MAX:
            return False
        again = _Batch(batch.caller, batch.repeats + 1)
        again.requests, again.owners = [request], [batch.owners[position]]
        again.sharers[0] = batch.sharers.get(position, [])
        self._start(again, 0)
        return True

    def _await(self, run: Run, work: Coroutine[Any, Any, Any]) -> None:
        if self._is_closed:  # The event loop may end before it could cancel another task.
            work.close()
            self._abandon(run)
            return
        context = Context()
        context.run(CALLER.set, run.caller.principal)
        task = self._loop.create_task(work, context=context)
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_awaited, run))

    def _abandon(self, run: Run) -> None:
        self.running -= 1
        run.steps.close()

    def _on_awaited(self, run: Run, task: asyncio.Future[Any]) -> None:
        self._tasks.discard(task)
        try:
            if task.cancelled():
                self._abandon(run)
            elif (error := task.exception()) is not None:
                self._resume(run, run.steps.throw, error)
            else:
                self._resume(run, run.steps.send, task.result())
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._fail(exc)
