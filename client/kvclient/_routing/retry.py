"""Decides whether a refused operation is retried and after what delay, or with which error it
fails.

The functions are pure and concern one operation each.

Invariants:
- A write is reported as `not applied` only if none of its attempts can have been applied.
- No attempt starts after the deadline.

See Brooker, "Exponential Backoff And Jitter" (2015).
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from kvclient import errors
from kvclient._routing.kinds import COUNTER_TOTAL
from kvclient._routing.operation import ConnectionState, Operation
from kvclient.bounds import Bounds
from kvclient.errors import KVError, Reply, with_reason
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import REACHED, REFUSED, code_of
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.policy.counter_writers import writer_end_ms


class Code(IntEnum):
    """The reason for a refusal. The numbers are those of `ErrorCode` in kv.proto."""

    UNSPECIFIED = 0
    INVALID_REQUEST = 1
    UNKNOWN_KEYSPACE = 2
    UNAVAILABLE = 3
    UNCERTAIN = 4
    TIMEOUT = 5
    OVERLOADED = 6
    STORAGE_FULL = 7
    CORRUPT_DATA = 8
    UNAUTHENTICATED = 9
    PERMISSION_DENIED = 10
    STALE_EPOCH = 11
    INTERNAL = 12
    CURSOR_EXPIRED = 13


FINAL: dict[Code, type[KVError]] = {
    Code.INVALID_REQUEST: errors.InvalidRequest,
    Code.UNKNOWN_KEYSPACE: errors.UnknownKeyspace,
    Code.UNAUTHENTICATED: errors.Unauthenticated,
    Code.PERMISSION_DENIED: errors.PermissionDenied,
}
"""Error codes that every other node would return too, so the operation is not retried."""

ELSEWHERE: dict[Code, type[KVError]] = {
    Code.STORAGE_FULL: errors.StorageFull,
    Code.CORRUPT_DATA: errors.CorruptData,
}
"""Error codes that another node, even one that is down now, might not return. The operation is
retried elsewhere, and fails only when every node has refused it.
"""

EFFECT_POSSIBLE = frozenset({Code.UNCERTAIN, Code.TIMEOUT, Code.INTERNAL, Code.UNSPECIFIED})
"""A write refused with one of these codes may have been applied, whatever its outcome field
says.
"""

_RETRY_SHARE = 0.75
"""A resumed write is retried until its age is this share of the time for which it is recognised."""

WAS_CLOSED = "the client was closed"


@dataclass(frozen=True, slots=True)
class Refusal:
    """A node's error response to one attempt."""

    code: Code
    message: str
    is_uncertain: bool = False
    retry_after_ms: int = 0
    replies: tuple[Reply, ...] = ()
    reason: Reason = Reason.OTHER

    @property
    def is_quorum_unreachable(self) -> bool:
        """Whether the coordinator failed only because too few replicas were reachable.

        This is no sign of overload, and another coordinator may be able to reach them.
        """
        if self.code is Code.UNCERTAIN:
            return not any(code_of(reply.answer) == REFUSED for reply in self.replies)
        return self.code is Code.UNAVAILABLE

    @property
    def is_wrong_clock(self) -> bool:
        """Whether the node refuses every request, because its clock is wrong."""
        return self.reason is Reason.WRONG_CLOCK

    def as_error(self, kind: type[KVError], operation: Operation) -> KVError:
        """Return an error of the operation that has this refusal's message and reason."""
        return with_reason(kind(self.message, replies=operation.replies), self.reason)

    def reached(self) -> frozenset[str]:
        """Return the nodes that responded to the coordinator.

        In a network partition they are on the coordinator's side, so they would probably fail too.
        """
        return frozenset(reply.node for reply in self.replies if reply.answer in REACHED)


_UNANSWERED = Refusal(Code.TIMEOUT, "timed out waiting for a response")


def is_in_doubt(operation: Operation) -> bool:
    """Return whether some attempt of this write may have been applied. If so, an error from another
    attempt does not prove that the write failed.
    """
    return operation.may_have_applied or (operation.kind.is_write and bool(operation.others))


def is_in_flight(operation: Operation) -> bool:
    """Return whether a node has been sent an attempt of this operation, and has not responded."""
    connection = operation.connection
    is_awaited = connection is not None and operation.id in connection.unanswered
    return is_awaited or bool(operation.others)


def error_now(
    operation: Operation, refusal: Refusal, *, nodes: int, now: float, retry_s: float = 0.0
) -> KVError | None:
    """Return the error if a refusal is final, or None if the operation should be retried.

    `nodes` is the number of nodes available. `operation.refused` already includes the refusing
    node. `retry_s` is how long a retry may take under overload. A write that has less time left
    fails now, because an unanswered retry would make its outcome uncertain.
    """
    final = FINAL.get(refusal.code)
    if final is errors.PermissionDenied and is_in_doubt(operation):
        return errors.denied_in_doubt(refusal.message, operation.replies)
    if final is not None and is_in_doubt(operation):
        return refusal.as_error(errors.Uncertain, operation)
    if final is not None:
        return _final_error(operation, refusal)
    if is_in_doubt(operation):
        return None
    if refusal.code in ELSEWHERE and len(operation.refused) >= nodes:
        return _refused_everywhere(operation, refusal)
    if operation.kind.is_optional and refusal.is_quorum_unreachable and not refusal.is_wrong_clock:
        return _known(operation, refusal)
    is_overload = refusal.code is Code.OVERLOADED
    needed_s = retry_s if operation.kind.is_write and not operation.timeout_s else 0.0
    if is_overload and now + max(needed_s, refusal.retry_after_ms / 1000) >= operation.deadline:
        return overloaded(operation, refusal)
    return None


def _final_error(operation: Operation, refusal: Refusal) -> KVError:
    is_typed = refusal.code is Code.INVALID_REQUEST and refusal.reason is Reason.WRONG_TYPE
    is_wrong_type = is_typed or refusal.reason is Reason.IS_COLLECTION
    error = refusal.as_error(errors.WrongType if is_wrong_type else FINAL[refusal.code], operation)
    if is_typed:
        advice = "use its handle, such as db.hash(key) or db.list(key)"
        error.args = (f"{error}; {advice}",)
    return error


def overloaded(operation: Operation, refusal: Refusal) -> KVError:
    """Return an `Overloaded` error with the retry delay that the node requested."""
    after = refusal.retry_after_ms / 1000
    return errors.Overloaded(refusal.message, retry_after=after, replies=operation.replies)


def comes_too_late(operation: Operation, now: float, bounds: Bounds) -> bool:
    """Return whether a put that has certainly not been applied is too close to its deadline to
    retry.

    The response to a retry would come too late, which would make the outcome uncertain.
    """
    if not operation.attempts or not operation.kind.is_write or operation.may_have_applied:
        return False
    return operation.deadline - now < bounds.last_attempt_ms / 1000


def error_at_deadline(operation: Operation) -> KVError:
    """Return the error for an operation whose deadline has passed."""
    refusal: Refusal | None = operation.failure
    pending = is_in_flight(operation)
    may_apply = operation.kind.is_write and (operation.may_have_applied or pending)
    if refusal is not None and refusal.code in FINAL and not may_apply:
        # Report the non-retryable error. The operation was only waiting for another attempt, which
        # would have got the same error.
        return _final_error(operation, refusal)
    if operation.kind.is_write:
        if may_apply:
            return (refusal or _UNANSWERED).as_error(errors.Uncertain, operation)
        return _known(operation, refusal)
    # A read without a quorum is retried until its deadline, so a retry is in flight only by chance.
    code = refusal.code if refusal else None
    if code is Code.TIMEOUT or (pending and code is not Code.UNAVAILABLE):
        return (refusal or _UNANSWERED).as_error(errors.Timeout, operation)
    return _known(operation, refusal)


def limit_resumed(write: Operation, wall_ms: int, max_skew_ms: int, now: float) -> KVError | None:
    """Return the error if a resumed write is too old to be sent. Otherwise shorten its deadline, so
    that its retries end while the nodes still recognise it.
    """
    began_ms, kept_ms = write.timestamp >> LOGICAL_BITS, max_skew_ms
    if write.flags & COUNTER_TOTAL.flag:
        kept_ms = min(kept_ms, writer_end_ms(int.from_bytes(write.write_id[:8])) - began_ms)
    age_ms = wall_ms - began_ms
    write.deadline = min(write.deadline, now + (_RETRY_SHARE * kept_ms - age_ms) / 1000)
    return errors.too_late_to_resolve(age_ms, kept_ms)


def error_unsent(
    operation: Operation, why: str = "timed out before the request could be sent"
) -> KVError:
    """Return the error for an operation that was never sent."""
    kind = errors.Unavailable if operation.kind.is_write else errors.Timeout
    return kind(why, replies=operation.replies)


def _refused_everywhere(operation: Operation, refusal: Refusal) -> KVError:
    outcome: errors.Outcome = "not applied" if operation.kind.is_write else None
    kind = ELSEWHERE[refusal.code]
    return kind(refusal.message, outcome=outcome, replies=operation.replies)


def _known(operation: Operation, refusal: Refusal | None) -> KVError:
    """Return the error for a timed-out operation that certainly had no effect."""
    if (
        refusal is None
        and operation.connection is not None
        and operation.connection.state is ConnectionState.READY
    ):
        return error_unsent(operation)
    if refusal is None:
        last = "".join(f"; {reply.node}: {reply.answer}" for reply in operation.replies[-1:])
        message = f"no node could be reached before the timeout{last}"
        return errors.Unavailable(message, replies=operation.replies)
    if refusal.code in ELSEWHERE:
        return _refused_everywhere(operation, refusal)
    if refusal.code is Code.OVERLOADED:
        return overloaded(operation, refusal)
    return refusal.as_error(errors.Unavailable, operation)
