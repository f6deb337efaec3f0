"""Gives a transaction or a script its buffer, and decides when it must store nothing.

Invariants:

- A run whose write has failed in the store ends there. Otherwise its commit would lack that write.
- A long script whose client has gone is stopped, unless that would tear it. That client may be
  repeating it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values.buffer import NOT_APPLIED, WriteBuffer, buffer_of, buffered
from kvnode.runtime.clock import now_us

T = TypeVar("T")

LONG_SCRIPT_MS = 1_000
"""A script is stopped if its client has gone, and it has run or waited for this long."""


def run_buffered(
    session: Session, attempt: Callable[[], Steps[T]], *, uses_reads: bool
) -> Steps[T]:
    """Return the result of a run's last attempt, after storing its writes.

    Args:
        session: The run's session, which has taken its latches.
        attempt: Runs the commands.
        uses_reads: As in `WriteBuffer`.

    Raises:
        CommandError: The attempt raised it or the commit failed.
    """
    return buffered(partial(WriteBuffer, session, is_run=True, uses_reads=uses_reads), attempt)


def require_complete(session: Session, reply: Reply, *, is_write: bool) -> None:
    """Raise CommandError if a run must end after a command that has had this reply."""
    if (buffer := buffer_of(session)) is None:
        return
    if buffer.failure is not None:
        raise buffer.failure
    is_transient = isinstance(reply, CommandError) and reply.code in (*NOT_APPLIED, "UNCERTAIN")
    if isinstance(reply, CommandError) and is_transient and is_write and not buffer.has_stored:
        raise reply


def require_client(session: Session) -> None:
    """Raise CommandError if a script is long, has stored nothing, and has no client left."""
    if not session.client.has_gone or ((buffer := buffer_of(session)) and buffer.has_stored):
        return
    if now_us() - session.latches.began_us > 1_000 * LONG_SCRIPT_MS:
        raise CommandError("the script was stopped: its client has gone")
