"""The commands that pop members from a sorted set."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from kvnode.redis.commands.sorted_sets.members import members_reply
from kvnode.redis.execution.table import (
    ONE_KEY,
    READS_AND_WRITES,
    Availability,
    Keys,
    command,
    counted_keys,
    has_count_above_one,
)
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer, syntax_error
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.typed.blocking import block, timeout_of
from kvnode.redis.typed.zsets.layout import Scored
from kvnode.redis.typed.zsets.pops import pop, popped_earlier

_AT_MOST_ONCE: Final = (
    "A member goes to at most one taker, and can be lost if a node fails or the client times out "
    "during the command. After a failure, the reply can have fewer members than asked. "
    "If new members land among those popped in the last minute or two, its time grows with these."
)
_BLOCKS: Final = f"{_AT_MOST_ONCE} Waiting clients are not served in the order of their arrival."
_ALL_BUT_LAST: Final = Keys(1, -2, 1)

_popping = partial(command, roles=READS_AND_WRITES, availability=Availability.MAJORITY)
_popping_count = partial(_popping, is_run_if=has_count_above_one)


class _Pop(NamedTuple):
    keys: Sequence[bytes]
    is_from_top: bool
    most: int = 1


@_popping_count("ZPOPMIN", -2, keys=ONE_KEY, differences=_AT_MOST_ONCE)
def zpopmin(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return the members with the lowest scores."""
    return _pop_one_key(session, arguments, is_from_top=False)


@_popping_count("ZPOPMAX", -2, keys=ONE_KEY, differences=_AT_MOST_ONCE)
def zpopmax(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove and return the members with the highest scores."""
    return _pop_one_key(session, arguments, is_from_top=True)


@_popping("BZPOPMIN", -3, keys=_ALL_BUT_LAST, differences=_BLOCKS)
def bzpopmin(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Pop the member with the lowest score from the first key that has one, or wait for one."""
    return _wait_for_one(session, arguments, is_from_top=False)


@_popping("BZPOPMAX", -3, keys=_ALL_BUT_LAST, differences=_BLOCKS)
def bzpopmax(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Pop the member with the highest score from the first key that has one, or wait for one."""
    return _wait_for_one(session, arguments, is_from_top=True)


@_popping_count("ZMPOP", -4, keys=counted_keys(1), differences=_AT_MOST_ONCE)
def zmpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Pop members from the first of several sorted sets that has any."""
    return _nested((yield from _pop_first(session, _parse(arguments[1:]))))


@_popping("BZMPOP", -5, keys=counted_keys(2), differences=_BLOCKS)
def bzmpop(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Pop members from the first of several sorted sets that has any, or wait for one."""
    wanted = _parse(arguments[2:])
    attempt = partial(_pop_first, session, wanted)
    return _nested((yield from block(session, wanted.keys, timeout_of(arguments[1]), attempt)))


def _pop_one_key(session: Session, arguments: list[bytes], *, is_from_top: bool) -> Steps[Reply]:
    if len(arguments) > 3:
        raise syntax_error()
    count = (
        _at_least(0, arguments[2], "value is out of range, must be positive")
        if arguments[2:]
        else 1
    )
    popped = yield from popped_earlier(session, arguments[1])
    popped = popped or (yield from pop(session, arguments[1], count, is_from_top=is_from_top))
    if len(arguments) == 2 and popped:
        return [popped[0].member, popped[0].score]
    return members_reply(popped, with_scores=True)


def _wait_for_one(session: Session, arguments: list[bytes], *, is_from_top: bool) -> Steps[Reply]:
    wanted = _Pop(arguments[1:-1], is_from_top)
    attempt, timeout_s = partial(_pop_first, session, wanted), timeout_of(arguments[-1])
    for earlier in (yield from popped_earlier(session, arguments[1])):
        return [arguments[1], earlier.member, earlier.score]
    if (found := (yield from block(session, wanted.keys, timeout_s, attempt))) is None:
        return NULL_ARRAY
    key, (first,) = found
    return [key, first.member, first.score]


def _pop_first(session: Session, wanted: _Pop) -> Steps[tuple[bytes, list[Scored]] | None]:
    for key in wanted.keys:
        if popped := (yield from pop(session, key, wanted.most, is_from_top=wanted.is_from_top)):
            return key, popped
    return None


def _nested(found: tuple[bytes, list[Scored]] | None) -> Reply:
    if found is None:
        return NULL_ARRAY
    return [found[0], [[member, score] for score, member in found[1]]]


def _parse(words: list[bytes]) -> _Pop:
    """Parse the arguments of ZMPOP, beginning with the number of keys."""
    key_count = _at_least(1, words[0], "numkeys should be greater than 0")
    side, *options = words[1 + key_count :] or [b""]
    if side.upper() not in (b"MIN", b"MAX"):
        raise syntax_error()
    count = 1
    if len(options) >= 2 and options[0].upper() == b"COUNT":
        count, options = _at_least(1, options[1], "count should be greater than 0"), options[2:]
    if options:
        raise syntax_error()
    return _Pop(words[1 : 1 + key_count], side.upper() == b"MAX", count)


def _at_least(least: int, argument: bytes, error: str) -> int:
    if (number := integer(argument, error)) < least:
        raise CommandError(error)
    return number
