"""MULTI, EXEC and WATCH.

A transaction is a pipeline whose commands are all checked first, and whose keys are latched
together. Its writes wait for one commit. kvnode.redis.isolation.watching adds the checks that
follow WATCH.
"""

from __future__ import annotations

from functools import partial
from time import monotonic

from kvnode.redis.execution.admission import admit, claim
from kvnode.redis.execution.dispatch import waves_of
from kvnode.redis.execution.resends import may_write, without_resend
from kvnode.redis.execution.table import ALL_KEYS, READS, Allowed, Availability, command
from kvnode.redis.isolation.queued_keys import queued_keys
from kvnode.redis.isolation.runs import require_complete, run_buffered
from kvnode.redis.isolation.watching import run_transaction, watch_keys
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.replies import NULL_ARRAY, OK, CommandError, Encoded, Reply, encode
from kvnode.redis.state.session import Session, Transaction
from kvnode.redis.state.watch import WATCH_BYTES_MAX
from kvnode.redis.typed.lists.takers import claim_popped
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
    if watch is not None and watch.is_full:
        why = f"the reads since WATCH, which EXEC repeats, exceed {WATCH_BYTES_MAX:,} bytes"
        raise CommandError(f"Transaction discarded because of: {why}", "EXECABORT")
    if watch is not None and watch.has_changed:
        return NULL_ARRAY
    queued = yield from queued_keys(session, transaction.commands, watch)
    session.latches.needs_majority = watch is not None or queued.has_script
    yield from take_latches(session, queued.latches)
    assert session.whole is not None
    if queued.growing:
        claim(session, transaction.size)
        admit(session, queued.growing)
    # A refused command would not stop the later ones, so a transaction must finish from here on.
    session.whole.is_decided = session.whole.must_finish = True
    keyspace = session.keyspace

    def attempt() -> Steps[Reply]:
        session.keyspace = keyspace  # An earlier attempt may have run SELECT.
        run = partial(_run, transaction, session)
        reply = yield from run_transaction(session, watch, transaction.commands, run)
        yield from claim_popped(session)
        return reply

    uses_reads = watch is not None or transaction.may_read
    return (yield from run_buffered(session, attempt, uses_reads=uses_reads))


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
    "deleted again. Until a typed key has a summary on which the replicas agree, as at its first "
    "WATCH, the time grows with the number of its members.",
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


def _run(transaction: Transaction, session: Session) -> Steps[Reply]:
    session.may_block = False
    try:
        return (yield from _run_waves(transaction, session))
    finally:
        session.may_block = True


def _run_waves(transaction: Transaction, session: Session) -> Steps[Reply]:
    """Run all commands. Their replies are encoded at once, which reveals and bounds their size."""
    host, size, turn_end = session.host, 0, monotonic() + _TURN_S
    limit, pieces = host.limits.client_bytes, Encoded([b"*%d\r\n" % len(transaction.commands)])
    for wave in waves_of(session, transaction.commands):
        session.client.hold(transaction.size + size)
        replies = yield from wave.run(session, is_latched=True)
        for call, reply in zip(wave.calls, replies, strict=True):
            require_complete(
                session, reply, is_write=bool(call.command and may_write(call.command))
            )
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


def _encoded(reply: Reply, protocol: int) -> bytes:
    parts: list[bytes] = []
    encode(reply, protocol, parts)
    return b"".join(parts)
