"""The commands that read, count, store and remove ranges of a sorted set."""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from kvnode.core.typed_keys import KeyType
from kvnode.redis.commands.sorted_sets.members import members_reply
from kvnode.redis.commands.sorted_sets.range_arguments import (
    Parser,
    Range,
    by_member,
    by_rank,
    by_score,
)
from kvnode.redis.execution.admission import admit_result
from kvnode.redis.execution.table import (
    ONE_KEY,
    READS,
    STORES,
    TWO_KEYS,
    WRITES,
    Availability,
    Order,
    command,
)
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer, syntax_error
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply, WrongArity
from kvnode.redis.state.session import Session
from kvnode.redis.typed.member_writes import (
    STORE_DIFFERENCES,
    STORED_MEMBERS_MAX,
    replace_key,
)
from kvnode.redis.typed.summaries import SIZE_COST, SKIP_COST
from kvnode.redis.typed.zsets import writes
from kvnode.redis.typed.zsets.bounds import BOUNDS_MS
from kvnode.redis.typed.zsets.layout import Interval, Scored, member_name, scored
from kvnode.redis.typed.zsets.reads import CHECKED_ENTRIES, IndexReader
from kvnode.redis.values.access import for_writer

_BY_MEMBER: Final = (
    "If the scores differ, for which Redis defines no result, it reads all members and "
    "selects those between the bounds."
)
_COUNTS: Final = (
    f"{SIZE_COST} Without one, a result above {CHECKED_ENTRIES} can count a member twice during, "
    "or after, a failed or concurrent change of its score."
)

_reading = partial(
    command, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ
)
_removing = partial(
    command, keys=ONE_KEY, roles=WRITES, order=Order.WRITE,
    availability=Availability.MERGE,
)  # fmt: skip


class _Query(NamedTuple):
    find: Range
    offset: int
    limit: int | None
    with_scores: bool


@_reading(
    "ZRANGE",
    -4,
    differences=f"{SKIP_COST} See also ZRANGEBYSCORE and ZRANGEBYLEX. After a partition, ranges "
    "and pops can miss a member that the other side has added for up to "
    f"{BOUNDS_MS // 1_000} s.",
)
def zrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a range of members, by rank, by score or in the order of their bytes."""
    return _reply(session, arguments)


@_reading("ZREVRANGE", -4, differences=SKIP_COST)
def zrevrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members between two ranks, beginning with the highest score."""
    return _reply(session, arguments, by_rank, is_reverse=True)


@_reading("ZRANGEBYSCORE", -4, differences=SKIP_COST)
def zrangebyscore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members between two scores."""
    return _reply(session, arguments, by_score)


@_reading("ZREVRANGEBYSCORE", -4, differences=SKIP_COST)
def zrevrangebyscore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members between two scores, beginning with the highest."""
    return _reply(session, arguments, by_score, is_reverse=True)


@_reading("ZRANGEBYLEX", -4, differences=f"{SKIP_COST} {_BY_MEMBER}")
def zrangebylex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members between two strings, from a set whose scores are all equal."""
    return _reply(session, arguments, by_member)


@_reading("ZREVRANGEBYLEX", -4, differences=f"{SKIP_COST} {_BY_MEMBER}")
def zrevrangebylex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members between two strings, beginning with the last."""
    return _reply(session, arguments, by_member, is_reverse=True)


@command(
    "ZRANGESTORE", -5, keys=TWO_KEYS, roles=STORES, order=Order.WRITE,
    availability=Availability.READ_AND_WRITE, differences=STORE_DIFFERENCES,
)  # fmt: skip
def zrangestore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store a range of members as another sorted set, and return their number."""
    query = _parse(arguments[3:], None, is_reverse=False, may_have_scores=False)
    found = yield from _select(session, arguments[2], query, most=STORED_MEMBERS_MAX + 1)
    return (yield from store(session, arguments[1], {member: score for score, member in found}))


@_reading("ZCOUNT", 4, differences=_COUNTS)
def zcount(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members between two scores."""
    return _count(session, arguments, by_score)


@_reading("ZLEXCOUNT", 4, differences=f"{_COUNTS} {_BY_MEMBER}")
def zlexcount(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members between two strings."""
    return _count(session, arguments, by_member)


@_reading("ZRANK", -3, differences=_COUNTS)
def zrank(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a member's rank, counted from the lowest score."""
    return _rank(session, arguments, is_reverse=False)


@_reading("ZREVRANK", -3, differences=_COUNTS)
def zrevrank(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a member's rank, counted from the highest score."""
    return _rank(session, arguments, is_reverse=True)


@_removing("ZREMRANGEBYRANK", 4, differences=SKIP_COST)
def zremrangebyrank(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the members between two ranks, and return their number."""
    return _remove(session, arguments, by_rank)


@_removing("ZREMRANGEBYSCORE", 4)
def zremrangebyscore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the members between two scores, and return their number."""
    return _remove(session, arguments, by_score)


@_removing("ZREMRANGEBYLEX", 4, differences=_BY_MEMBER)
def zremrangebylex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the members between two strings, and return their number."""
    return _remove(session, arguments, by_member)


def store(session: Session, name: bytes, scores: dict[bytes, float]) -> Steps[int]:
    """Replace a key of any type by a sorted set, and return the number of its members."""
    if scores:
        writes.require_storable(session, name, scores)
    admit_result(session, name, [*scores, *scores])  # The index holds each member again.
    fill = writes.add(session, name, scores, {})
    return replace_key(session, name, KeyType.SORTED_SET, len(scores), fill)


def _parse(
    words: list[bytes], parser: Parser | None, *, is_reverse: bool, may_have_scores: bool = True
) -> _Query:
    """Parse a range and its options. Without `parser`, options choose the kind and direction."""
    may_reverse, with_scores, offset, limit, at = parser is None, False, 0, -1, 2
    while at < len(words):
        word, at = words[at].upper(), at + 1
        if word == b"WITHSCORES" and may_have_scores:
            with_scores = True
        elif word == b"LIMIT" and at + 2 <= len(words):
            offset, limit, at = integer(words[at]), integer(words[at + 1]), at + 2
        elif word == b"REV" and may_reverse:
            may_reverse, is_reverse = False, True
        elif word in (b"BYSCORE", b"BYLEX") and parser is None:
            parser = by_score if word == b"BYSCORE" else by_member
        else:
            raise syntax_error()
    if (parser := parser or by_rank) is by_rank:
        if limit != -1:
            raise CommandError(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
            )
        offset = 0
    if with_scores and parser is by_member:
        raise CommandError("syntax error, WITHSCORES not supported in combination with BYLEX")
    find = parser(words[0], words[1], is_reverse)
    if offset < 0:
        return _Query(find, 0, 0, with_scores)
    return _Query(find, offset, None if limit < 0 else limit, with_scores)


def _select(
    session: Session, name: bytes, query: _Query, most: int | None = None
) -> Steps[list[Scored]]:
    reader = IndexReader(session, name)
    yield from reader.open()
    selection = yield from query.find(reader)
    limits = [each for each in (selection.limit, query.limit, most) if each is not None]
    offset, limit = selection.offset + query.offset, min(limits, default=None)
    return (yield from reader.select(selection._replace(offset=offset, limit=limit)))


def _reply(
    session: Session,
    arguments: list[bytes],
    parser: Parser | None = None,
    *,
    is_reverse: bool = False,
) -> Steps[Reply]:
    query = _parse(arguments[2:], parser, is_reverse=is_reverse)
    found = yield from _select(session, arguments[1], query)
    return members_reply(found, with_scores=query.with_scores)


def _count(session: Session, arguments: list[bytes], parser: Parser) -> Steps[Reply]:
    find, reader = parser(arguments[2], arguments[3], False), IndexReader(session, arguments[1])
    yield from reader.open()
    selection = yield from find(reader)
    return 0 if selection.limit == 0 else (yield from reader.count(selection.interval))


def _rank(session: Session, arguments: list[bytes], *, is_reverse: bool) -> Steps[Reply]:
    if len(arguments) > 4:
        raise WrongArity(arguments[0].decode())
    if (with_score := len(arguments) == 4) and arguments[3].upper() != b"WITHSCORE":
        raise syntax_error()
    reader = IndexReader(session, arguments[1])
    (found,) = yield from reader.open(member_name(arguments[2]))
    if found is None:
        return NULL_ARRAY if with_score else None
    member = scored(found)
    rank = yield from reader.count(Interval(is_reverse=is_reverse).before(member))
    return [rank, member.score] if with_score else rank


def _remove(session: Session, arguments: list[bytes], parser: Parser) -> Steps[Reply]:
    find = parser(arguments[2], arguments[3], False)
    reader = IndexReader(session, arguments[1], writes=True)

    def remove() -> Steps[Reply]:
        yield from reader.open()
        removed = yield from writes.remove_selected(reader, (yield from find(reader)))
        if (rest := session.terms.rest) is not None and rest.arguments:
            rest.arguments = rest.arguments[0], arguments[3]
        return removed

    return for_writer(session, arguments[1:2], remove())
