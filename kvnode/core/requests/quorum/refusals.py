"""Refuses operations that cannot succeed, before they have any effect.

Each refusal has an error code and gives the reason. A refused write is certainly `not applied`.
Checks that need the stored record or the disk's state are in kvnode.core.replica.replica.
"""

from __future__ import annotations

from kvnode.core.constants import OVERLOADED_RETRY_MS
from kvnode.core.messages.events import ClientGet, ClientWrite, ErrorCode, Failure, Instant, Outcome
from kvnode.core.settings import Limits
from kvnode.core.versions.hlc import LOGICAL_BITS, HybridClock, Timestamp
from kvproto.formats.reasons import Reason

CLOCK_IS_OFF = "this node's clock differs from the cluster's time, so it coordinates no requests"


def refuse(
    request: ClientGet | ClientWrite,
    *,
    in_flight: int,
    limits: Limits,
    now: Instant,
    clock_is_off: bool,
) -> Failure | None:
    """Return the failure for an operation that this node cannot start now, or None."""
    if in_flight >= limits.operations_in_flight:
        text = f"node overloaded: {in_flight:,} operations are in progress"
        return refused(request, ErrorCode.OVERLOADED, text, retry_after_ms=OVERLOADED_RETRY_MS)
    if now >= request.deadline_us:
        return refuse_late(request, "the deadline passed before the operation started")
    if clock_is_off:
        return refused(request, ErrorCode.UNAVAILABLE, CLOCK_IS_OFF, reason=Reason.WRONG_CLOCK)
    return None


def refuse_late(request: ClientGet | ClientWrite, text: str) -> Failure:
    """Return the failure for an operation that was not started before its deadline."""
    is_read = isinstance(request, ClientGet)
    return refused(request, ErrorCode.TIMEOUT if is_read else ErrorCode.UNAVAILABLE, text)


def refuse_skew(
    request: ClientWrite, clock: HybridClock, *, wall_ms: int, limits: Limits
) -> Failure | None:
    """Return the failure for a write whose timestamp is too far in the future, or None.

    The code is UNAVAILABLE and not INVALID_REQUEST. Clients use the cluster's time, so this node's
    clock may be the one that is behind, and the write may succeed on another node.
    """
    if not clock.is_too_far(Timestamp(request.timestamp), wall_ms):
        return None
    ahead = (request.timestamp >> LOGICAL_BITS) - wall_ms
    text = (
        f"the write's timestamp is {ahead:,} ms ahead of this node's clock; max_skew_ms allows "
        f"{limits.max_skew_ms:,}"
    )
    return refused(request, ErrorCode.UNAVAILABLE, text)


def refused(
    request: ClientGet | ClientWrite,
    code: ErrorCode,
    text: str,
    *,
    retry_after_ms: int = 0,
    reason: Reason = Reason.OTHER,
) -> Failure:
    """Return the failure for an operation that had no effect. A write is `not applied`."""
    outcome = Outcome.NONE if isinstance(request, ClientGet) else Outcome.NOT_APPLIED
    return Failure(request.id, code, outcome, text, retry_after_ms, (), reason)
