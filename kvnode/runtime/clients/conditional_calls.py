"""Runs conditional calls for callers that are not on a client's stream.

A caller that supplies a write id gets one attempt and its raw verdict. For any other caller, the
node follows the client's rules of kvproto.formats.conditional, so that only WON and FAILED are
returned, and UNSUITABLE for a raw request. The executor submits the first attempt together with the
rest of its batch, and only a call that this attempt does not end needs a task.

Invariants:
- Only the first attempt under a write id is marked as such, and it is submitted once.
- A call takes a new write id only if no attempt under the old one can succeed.
- Once an attempt may have taken effect, the call ends with a verdict or as an `UnresolvedWrite`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.core.messages.events import (
    ClientWrite,
    ErrorCode,
    Failure,
    Instant,
    Outcome,
    PutResult,
    Result,
)
from kvnode.core.writes.conditional import Conditional
from kvnode.runtime.clients.batches import Submitter
from kvnode.runtime.clients.requests import Caller, ConditionalCall, Decision, UnresolvedWrite
from kvnode.runtime.clients.validation import expired, rejection
from kvproto.formats.conditional import Action, MalformedConditional, Verdict, decode_result

_ATTEMPTS_MAX = 16
_FIRST_BACKOFF_S, _LONGEST_BACKOFF_S = 0.005, 0.25
_TRANSIENT = (ErrorCode.UNCERTAIN, ErrorCode.UNAVAILABLE, ErrorCode.OVERLOADED)
_OUTRUN = "other writes to the key kept overtaking this one: try again"
_FORGOTTEN = "the key's receipts no longer show whether it was applied"


def first_attempt(call: ConditionalCall) -> Conditional:
    """Return the operation with which a call begins."""
    if call.write_id is None and call.request.action is not Action.READ:
        return Conditional.of(call.request._replace(is_first=True))
    return Conditional.of(call.request)


def decision_in(result: Result) -> Decision | Failure:
    """Decode the core's result of an attempt."""
    if isinstance(result, Failure):
        return result
    assert isinstance(result, PutResult)
    try:
        return Decision(*decode_result(result.number), result.context)
    except MalformedConditional as exc:  # The result came from another node.
        return Failure(result.id, ErrorCode.UNCERTAIN, Outcome.UNCERTAIN, str(exc), 0, ())


def final_decision(call: ConditionalCall, first: Decision | Failure) -> Decision | None:
    """Return a call's response if a first attempt has decided it, and otherwise None."""
    if isinstance(first, Failure):
        return None
    if call.write_id is not None:
        return first
    if first.verdict is Verdict.UNRECORDED:
        return first._replace(verdict=Verdict.FAILED)  # There was no other attempt.
    return None if first.verdict is Verdict.FORGOTTEN else first


class ConditionalRunner:
    """Sends the further attempts of conditional calls.

    Args:
        submitter: Passes an attempt to the core.
        new_timestamp: Returns a timestamp from the node's hybrid clock.
        now_us: The monotonic clock.
        why_closed: Returns why the node rejects new operations, or "".
    """

    def __init__(
        self,
        submitter: Submitter,
        *,
        new_timestamp: Callable[[], int],
        now_us: Callable[[], Instant],
        why_closed: Callable[[], str],
    ) -> None:
        self._submitter = submitter
        self._new_timestamp = new_timestamp
        self._now_us = now_us
        self._why_closed = why_closed

    async def finish(
        self,
        call: ConditionalCall,
        write: ClientWrite,
        caller: Caller,
        first: Decision | Failure,
        is_too_late: Callable[[int], bool],
    ) -> Decision | Failure:
        """Finish a call whose first attempt, `write`, has had the result `first`.

        `is_too_late` says whether the write must not be repeated with a new timestamp.
        """
        if call.request.action is Action.READ:
            return await self._read(write, caller, first)
        if call.write_id is None:
            return await self._write(call, write, caller, first, is_too_late)
        return _unresolved(write, first) if _is_uncertain(first) else first

    async def _read(
        self, write: ClientWrite, caller: Caller, result: Decision | Failure
    ) -> Decision | Failure:
        if _is_uncertain(result):
            result = await self._retry(write, caller, result)
        if isinstance(result, Decision):
            return result
        code = ErrorCode.UNAVAILABLE if result.code is ErrorCode.UNCERTAIN else result.code
        return result._replace(code=code, outcome=Outcome.NONE)

    async def _write(
        self,
        call: ConditionalCall,
        write: ClientWrite,
        caller: Caller,
        result: Decision | Failure,
        is_too_late: Callable[[int], bool],
    ) -> Decision | Failure:
        for number in range(_ATTEMPTS_MAX):
            if number:
                result = await self._attempt(write, caller)
            if isinstance(result, Failure):
                return (
                    await self._resolve(write, caller, result) if _is_uncertain(result) else result
                )
            if (decision := final_decision(call, result)) is not None:
                return decision
            timestamp = max(self._new_timestamp(), result.version + 1)
            if is_too_late(timestamp):
                return expired(write)
            write = write._replace(write_id=os.urandom(WRITE_ID_BYTES), timestamp=timestamp)
        return rejection(write, ErrorCode.UNAVAILABLE, _OUTRUN)

    async def _resolve(
        self, write: ClientWrite, caller: Caller, first: Failure
    ) -> Decision | Failure:
        """Find out whether a write took effect, after its first attempt ended as uncertain."""
        result = await self._retry(_as_retry(write), caller, first)
        if isinstance(result, Decision) and result.verdict in (Verdict.WON, Verdict.FAILED):
            return result
        if result is not first:
            why = _FORGOTTEN if isinstance(result, Decision) else result.message
            first = first._replace(message=f"{first.message}; a retry did not resolve that: {why}")
        return _unresolved(write, first)

    async def _retry(
        self, write: ClientWrite, caller: Caller, result: Decision | Failure
    ) -> Decision | Failure:
        """Repeat an attempt while it fails for a transient reason, and return the last result."""
        for number in range(_ATTEMPTS_MAX):
            if isinstance(result, Decision) or result.code not in _TRANSIENT or self._why_closed():
                break
            backoff_s = min(_FIRST_BACKOFF_S * 2**number, _LONGEST_BACKOFF_S)
            backoff_s = max(backoff_s, result.retry_after_ms / 1_000)
            if self._now_us() + 1e6 * backoff_s >= write.deadline_us:
                break
            await asyncio.sleep(backoff_s)
            result = await self._attempt(write, caller)
        return result

    async def _attempt(self, write: ClientWrite, caller: Caller) -> Decision | Failure:
        return decision_in(await self._submitter.run(write, caller))


def _is_uncertain(result: Decision | Failure) -> bool:
    return isinstance(result, Failure) and result.outcome is Outcome.UNCERTAIN


def _as_retry(write: ClientWrite) -> ClientWrite:
    assert isinstance(write.operation, Conditional)
    request = write.operation.request._replace(is_first=False)
    return write._replace(operation=Conditional.of(request))


def _unresolved(write: ClientWrite, failure: Decision | Failure) -> UnresolvedWrite:
    assert isinstance(failure, Failure)
    unresolved = UnresolvedWrite(*failure)
    unresolved.write_id, unresolved.timestamp = write.write_id, write.timestamp
    return unresolved
