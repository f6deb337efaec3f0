"""Runs the commands that wait to write the same member, or to pop from one set, as one command.

Such commands exclude each other, so each would wait for the disk sync of the one before it. While a
command waits for its latches, similar commands of other connections therefore *join* it. It then
runs once with their combined effect, and each gets the reply that it would have got in its turn.

Invariants:
- The combined command begins after all its commands have, and ends before any of them replies.
- Its commands have the same caller, and so the same rights, level and region.
- An invalid command fails alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer, real
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.session import Joiner, Session

COMBINED: Final = frozenset(("HINCRBY", "HSET", "SADD", "ZADD", "SPOP"))
_AMOUNT_BITS = 32
"""Larger increments run alone, so that any sum of the others fits into one write."""


def group_of(session: Session, name: str, arguments: list[bytes]) -> Hashable | None:
    """Return a value that is equal for commands which can be combined, or None if this cannot."""
    member: Hashable = None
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
                member = ()
            case _:
                pass
    if member is None or session.watch is not None or not session.may_share_calls:
        return None
    return id(session.caller), session.keyspace, name, arguments[1], member


def join(joiners: list[Joiner], arguments: list[bytes]) -> Steps[list[Reply]]:
    """Join a waiting command. Return one reply, or none if this command must run by itself."""
    joiners.append(mine := Joiner(arguments, asyncio.get_running_loop().create_future()))
    replies: list[Reply] = yield mine.replies
    return replies


def run_combined(
    first: list[bytes], joiners: list[Joiner], run: Callable[[list[bytes]], Steps[Reply]]
) -> Steps[Reply]:
    """Run a command for itself and for those that have joined it, and return its own reply."""
    commands = [first, *[each.arguments for each in joiners]]
    arguments, divide = _combine(commands)
    reply = yield from run(arguments)
    if not isinstance(reply, CommandError):
        replies = divide(reply)
    elif reply.code == "ERR":  # Nothing was written, and the error may concern only some of them.
        replies = [(yield from run(first))]
    else:
        replies = [reply] * len(commands)
    for place, joiner in enumerate(joiners, 1):
        joiner.replies.set_result(replies[place : place + 1])
    return replies[0]


def _combine(commands: list[list[bytes]]) -> tuple[list[bytes], Callable[[Any], list[Reply]]]:
    """Return the combined command, and a function that divides its reply among the commands."""
    last, count = commands[-1], len(commands)
    match last[0].upper():
        case b"HINCRBY":
            sums = [*accumulate(int(each[3]) for each in commands)]
            total = sums[-1]
            return [*last[:3], b"%d" % total], lambda end: [end - total + each for each in sums]
        case b"SPOP":  # A reply can also be short after a failure, so only an empty one is final.
            return [*last, b"%d" % count], lambda members: [*members] or [None] * count
        case _:  # The last value stays, and only the first command can have added the member.
            return last, lambda added: [added, *[0] * (count - 1)]
