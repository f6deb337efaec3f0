"""Applies a batch of conditional operations to the state of one key, as a pure function.

Invariants:
- An operation that has a receipt gets the recorded answer, and is not applied again.
- Every write that succeeds gets a receipt. So does a retry that fails, because a delayed attempt of
  the same operation could otherwise still succeed.
- Each write's version exceeds the previous version and the horizon, whatever the clock says.
- A member's version does not depend on when it is proposed. Reads show a member's newest version,
  so the failed proposal of a node that has resumed would otherwise undo a later plain write.
- A value that has expired is removed by a change of state, so that a proposer with a slower clock
  cannot find it again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, assert_never

from kvnode.core.constants import EXPIRES_MS_MAX
from kvnode.core.requests.conditional.register import Register
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.versions.receipts import Receipt, encode_receipt, find_receipt, trim_receipts
from kvproto.formats.conditional import (
    NUMBER_MAX,
    NUMBER_MIN,
    Action,
    Condition,
    ConditionalRequest,
    ConditionalResult,
    Verdict,
)
from kvproto.formats.expiry import NEVER, stored_expiry

_NUMBER_DIGITS = len(str(NUMBER_MAX))


class Attempt(NamedTuple):
    """One attempt of a conditional operation."""

    write_id: bytes
    timestamp: int
    request: ConditionalRequest
    at_ms: int = 0
    """If set, the attempt judges the key's expiry by this time (kvnode.core.base.moment)."""


class AppliedBatch(NamedTuple):
    """The result of applying a batch."""

    state: Register
    is_changed: bool
    results: list[ConditionalResult]
    """The result of each attempt. They may be returned only once `state` is chosen."""


def apply_batch(
    state: Register,
    batch: Sequence[Attempt],
    *,
    now_ms: int,
    default_ttl_ms: int,
    has_feed: bool = False,
) -> AppliedBatch:
    """Apply the attempts in order.

    Args:
        state: The key's current state.
        batch: The attempts.
        now_ms: The proposer's wall-clock time.
        default_ttl_ms: The keyspace's TTL, or 0 if it has none.
        has_feed: Whether a removed value's expiry time stays, so that the change feed can report
            the cause.
    """
    before, results = state, []
    judged_ms = (batch and batch[0].at_ms) or now_ms
    state = _as_of(state, judged_ms, has_feed)
    for attempt in batch:
        if (at_ms := attempt.at_ms or now_ms) > judged_ms:
            state, judged_ms = _as_of(state, at_ms, has_feed), at_ms
        state, result = _apply(state, attempt, now_ms, default_ttl_ms)
        results.append(result)
    if state is before:
        return AppliedBatch(state, False, results)
    receipts, horizon = trim_receipts(state.receipts, state.horizon, now_ms)
    return AppliedBatch(Register(*state[:3], horizon, receipts), True, results)


def _as_of(state: Register, now_ms: int, has_feed: bool) -> Register:
    """Return the state without a value that has expired."""
    if not is_expired(state, now_ms):
        return state
    return state._replace(value=None, expires_ms=state.expires_ms if has_feed else 0)


def is_expired(state: Register, now_ms: int) -> bool:
    """Return whether the key has a value whose TTL has passed."""
    return state.value is not None and 0 < state.expires_ms <= now_ms


def _apply(
    state: Register, attempt: Attempt, now_ms: int, default_ttl_ms: int
) -> tuple[Register, ConditionalResult]:
    request = attempt.request
    if request.action is Action.READ:
        return state, _showing(state, Verdict.WON)
    if (receipt := find_receipt(state.receipts, attempt.write_id)) is not None:
        is_sum = request.action is Action.ADD and receipt.verdict == Verdict.WON
        number = b"%d" % receipt.number if is_sum else None
        return state, ConditionalResult(Verdict(receipt.verdict), receipt.version, number)
    total = _sum(state.value, request.amount) if request.action is Action.ADD else 0
    wins = total is not None and _holds(request, state)
    if not wins and request.is_first:
        return state, _showing(state, Verdict.UNRECORDED)
    if is_forgotten(state, attempt):
        return state, ConditionalResult(Verdict.FORGOTTEN, state.horizon)
    if not wins:
        result = _showing(state, Verdict.FAILED)
        return state._replace(receipts=_with_receipt(state, attempt, result, 0)), result
    version = next_version(state, attempt, 0 if request.is_raw else now_ms)
    number = b"%d" % total if request.action is Action.ADD and total is not None else None
    value = request.value if request.action is Action.PUT else number
    expires_ms = 0 if value is None else _expiry(request, state, now_ms, default_ttl_ms)
    result = ConditionalResult(Verdict.WON, version, number)
    receipts = _with_receipt(state, attempt, result, total or 0)
    return Register(value, version, expires_ms, state.horizon, receipts), result


def is_forgotten(state: Register, attempt: Attempt) -> bool:
    """Return whether the receipt of an earlier attempt of this operation may have been dropped."""
    return attempt.timestamp <= state.horizon


def next_version(state: Register, attempt: Attempt, now_ms: int) -> int:
    """Return the version, which is also the timestamp, of a successful write."""
    return max(now_ms << LOGICAL_BITS, attempt.timestamp, state.version + 1, state.horizon + 1)


def _holds(request: ConditionalRequest, state: Register) -> bool:
    match request.condition:
        case Condition.NONE:
            return True
        case Condition.ABSENT:
            return state.value is None
        case Condition.PRESENT:
            return state.value is not None
        case Condition.VERSION:
            return state.value is not None and state.version == request.version
        case Condition.EQUALS:
            return state.value == request.expected
    assert_never(request.condition)


def _sum(value: bytes | None, amount: int) -> int | None:
    """Return `value` plus `amount`, or None if that is not an integer within the limits."""
    if value is None:
        return amount
    digits = value.removeprefix(b"-")
    if len(digits) > _NUMBER_DIGITS or not digits.isdigit():
        return None
    total = int(value) + amount
    return total if NUMBER_MIN <= total <= NUMBER_MAX else None


def _expiry(request: ConditionalRequest, state: Register, now_ms: int, default_ttl_ms: int) -> int:
    keeps_expiry = request.keep_ttl or (request.action is Action.ADD and not request.ttl_ms)
    if keeps_expiry and state.value is not None:
        return state.expires_ms
    if request.is_ttl_absolute and request.ttl_ms:
        return stored_expiry(request.ttl_ms)
    ttl_ms = request.ttl_ms or default_ttl_ms
    return 0 if ttl_ms in (0, NEVER) else min(now_ms + ttl_ms, EXPIRES_MS_MAX)


def _showing(state: Register, verdict: Verdict) -> ConditionalResult:
    if state.value is None:
        return ConditionalResult(verdict)
    return ConditionalResult(verdict, state.version, state.value, state.expires_ms)


def _with_receipt(
    state: Register, attempt: Attempt, result: ConditionalResult, number: int
) -> bytes:
    receipt = Receipt(attempt.write_id, attempt.timestamp, result.verdict, result.version, number)
    return state.receipts + encode_receipt(receipt)
