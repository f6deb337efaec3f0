"""Mutants of client operations: their outcomes, retries and scheduling."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from kvclient._routing import attempts as client_attempts
from kvclient._routing import direct_reads as client_direct
from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient._sessions import session as client_session
from kvnode.core import backlog
from kvnode.core.messages import (
    ErrorCode,
    Event,
    Failure,
    Instant,
    Outcome,
)
from kvnode.core.quorum.direct import DirectReader
from kvnode.core.quorum.write_op import WriteOp
from tests.sim.planted import Place, mutant

# ---- outcomes ------------------------------------------------------------------------------------


@mutant("uncertain called not applied by the node", breaks="6-not-applied-unseen", seed=2)
def _node_says_not_applied() -> Sequence[Place]:
    """A write that some owners may hold is said to be nowhere."""
    uncertain = WriteOp.uncertain

    def broken(self: WriteOp, why: str, now: Instant) -> Failure:
        failure = uncertain(self, why, now)
        return failure._replace(code=ErrorCode.UNAVAILABLE, outcome=Outcome.NOT_APPLIED)

    return [(WriteOp, "uncertain", broken)]


@mutant("a retry turns uncertain into not applied", breaks="6-not-applied-unseen", seed=3)
def _retry_forgets() -> Sequence[Place]:
    """The client believes its last attempt, and forgets what the ones before may have done."""
    note = client_attempts._note

    def broken(operation: Operation, *args: Any) -> None:
        operation.may_have_applied = False
        note(operation, *args)

    return [(client_attempts, "_note", broken)]


@mutant("a retry under another name", breaks="5-read-is-current", seed=8)
def _retry_renamed() -> Sequence[Place]:
    """Each attempt of a write is a write of its own."""
    send = client_attempts.Attempts._send

    def broken(self: client_attempts.Attempts, operation: Operation, *args: Any) -> None:
        if operation.attempts and operation.is_put:
            operation.write_id = operation.write_id[8:] + operation.write_id[:8]
        send(self, operation, *args)

    return [(client_attempts.Attempts, "_send", broken)]


@mutant("a retry of an increment counts again", breaks="5-counts-are-whole", seed=1)
def _increment_renamed() -> Sequence[Place]:
    """Each attempt of an increment is one of another writer."""
    send = client_attempts.Attempts._send

    def broken(self: client_attempts.Attempts, operation: Operation, *args: Any) -> None:
        if operation.attempts and operation.kind is kinds.COUNTER_TOTAL:
            writer = int.from_bytes(operation.write_id[:8]) + 1
            operation.write_id = writer.to_bytes(8) + operation.write_id[8:]
        send(self, operation, *args)

    return [(client_attempts.Attempts, "_send", broken)]


@mutant("a session that remembers nothing", breaks="5-session-goes-on", seed=11)
def _session_forgets() -> Sequence[Place]:
    """Operations go out with the context of no earlier one."""
    return [(client_session.Session, "recall", lambda self, *place: (b"", b""))]


# ---- direct (one-hop) reads ----------------------------------------------------------------


@mutant("one owner's word is the answer", breaks="5-direct-is-agreed", seed=1)
def _one_word() -> Sequence[Place]:
    """A client takes what the first owner holds, and waits for no other."""
    return [(client_direct.DirectReads, "is_settled", lambda self, operation, now: True)]


@mutant("an owner in doubt vouches for its record", breaks="5-unproven-says-so", seed=22)
def _doubt_vouches() -> Sequence[Place]:
    """A node tells digests of whatever it can read."""
    return [(DirectReader, "_is_authoritative", lambda self, key, keyspace, epoch: True)]


# ---- turns ---------------------------------------------------------------------------------------


@mutant("what is too much for a turn waits whole", breaks="9-heard-in-time", seed=30)
def _waits_whole() -> Sequence[Place]:
    """An event that needs more than a turn reads is put aside as it is, each time."""

    def broken(
        events: Iterable[Event], waits: Callable[[Event], bool]
    ) -> tuple[list[Event], list[Event]]:
        found = [(event, waits(event)) for event in events]
        return [one for one, late in found if not late], [one for one, late in found if late]

    return [(backlog, "split", broken)]
