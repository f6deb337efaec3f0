"""Mutants of client operations: their outcomes, retries and scheduling."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from kvclient._routing import attempts as client_attempts
from kvclient._routing import direct_reads as client_direct
from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient._sessions import session as client_session
from kvnode.core.messages.events import (
    ErrorCode,
    Event,
    Failure,
    Instant,
    Outcome,
)
from kvnode.core.requests.quorum.direct import DirectReader
from kvnode.core.requests.quorum.write_op import WriteOp
from kvnode.core.turns import backlog
from kvproto.formats.reasons import Reason
from tests.sim.bugs.planted import Place, mutant

# ---- outcomes ------------------------------------------------------------------------------------


@mutant("a node reports uncertain as not applied", breaks="6-not-applied-unseen", seed=2)
def _uncertain_reported_as_not_applied() -> Sequence[Place]:
    """A coordinator reports a write as not applied although some replicas may have stored it."""
    uncertain = WriteOp.uncertain

    def broken(self: WriteOp, why: str, now: Instant, reason: Reason = Reason.OTHER) -> Failure:
        failure = uncertain(self, why, now, reason)
        return failure._replace(code=ErrorCode.UNAVAILABLE, outcome=Outcome.NOT_APPLIED)

    return [(WriteOp, "uncertain", broken)]


@mutant("a retry turns uncertain into not applied", breaks="6-not-applied-unseen", seed=3)
def _retry_forgets() -> Sequence[Place]:
    """The client reports only the outcome of its last attempt, although an earlier attempt may have
    applied the write.
    """
    note = client_attempts._note

    def broken(operation: Operation, *args: Any) -> None:
        operation.may_have_applied = False
        note(operation, *args)

    return [(client_attempts, "_note", broken)]


@mutant("a retry with a new write id", breaks="5-read-is-current", seed=8)
def _retry_changes_write_id() -> Sequence[Place]:
    """The client retries a put with a different write id, so replicas treat the retry as a separate
    write.
    """
    send = client_attempts.Attempts._send

    def broken(self: client_attempts.Attempts, operation: Operation, *args: Any) -> None:
        if operation.attempts and operation.is_put:
            operation.write_id = operation.write_id[8:] + operation.write_id[:8]
        send(self, operation, *args)

    return [(client_attempts.Attempts, "_send", broken)]


@mutant("a retry of an increment counts again", breaks="5-counts-are-whole", seed=1)
def _retry_changes_writer_id() -> Sequence[Place]:
    """The client retries an increment with a different writer id, so the counter can add it
    twice.
    """
    send = client_attempts.Attempts._send

    def broken(self: client_attempts.Attempts, operation: Operation, *args: Any) -> None:
        if operation.attempts and operation.kind is kinds.COUNTER_TOTAL:
            writer = int.from_bytes(operation.write_id[:8]) + 1
            operation.write_id = writer.to_bytes(8) + operation.write_id[8:]
        send(self, operation, *args)

    return [(client_attempts.Attempts, "_send", broken)]


@mutant("a session that remembers nothing", breaks="5-session-goes-on", seed=11)
def _session_forgets() -> Sequence[Place]:
    """A session sends every operation without the causal context of its earlier operations."""
    return [(client_session.Session, "recall", lambda self, *place: (b"", b""))]


# ---- direct (one-hop) reads ----------------------------------------------------------------


@mutant("a direct read trusts one replica", breaks="5-direct-is-agreed", seed=1)
def _direct_read_of_one_replica() -> Sequence[Place]:
    """A client that reads directly from the replicas returns the first response, without waiting
    for r matching ones.
    """
    return [(client_direct.DirectReads, "is_settled", lambda self, operation, now: True)]


@mutant("an unproven replica answers a direct read", breaks="5-unproven-says-so", seed=30)
def _unproven_answers_direct_read() -> Sequence[Place]:
    """A replica answers a client's direct read as authoritative even if it may be missing
    acknowledged writes.
    """
    return [(DirectReader, "is_authoritative", lambda *_: True)]


# ---- turns ---------------------------------------------------------------------------------------


@mutant("an oversized event is never split", breaks="9-heard-in-time", seed=30)
def _oversized_event_not_split() -> Sequence[Place]:
    """An event that needs more disk reads than one turn of the node allows is postponed as a whole
    every time, instead of being split.
    """

    def broken(
        events: Iterable[Event], waits: Callable[[Event], bool]
    ) -> tuple[list[Event], list[Event]]:
        found = [(event, waits(event)) for event in events]
        return [one for one, late in found if not late], [one for one, late in found if late]

    return [(backlog, "split", broken)]
