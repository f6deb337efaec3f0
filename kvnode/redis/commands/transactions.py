"""MULTI, EXEC and WATCH.

A transaction is a pipeline whose commands are all checked first, and whose keys are latched
together. kvnode.redis.isolation.watching adds the checks that follow WATCH.
"""

from __future__ import annotations

from functools import partial
from time import monotonic

from kvnode.redis.execution.admission import admit, claim
from kvnode.redis.execution.dispatch import waves_of
from kvnode.redis.execution.resends import without_resend
from kvnode.redis.execution.table import ALL_KEYS, READS, Allowed, Availability, command
from kvnode.redis.isolation.locks import Locks
from kvnode.redis.isolation.queued_keys import queued_keys
from kvnode.redis.isolation.watching import run_watched, watch_keys
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.replies import OK, CommandError, Encoded, Reply, encode
from kvnode.redis.state.session import Session, Transaction
from kvnode.redis.values.latching import take_latches

_TURN_S = 0.003
"""How long EXEC runs commands that need no waiting, before it lets other connections run."""
_KEPT_REPLY_BYTES = 128
"""A reply of up to this size is kept even after the replies of an EXEC have reached their limit."""


@command("MULTI", 1, allowed=Allowed.IN_MULTI)
def multi(session: Session, _: list[bytes]) -> Reply:
    """Queue the following commands until EXEC."""
    if session.transaction is not None:
        raise CommandError("MULTI calls can not be nested")
    session.transaction = Transaction(session.keyspace)
    return OK


@command(
    "EXEC",
    1,
    allowed=Allowed.IN_MULTI,
    availability=Availability.AS_QUEUED,
    differences="The commands, and their replies, are each limited to `client_bytes`.",
)
def exec_(session: Session, _: list[bytes]) -> Steps[Reply]:
    """Run the queued commands, unless one of them was refused."""
    transaction, session.transaction = session.transaction, None
    if transaction is None:
        raise CommandError("EXEC without MULTI")
    watch = session.end_watch()
    if transaction.has_error:
        raise CommandError("Transaction discarded because of previous errors.", "EXECABORT")
    queued = yield from queued_keys(session, transaction.commands, watch)
    yield from take_latches(session, queued.latches)
    assert session.whole is not None
    if queued.growing:
        claim(session, transaction.size)
        admit(session, queued.growing)
    # A refused command would not stop the later ones, so a transaction must finish from here on.
    session.whole.is_decided = session.whole.must_finish = True
    run = partial(_run, transaction)
    if watch is None:
        return (yield from run(session, None))
    return (yield from run_watched(session, watch, transaction.commands, queued.written, run))


@command("DISCARD", 1, allowed=Allowed.IN_MULTI)
def discard(session: Session, _: list[bytes]) -> Reply:
    """Drop the queued commands."""
    if session.transaction is None:
        raise CommandError("DISCARD without MULTI")
    session.transaction = None
    session.end_watch()
    return OK


@command(
    "WATCH", -2, keys=ALL_KEYS, roles=READS, allowed=Allowed.IN_MULTI,
    availability=Availability.MAJORITY,
    differences="EXEC finds changes by comparing, so it misses a key that was created and "
    "deleted again. Without a summary on which the replicas agree, as at a key's first WATCH, it "
    "covers only the first and the last 256 members of a hash, set, list or other typed key, and "
    "those that the connection then reads.",
)  # fmt: skip
def watch_(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Make the next EXEC fail if one of the keys changes."""
    if session.transaction is not None:
        raise CommandError("WATCH inside MULTI is not allowed")
    yield from watch_keys(session, arguments[1:])
    return OK


@command("UNWATCH", 1)
def unwatch(session: Session, _: list[bytes]) -> Reply:
    """Forget the watched keys."""
    session.end_watch()
    return OK


def _run(transaction: Transaction, session: Session, locks: Locks | None) -> Steps[Reply]:
    session.may_block, session.locks = False, locks
    try:
        return (yield from _run_waves(transaction, session, locks))
    finally:
        session.may_block, session.locks = True, None


def _run_waves(transaction: Transaction, session: Session, locks: Locks | None) -> Steps[Reply]:
    """Run all commands. Their replies are encoded at once, which reveals and bounds their size."""
    host, size, turn_end = session.host, 0, monotonic() + _TURN_S
    limit, pieces = host.limits.client_bytes, Encoded([b"*%d\r\n" % len(transaction.commands)])
    for wave in waves_of(session, transaction.commands):
        session.client.hold(transaction.size + size)
        if locks is not None:
            yield from _keep(locks, has_begun=size > 0)
        for reply in (yield from wave.run(session, is_latched=True)):
            data = _encoded(
                without_resend(reply) if transaction.may_write else reply, session.protocol
            )
            if size + len(data) > limit and len(data) > _KEPT_REPLY_BYTES:
                text = f"the command ran, but the replies of EXEC must be at most {limit:,} bytes"
                data = _encoded(CommandError(text), session.protocol)
            if session.id in host.sessions:  # Otherwise no limit counts the replies any longer.
                pieces.append(data)
                size += len(data)
            else:
                pieces.clear()
        if monotonic() > turn_end:
            yield from sleep(0)
            turn_end = monotonic() + _TURN_S
    return pieces


def _keep(locks: Locks, *, has_begun: bool) -> Steps[None]:
    try:
        yield from locks.keep()
    except CommandError as error:
        if not has_begun:
            raise
        raise CommandError(f"only some of the commands ran: {error}", "UNCERTAIN") from None


def _encoded(reply: Reply, protocol: int) -> bytes:
    parts: list[bytes] = []
    encode(reply, protocol, parts)
    return b"".join(parts)
