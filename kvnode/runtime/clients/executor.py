"""The entry point for all reads, writes and scans that do not arrive on a client's stream.

The unary gRPC calls and the node's own jobs use it, and so should any further front end. `Executor`
does for these callers what the client library does for its users: it assigns write ids and
timestamps, converts TTLs to expiry times, keeps the totals of counters, and repeats a write that
met a newer timestamp. The operations pass through the same validation, permission checks and
admission control as those of a frame. Scans are limited by the core's scan coordinator instead.

Invariants:
- Every request gets exactly one result. A failure is a result, not an exception.
- A write is reported as not applied only if none of its attempts can have been applied.
- A commit's writes are submitted together or not at all, and are never restamped.
- No write is submitted with a timestamp after its `until`.
- A write is not restamped if its caller has given up during a pause of the process, because the
  newer version may be that caller's next write.
- A request that fails is not retried. Its caller decides whether to try another node. The
  exceptions are a conditional call with an uncertain outcome
  (kvnode.runtime.clients.conditional_calls), and a read or write that waits for suspected nodes
  (kvnode.runtime.clients.batches).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from typing import Any

from kvnode.core.base.commits import commit_of
from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.messages.events import (
    ClientGet,
    ClientWrite,
    ErrorCode,
    Failure,
    GetResult,
    Outcome,
    PutResult,
)
from kvnode.core.messages.scans import ClientList, ListResult
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import MemberKey
from kvnode.core.versions.hlc import HybridClock, Timestamp
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.join import Join
from kvnode.core.writes.operation import Operation
from kvnode.core.writes.put import Put
from kvnode.core.writes.rewrite import Rewrite
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.batches import BatchHost, Op, PendingBatch, Submitter
from kvnode.runtime.clients.conditional_calls import (
    ConditionalRunner,
    decision_in,
    final_decision,
    first_attempt,
)
from kvnode.runtime.clients.increments import IncrementCombiner
from kvnode.runtime.clients.requests import (
    Caller,
    ConditionalCall,
    Decision,
    Read,
    Request,
    Response,
    Write,
    WriteResult,
)
from kvnode.runtime.clients.rights.permits import scan_for_caller
from kvnode.runtime.clients.scans import scan_result
from kvnode.runtime.clients.validation import (
    EXPIRED,
    NOT_IN_COMMIT,
    InvalidOperation,
    Validator,
    expired,
    has_expiry,
)
from kvnode.runtime.clock import wall_ms
from kvnode.runtime.tracing import Tracing
from kvnode.runtime.watchdog import CheckPause, never_paused
from kvproto.formats.conditional import Action, Verdict
from kvproto.formats.expiry import NEVER
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import ms_of_hlc, should_restamp
from kvproto.policy.counter_writers import TOTAL_MAX, is_total
from kvproto.text.formatting import printable

_CANCELLATIONS_S = 0.25
"""The time after a pause in which a node reads the cancellations that were sent during it."""
OnResponse = Callable[[int, Response], None]
"""Receives the position of a request in its batch, and the request's result."""


class Executor:
    """Runs reads, writes and scans with this node as their coordinator.

    `on_written` gets the storage key of each write, before the write's result is reported.
    """

    def __init__(
        self,
        host: BatchHost,
        validator: Validator,
        clock: HybridClock,
        tracing: Tracing,
        check_pause: CheckPause = never_paused,
        on_written: Callable[[bytes], None] = lambda _: None,
    ) -> None:
        self.on_written = on_written
        self.check_pause = check_pause
        self.fail = host.fail
        self.validator = validator
        self.clock = clock
        self.submitter = Submitter(host, tracing, check_pause)
        self._increments = IncrementCombiner(self.submitter, wall_ms)
        self.conditionals = ConditionalRunner(
            self.submitter,
            new_timestamp=lambda: clock.tick(wall_ms()),
            now_us=validator.now_us,
            why_closed=lambda: host.why_closed,
        )

    def validated(self, write: Write) -> ClientWrite:
        """Return the core's form of a write, without running it or checking permissions.

        Raises:
            InvalidOperation: The write is invalid.
        """
        return _Preparer(self.validator, self.clock, 0).write(0, write)

    async def execute(
        self,
        requests: Sequence[Request],
        caller: Caller,
        *,
        timeout_ms: int = 0,
        require_all_valid: bool = False,
    ) -> list[Response]:
        """Run a batch as `start` does, and return its results in the order of the requests."""
        responses: dict[int, Response] = {}
        is_complete = asyncio.Event()

        def collect(position: int, response: Response) -> None:
            responses[position] = response
            if len(responses) == len(requests):
                is_complete.set()

        execution = self.start(
            requests, caller, collect, timeout_ms=timeout_ms, require_all_valid=require_all_valid
        )
        try:
            if requests:
                await is_complete.wait()
        finally:
            execution.cancel()
        return [responses[position] for position in range(len(requests))]

    def start(
        self,
        requests: Sequence[Request],
        caller: Caller,
        on_response: OnResponse,
        is_given_up: Callable[[int], bool] = lambda _: False,
        *,
        timeout_ms: int = 0,
        require_all_valid: bool = False,
    ) -> Execution:
        """Start a batch of requests, and report each result as soon as it is known.

        The requests run concurrently, and each succeeds or fails on its own. A request that must
        see the effect of another belongs in a later batch. The writes of a commit must be
        contiguous, and if one of them is invalid or not permitted, they all fail with its failure.

        Args:
            requests: The reads, writes, conditional calls and scans.
            caller: Determines the permissions, the fair-queuing share and the trace.
            on_response: Called once for each request, possibly before this method returns. It gets
                a `Failure`, or else a `GetResult` for a read, a `WriteResult` for a write, a
                `Decision` for a conditional call and a `ScanResult` for a scan. The failure of a
                conditional write that may have taken effect is an `UnresolvedWrite`.
            is_given_up: Returns whether the caller of the request at a position has given up.
            timeout_ms: The time for the whole batch. 0 means the node's default.
            require_all_valid: If any request is invalid or not permitted, run none of them, and
                report that failure for each.
        """
        token = CALLER.set(caller.principal)
        try:
            ops = _Preparer(self.validator, self.clock, timeout_ms).prepare(requests)
        finally:
            CALLER.reset(token)
        execution = Execution(self, requests, ops, caller, on_response, is_given_up)
        if require_all_valid and (invalid := [op for op in ops if type(op) is Failure]):
            ops = [invalid[0]] * len(ops)
        plain: list[Op] = []
        increments: list[ClientWrite] = []
        for position, op in enumerate(ops):
            if isinstance(op, Failure):
                on_response(position, op)
            elif type(op) is not ClientWrite:
                plain.append(op)
            elif type(op.operation) is Increment and not _has_write_id(requests[position]):
                increments.append(op)
            else:
                plain.append(op)
        if increments:
            self._increments.add(increments, execution)
        if plain:
            execution.submit(plain)
        return execution


class _Preparer:
    """Converts the requests of one batch, which share their start time and their deadline."""

    __slots__ = ("_clock", "_deadline_us", "_now_ms", "_targets", "_timeout_ms", "_validator")

    def __init__(self, validator: Validator, clock: HybridClock, timeout_ms: int) -> None:
        self._validator, self._clock, self._timeout_ms = validator, clock, timeout_ms
        self._now_ms, self._deadline_us = wall_ms(), validator.deadline(timeout_ms)
        self._targets: dict[tuple[str, str, str, int], tuple[Keyspace, Scope | None]] = {}

    def prepare(self, requests: Sequence[Request]) -> list[Op | Failure]:
        """Return for each request the core's operation, or the reason why it must not run."""
        ops: list[Op | Failure] = []
        unchecked: list[Any] = []
        for op_id, request in enumerate(requests, 1):
            try:
                if isinstance(request, Read):
                    ops.append(self._read(op_id, request))
                elif isinstance(request, Write):
                    ops.append(self.write(op_id, request))
                elif isinstance(request, ConditionalCall):
                    ops.append(self.write(op_id, _as_write(request)))
                else:
                    ops.append(scan_for_caller(self._validator, op_id, request, self._timeout_ms))
                    continue
                unchecked.append(ops[-1])
            except InvalidOperation as exc:
                ops.append(Failure(op_id, exc.code, _refused(request), str(exc), 0, (), exc.reason))
        denials: list[Failure] = []
        self._validator.authorize(unchecked, denials)
        for denial in denials:
            ops[denial.id - 1] = denial._replace(outcome=_refused(requests[denial.id - 1]))
        return _failing_commits(requests, ops) if len(unchecked) < len(ops) or denials else ops

    def _target(self, request: Read | Write, needed: int) -> tuple[Keyspace, Scope | None]:
        name = request.keyspace, request.consistency, request.region, needed
        if (target := self._targets.get(name)) is None:
            keyspace = self._validator.keyspace(request.keyspace)
            target = self._targets[name] = keyspace, self._validator.scope(keyspace, *name[1:])
        return target

    def _read(self, op_id: int, request: Read) -> ClientGet:
        keyspace, scope = self._target(request, request.r)
        return self._validator.build_get(
            op_id, keyspace, request.key, request.collection, request.r, self._deadline_us,
            request.context, b"", request.explain, 0, scope, request.with_header,
            request.moment.at_ms, request.is_use, request.with_versions, request.accepts_loss,
            request.match,
        )  # fmt: skip

    def write(self, op_id: int, request: Write) -> ClientWrite:
        """Return the core's operation for a write, or raise InvalidOperation."""
        validator, operation, now_ms = self._validator, request.operation, self._now_ms
        keyspace, scope = self._target(request, request.w)
        if request.ttl_ms or operation.expires_ms or keyspace.ttl_s:
            operation = _copy(operation)  # Its expiry is changed below.
        if request.commit and isinstance(operation, Increment | Conditional):
            raise InvalidOperation(NOT_IN_COMMIT)
        if isinstance(operation, Increment) and not is_total(operation.value):
            amount = printable(operation.value, 32)
            raise InvalidOperation(
                f"the absolute value of 'by' must be at most {TOTAL_MAX:,}, got {amount}"
            )
        default_ttl_ms = 0 if operation.expires_ms else 1_000 * (keyspace.ttl_s or 0)
        if (ttl_ms := request.ttl_ms or default_ttl_ms) and has_expiry(operation):
            # A TTL starts at wall time, because the hybrid clock may be ahead. If the caller gives
            # a timestamp, the TTL starts there, so that all its attempts expire together.
            start_ms = ms_of_hlc(request.timestamp or 0) or now_ms
            operation.expires_ms = min(start_ms + ttl_ms, NEVER)  # type: ignore[misc]
        write_id = os.urandom(WRITE_ID_BYTES) if request.write_id is None else request.write_id
        timestamp = self._clock.tick(now_ms) if request.timestamp is None else request.timestamp
        if 0 < request.until < timestamp:
            raise InvalidOperation(EXPIRED, ErrorCode.TIMEOUT, Reason.ATTEMPT_EXPIRED)
        if type(request.key) is MemberKey and type(operation) in (Put, Rewrite, Join):
            validator.require_timely(request.began_ms or ms_of_hlc(timestamp), now_ms)
        return validator.build_write(
            op_id, keyspace, request.key, request.collection, request.w, self._deadline_us,
            request.context, write_id, timestamp, request.generation, operation, scope,
            request.moment, request.commit, request.starts_by_us,

        )  # fmt: skip


class Execution:
    """A batch of requests that the executor has started."""

    __slots__ = (
        "_executor", "_is_given_up", "_on_response", "_ops", "_requests", "_restamped", "caller",
        "is_cancelled", "running",
    )  # fmt: skip

    def __init__(
        self,
        executor: Executor,
        requests: Sequence[Request],
        ops: list[Op | Failure],
        caller: Caller,
        on_response: OnResponse,
        is_given_up: Callable[[int], bool],
    ) -> None:
        self._executor, self._requests, self._ops = executor, requests, ops
        self._on_response, self._is_given_up = on_response, is_given_up
        self._restamped: set[int] = set()
        self.caller = caller
        self.is_cancelled = False
        self.running: list[PendingBatch | asyncio.Task[Any]] = []

    def cancel(self) -> None:
        """Stop reporting results. Writes that have already been submitted may still be applied."""
        self.is_cancelled = True
        for each in self.running:
            each.cancel()

    def submit(self, ops: Sequence[Op]) -> None:
        """Pass some of the batch's operations to the core."""
        caller, submitter = self.caller, self._executor.submitter
        self.running.append(submitter.submit(ops, caller, caller.traces, self.on_results))

    def on_results(self, results: Sequence[Any]) -> None:
        """Report the core's results, and repeat the writes that met a newer version."""
        if self.is_cancelled:
            return
        repeats = []
        for result in results:
            position = result.id - 1
            if type(result) is GetResult:
                self._on_response(position, result)
            elif type(call := self._requests[position]) is ConditionalCall:
                self._on_first_attempt(position, call, decision_in(result))
            elif type(result) is PutResult and result.newer and self._restamps(position, result):
                if (wait_s := _CANCELLATIONS_S - self._executor.check_pause()) > 0:
                    asyncio.get_running_loop().call_later(wait_s, self.on_results, [result])
                elif isinstance(repeat := self._restamp(position, result), Failure):
                    self._report(position, self._response(position, repeat))
                else:
                    repeats.append(repeat)
            else:
                self._report(position, self._response(position, result))
        if repeats and not self.is_cancelled:
            self.submit(repeats)

    def _report(self, position: int, response: Response) -> None:
        is_unsuitable = type(response) is Decision and response.verdict is Verdict.UNSUITABLE
        if type(op := self._ops[position]) is ClientWrite and not is_unsuitable:
            self._executor.on_written(op.key)
        self._on_response(position, response)

    def _on_first_attempt(
        self, position: int, call: ConditionalCall, result: Decision | Failure
    ) -> None:
        if (decision := final_decision(call, result)) is not None:
            self._report(position, decision)
            return
        write, runner = self._ops[position], self._executor.conditionals
        assert isinstance(write, ClientWrite)
        is_too_late = partial(self._is_too_late, position, call.until)
        task = asyncio.create_task(runner.finish(call, write, self.caller, result, is_too_late))
        task.add_done_callback(partial(self._on_finished, position))
        self.running.append(task)

    def _on_finished(self, position: int, task: asyncio.Task[Decision | Failure]) -> None:
        try:
            if not task.cancelled():
                self._report(position, task.result())
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._executor.fail(exc)

    def _response(self, position: int, result: PutResult | ListResult | Failure) -> Response:
        op = self._ops[position]
        if isinstance(result, PutResult):
            assert isinstance(op, ClientWrite)
            return WriteResult(
                result.context,
                op.timestamp,
                result.acked,
                result.number,
                result.newer,
                result.is_weak,
            )
        if isinstance(result, ListResult):
            assert isinstance(op, ClientList)
            return scan_result(self._executor.validator, op, result)
        if position in self._restamped:
            # Even if the repeat was rejected, the first attempt has been applied.
            return result._replace(code=ErrorCode.UNCERTAIN, outcome=Outcome.UNCERTAIN)
        return result

    def _restamps(self, position: int, result: PutResult) -> bool:
        """Return whether a write is repeated. See restamping in docs/internals/write-path.md."""
        request = self._requests[position]
        assert isinstance(request, Write)
        # A caller that supplies its own timestamp may be retrying.
        is_first = request.timestamp is None and position not in self._restamped
        return not request.commit and should_restamp(
            result.newer, is_explicit=request.operation.is_explicit, is_first_attempt=is_first
        )

    def _restamp(self, position: int, result: PutResult) -> ClientWrite | Failure:
        write, clock, now_ms = self._ops[position], self._executor.clock, wall_ms()
        request = self._requests[position]
        assert isinstance(write, ClientWrite) and isinstance(request, Write)
        clock.observe(Timestamp(result.newer), now_ms)
        write = write._replace(write_id=os.urandom(WRITE_ID_BYTES), timestamp=clock.tick(now_ms))
        self._ops[position] = write
        self._restamped.add(position)
        is_late = write.deadline_us <= self._executor.validator.now_us()
        if is_late or self._is_too_late(position, request.until, write.timestamp):
            return expired(write)
        return write

    def _is_too_late(self, position: int, until: int, timestamp: int) -> bool:
        """Return whether a new timestamp could put a write above its caller's next one."""
        return self._is_given_up(position) or 0 < until < timestamp


def _failing_commits(requests: Sequence[Request], ops: list[Op | Failure]) -> list[Op | Failure]:
    """Return the operations, with a failure for every write of a commit in which one has failed."""
    commits = [*map(commit_of, requests)]
    failed = {
        each: op for each, op in zip(commits, ops, strict=True) if each and type(op) is Failure
    }
    return [
        failed[each]._replace(id=op.id) if each in failed else op
        for each, op in zip(commits, ops, strict=True)
    ]


def _as_write(call: ConditionalCall) -> Write:
    """Return a conditional call in the form that is validated.

    Raises:
        InvalidOperation: The fields that identify an attempt are incomplete.
    """
    if (call.write_id is None) != (call.timestamp is None):
        raise InvalidOperation("a conditional call needs both write_id and timestamp, or neither")
    if call.request.is_first and call.write_id is None:
        raise InvalidOperation("is_first requires a write_id and a timestamp")
    return Write(
        call.keyspace, call.key, first_attempt(call), call.collection,
        write_id=call.write_id, timestamp=call.timestamp, generation=call.generation,
        consistency=call.consistency, region=call.region, until=call.until, moment=call.moment,
    )  # fmt: skip


def _has_write_id(request: Request) -> bool:
    return isinstance(request, Write) and request.write_id is not None


def _copy(operation: Operation) -> Operation:
    if type(operation) is Put:  # `copy` takes ten times as long.
        return Put(
            operation.value, operation.expires_ms, operation.is_explicit, operation.keeps_expiry
        )
    return copy(operation)


def _refused(request: Request) -> Outcome:
    """Return the outcome of a request that has not run."""
    is_write = isinstance(request, Write) or (
        isinstance(request, ConditionalCall) and request.request.action is not Action.READ
    )
    return Outcome.NOT_APPLIED if is_write else Outcome.NONE
