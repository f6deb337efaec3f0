"""MULTI, EXEC and DISCARD. A transaction is a pipeline whose commands are all checked first."""

from __future__ import annotations

from kvnode.runtime.redis.dispatch import run_in_order
from kvnode.runtime.redis.replies import OK, CommandError, Reply
from kvnode.runtime.redis.session import Session, Transaction
from kvnode.runtime.redis.steps import Steps
from kvnode.runtime.redis.table import Allowed, Availability, command


@command("MULTI", 1, allowed=Allowed.IN_MULTI)
def multi(session: Session, _: list[bytes]) -> Reply:
    """Queue the following commands until EXEC."""
    if session.transaction is not None:
        raise CommandError("MULTI calls can not be nested")
    session.transaction = Transaction()
    return OK


@command(
    "EXEC",
    1,
    allowed=Allowed.IN_MULTI,
    availability=Availability.AS_QUEUED,
    differences="The commands are neither atomic nor isolated. They run as a pipeline does, so "
    "other clients can see some of their effects first, and a node that dies may have run only "
    "some of them.",
)
def exec_(session: Session, _: list[bytes]) -> Steps[Reply]:
    """Run the queued commands, unless one of them was refused."""
    transaction, session.transaction = session.transaction, None
    if transaction is None:
        raise CommandError("EXEC without MULTI")
    if transaction.has_error:
        raise CommandError("Transaction discarded because of previous errors.", "EXECABORT")
    return (yield from run_in_order(session, transaction.commands))


@command("DISCARD", 1, allowed=Allowed.IN_MULTI)
def discard(session: Session, _: list[bytes]) -> Reply:
    """Drop the queued commands."""
    if session.transaction is None:
        raise CommandError("DISCARD without MULTI")
    session.transaction = None
    return OK


@command("UNWATCH", 1, differences="It has no effect, because WATCH is refused.")
def unwatch(_: Session, __: list[bytes]) -> Reply:
    """Forget the watched keys."""
    return OK
