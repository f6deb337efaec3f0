"""Runs the commands that wait to write the same member, or to pop from one set, as one command.

Such commands exclude each other, so each would wait for the disk sync of the one before it. While a
command waits for its latches, similar commands of other connections therefore join it in a shared
call (kvnode.redis.state.shared_calls). It then runs once with their combined effect, and each gets
the reply that it would have got in its turn.

Invariants:
- The combined commands have the same caller, and so the same rights, level and region.
- An invalid command fails alone, and so does one whose caller has given up.
- No command waits for a leader that may wait beyond that command's deadline.
- A member that was popped under a call id goes to that call, whose retry would find it.
- A retry runs alone, and only that of the first command can find that it has added the member.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any, Final, NamedTuple

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer, real
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.state.shared_calls import ALONE, Alone, Share
from kvnode.redis.state.terms import Attempt

COMBINED: Final = frozenset(("HINCRBY", "HSET", "SADD", "ZADD", "SPOP"))
_AMOUNT_BITS = 32
"""Larger increments run alone, so that any sum of the others fits into one write."""
_DEADLINE_SLACK_US = 20_000
"""Calls with equal timeouts can arrive with deadlines that are slightly out of order."""


class Waiting(NamedTuple):
    """A command that has joined a shared call."""

    arguments: list[bytes]
    attempt: Attempt | None
    session: Session


def join_similar(
    session: Session, name: str, arguments: list[bytes]
) -> Share[Waiting, Reply] | None:
    """Join the call of the commands that can be combined with this one, if any can."""
    member: Hashable = None
    if (attempt := session.terms.attempt) is not None and attempt.total is not None:
        return None  # The client has combined its increments itself.
    if attempt is not None and (attempt.number or attempt.failed_at):
        return None  # Its reply and its write depend on what has happened since its call began.
    with suppress(CommandError):
        match name, arguments[2:]:
            case "HINCRBY", [field, by] if (amount := integer(by)).bit_length() <= _AMOUNT_BITS:
                member = field, amount < 0  # With mixed signs, the sum could hide an overflow.
            case "HSET", [field, value] if len(value) <= session.host.limits.value_bytes:
                member = field
            case "SADD", [element]:
                member = element
            case "ZADD", [score, element]:
                real(score)
                member = element
            case "SPOP", []:
                member = session.terms.identified is None
            case _:
                pass
    if member is None or session.watch is not None or not session.may_share_calls:
        return None
    similar = session.sharing_group, name, arguments[1], member
    deadline_us = session.client.deadline_us + _DEADLINE_SLACK_US
    return session.host.shared_calls.join(
        similar,
        Waiting(arguments, attempt, session),
        lambda waiting: waiting[0].session.client.deadline_us <= deadline_us,
    )


def run_combined(
    session: Session, run: Callable[[list[bytes]], Steps[Reply]], waiting: list[Waiting]
) -> Steps[list[Reply | Alone]]:
    """Run similar commands as one, and return their replies. The first always gets a reply."""
    places = [at for at, x in enumerate(waiting) if not (at and x.session.client.has_given_up)]
    replies = yield from _run_wanted(session, run, [waiting[at] for at in places])
    by_place = dict(zip(places, replies, strict=False))
    return [by_place.get(at, ALONE) for at in range(len(waiting))]


def _run_wanted(
    session: Session, run: Callable[[list[bytes]], Steps[Reply]], waiting: list[Waiting]
) -> Steps[list[Reply | Alone]]:
    """Return the replies of the first commands. The others must run alone."""
    commands = [each.arguments for each in waiting]
    if len(commands) == 1:
        return [(yield from run(commands[0]))]
    arguments, divide = _combine(waiting)
    with session.joined_by([each.attempt for each in waiting]):
        session.terms = session.terms._replace(attempt=_writer(waiting))
        reply = yield from run(arguments)
    is_error = isinstance(reply, CommandError)
    if isinstance(reply, CommandError) and reply.code == "ERR":
        # Nothing was written, and the reason may concern only some of the commands.
        replies: list[Reply | Alone] = [ALONE]
    else:
        replies = [reply] * len(commands) if is_error else divide(reply)
    if replies[0] is ALONE:
        replies[0] = yield from run(commands[0])
    return replies


def _writer(waiting: list[Waiting]) -> Attempt | None:
    """Return the attempt under whose id the combined command writes: the one that takes effect."""
    name, last = waiting[0].arguments[0].upper(), waiting[-1].attempt
    if name == b"SADD":
        return waiting[0].attempt
    return replace(last, is_preceded=True) if last and name in (b"HSET", b"ZADD") else last


def _combine(waiting: list[Waiting]) -> tuple[list[bytes], Callable[[Any], list[Reply | Alone]]]:
    """Return the combined command, and a function that divides its reply among the commands."""
    last, count = waiting[-1].arguments, len(waiting)
    match last[0].upper():
        case b"HINCRBY":
            sums = [*accumulate(int(each.arguments[3]) for each in waiting)]
            total = sums[-1]
            return [*last[:3], b"%d" % total], lambda end: [end - total + each for each in sums]
        case b"SPOP":
            return [*last, b"%d" % count], partial(_divide_members, waiting)
        case _:  # The last value stays, and only the first command can have added the member.
            return last, lambda added: [added, *[0] * (count - 1)]


def _divide_members(waiting: list[Waiting], members: list[bytes]) -> list[Reply | Alone]:
    if not members:  # A reply can also be short after a failure, so only an empty one is final.
        return [None] * len(waiting)
    popped = [x.attempt.popped for x in waiting if x.attempt is not None and x.attempt.call_id]
    return [ALONE if each is None else each for each in popped or members]
