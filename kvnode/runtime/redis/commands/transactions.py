"""MULTI, EXEC and DISCARD. A transaction is a pipeline whose commands are all checked first."""

from __future__ import annotations

import asyncio
from time import monotonic

from kvnode.runtime.redis.dispatch import waves_of
from kvnode.runtime.redis.replies import OK, CommandError, Encoded, Reply, encode
from kvnode.runtime.redis.session import Session, Transaction
from kvnode.runtime.redis.steps import Steps, wait
from kvnode.runtime.redis.table import Allowed, Availability, command

_TURN_S = 0.003
"""How long EXEC runs commands that need no waiting, before it lets other connections run."""
_KEPT_REPLY_BYTES = 128
"""A reply of up to this size is kept even after the replies of an EXEC have reached their limit."""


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
    "some of them. The commands, and their replies, are each limited to `client_bytes`.",
)
def exec_(session: Session, _: list[bytes]) -> Steps[Reply]:
    """Run the queued commands, unless one of them was refused."""
    transaction, session.transaction = session.transaction, None
    if transaction is None:
        raise CommandError("EXEC without MULTI")
    if transaction.has_error:
        raise CommandError("Transaction discarded because of previous errors.", "EXECABORT")
    session.may_block = False
    try:
        return (yield from _run(session, transaction))
    finally:
        session.may_block = True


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


def _run(session: Session, transaction: Transaction) -> Steps[Reply]:
    """Run all commands. Their replies are encoded at once, which reveals and bounds their size."""
    host, size, turn_end = session.host, 0, monotonic() + _TURN_S
    limit, pieces = host.limits.client_bytes, Encoded([b"*%d\r\n" % len(transaction.commands)])
    for wave in waves_of(session, transaction.commands):
        session.client.hold(transaction.size + size)
        for reply in (yield from wave.run(session)):
            data = _encoded(reply, session.protocol)
            if size + len(data) > limit and len(data) > _KEPT_REPLY_BYTES:
                text = f"the command ran, but the replies of EXEC must be at most {limit:,} bytes"
                data = _encoded(CommandError(text), session.protocol)
            if session.id in host.sessions:  # Otherwise no limit counts the replies any longer.
                pieces.append(data)
                size += len(data)
            else:
                pieces.clear()
        if monotonic() > turn_end:
            yield from wait(asyncio.sleep(0))
            turn_end = monotonic() + _TURN_S
    return pieces


def _encoded(reply: Reply, protocol: int) -> bytes:
    parts: list[bytes] = []
    encode(reply, protocol, parts)
    return b"".join(parts)
