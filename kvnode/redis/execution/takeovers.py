"""The two sides of taking over a command whose client has given up (kvnode.redis.state.orphans)."""

from __future__ import annotations

from kvnode.redis.execution.resends import may_write
from kvnode.redis.execution.table import Command
from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.replies import CommandError, Encoded, Reply
from kvnode.redis.state.orphans import Result, Work
from kvnode.redis.state.session import Session
from kvnode.redis.values.buffer import NOT_APPLIED

_REPLY_DROPPED = "the transaction ran for a connection that has closed, and its replies are lost"


def work_of(session: Session, command: Command | None, arguments: list[bytes]) -> Work | None:
    """Return the work of a command that is about to run, unless another cannot do it instead."""
    if command is None or session.watch is not None:
        return None
    context, queued = (session.sharing_group, session.protocol), session.transaction
    if queued is None:
        is_script = command.group == "scripts"
        return Work(context, [arguments]) if is_script or may_write(command) else None
    is_usual = not queued.has_error and queued.keyspace == session.keyspace
    return Work(context, queued.commands) if command.name == "EXEC" and is_usual else None


def take_over(session: Session, work: Work) -> Steps[Result | None]:
    """Wait for an orphan that does the same work, and return its result, or None to run it here."""
    while (orphan := session.host.orphans.find(work)) and not session.client.has_given_up:
        yield from wait(orphan.has_ended.wait())
        if (result := orphan.result) and not (orphan.is_taken.is_set() or session.client.has_gone):
            orphan.is_taken.set()
            session.transaction = None
            session.follow_ups += result.follow_ups
            result.follow_ups.clear()
            return result
        if session.client.has_gone:
            break
    return None


def hand_over(session: Session, reply: Reply) -> Steps[None]:
    """End the session's orphan. It must still hold its latches."""
    orphan, session.orphan = session.orphan, None
    assert orphan is not None
    if isinstance(reply, Encoded) and not reply:
        reply = CommandError(_REPLY_DROPPED, "UNCERTAIN")
    is_applied = not (isinstance(reply, CommandError) and reply.code in NOT_APPLIED)
    result = Result(reply, session.follow_ups) if is_applied else None
    yield from session.host.orphans.end(orphan, result)
