"""The unions, intersections and differences of sorted sets. A source may also be a plain set."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from kvnode.core.typed_keys import KeyType
from kvnode.redis.commands.sorted_sets.members import members_reply
from kvnode.redis.commands.sorted_sets.ranges import store
from kvnode.redis.execution.table import (
    READS,
    STORES,
    Availability,
    Order,
    command,
    counted_keys,
)
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.arguments import integer, real, syntax_error
from kvnode.redis.protocol.replies import CommandError, Reply, WrongType
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import (
    MEMBERS_PER_STEP,
    REPLY_MEMBERS_MAX,
    Member,
    Span,
    TypedKey,
    member_id,
)
from kvnode.redis.typed.member_writes import STORE_DIFFERENCES
from kvnode.redis.typed.zsets.layout import Scored, scored

_Scores: TypeAlias = dict[bytes, float]

_ADVICE: Final = "combine smaller sets, or use ZSCAN"
_AGGREGATES: Final[dict[bytes, Callable[[float, float], float]]] = {
    b"SUM": operator.add, b"MIN": min, b"MAX": max,
}  # fmt: skip
_INTERSECTION: Final = (
    f"It reads all of the smallest, which may have {REPLY_MEMBERS_MAX:,} members."
)
_DIFFERENCE: Final = f"It reads all of the first, which may have {REPLY_MEMBERS_MAX:,} members."

_reading = partial(
    command, keys=counted_keys(1), roles=READS, order=Order.READ, availability=Availability.READ
)
_storing = partial(
    command, keys=counted_keys(2, with_first=True), roles=STORES, order=Order.WRITE,
    availability=Availability.READ_AND_WRITE,
)  # fmt: skip


class _Query(NamedTuple):
    sources: list[TypedKey]
    weights: list[float]
    aggregate: Callable[[float, float], float] = operator.add
    with_scores: bool = False
    limit: int = 0


@_reading("ZUNION", -3)
def zunion(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members that are in any of several sorted sets."""
    query = yield from _parse(session, arguments, 1, b"WEIGHTS", b"AGGREGATE", b"WITHSCORES")
    return _reply(query, (yield from _union(query)))


@_reading("ZINTER", -3, differences=_INTERSECTION)
def zinter(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members that are in all of several sorted sets."""
    query = yield from _parse(session, arguments, 1, b"WEIGHTS", b"AGGREGATE", b"WITHSCORES")
    return _reply(query, (yield from _intersection(query)))


@_reading("ZDIFF", -3, differences=_DIFFERENCE)
def zdiff(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the members of a sorted set that are in none of the others."""
    query = yield from _parse(session, arguments, 1, b"WITHSCORES")
    return _reply(query, (yield from _difference(query)))


@_reading("ZINTERCARD", -3, differences=_INTERSECTION)
def zintercard(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members that are in all of several sorted sets."""
    query = yield from _parse(session, arguments, 1, b"LIMIT")
    count = len((yield from _intersection(query)))
    return min(count, query.limit or count)


@_storing("ZUNIONSTORE", -4, differences=STORE_DIFFERENCES)
def zunionstore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store the union of sorted sets, and return the number of its members."""
    query = yield from _parse(session, arguments, 2, b"WEIGHTS", b"AGGREGATE")
    return (yield from store(session, arguments[1], (yield from _union(query))))


@_storing("ZINTERSTORE", -4, differences=f"{_INTERSECTION} {STORE_DIFFERENCES}")
def zinterstore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store the intersection of sorted sets, and return the number of its members."""
    query = yield from _parse(session, arguments, 2, b"WEIGHTS", b"AGGREGATE")
    return (yield from store(session, arguments[1], (yield from _intersection(query))))


@_storing("ZDIFFSTORE", -4, differences=f"{_DIFFERENCE} {STORE_DIFFERENCES}")
def zdiffstore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Store the difference of sorted sets, and return the number of its members."""
    query = yield from _parse(session, arguments, 2)
    return (yield from store(session, arguments[1], (yield from _difference(query))))


def _reply(query: _Query, scores: _Scores) -> Reply:
    found = sorted([Scored(score, member) for member, score in scores.items()])
    return members_reply(found, with_scores=query.with_scores)


def _parse(session: Session, arguments: list[bytes], at: int, *options: bytes) -> Steps[_Query]:
    """Open the sources whose number is at position `at`, and parse the options that follow them."""
    if (count := integer(arguments[at])) < 1:
        called = arguments[0].decode().lower()
        raise CommandError(f"at least 1 input key is needed for '{called}' command")
    names, rest = arguments[at + 1 : at + 1 + count], arguments[at + 1 + count :]
    if len(names) < count:
        raise syntax_error()
    query = _Query([], [1.0] * count)
    for name in names:
        query.sources.append((yield from _open(session, name)))
    words = iter(rest)
    for word in map(bytes.upper, words):
        needed = count if word == b"WEIGHTS" else int(word != b"WITHSCORES")
        values = [each for _, each in zip(range(needed), words, strict=False)]
        if word not in options or len(values) < needed:
            raise syntax_error()
        query = _with_option(query, word, values)
    return query


def _with_option(query: _Query, word: bytes, values: list[bytes]) -> _Query:
    if word == b"WEIGHTS":
        return query._replace(
            weights=[real(each, "weight value is not a float") for each in values]
        )
    if word == b"AGGREGATE":
        if (aggregate := _AGGREGATES.get(values[0].upper())) is None:
            raise syntax_error()
        return query._replace(aggregate=aggregate)
    if word == b"LIMIT":
        error = "LIMIT can't be negative"
        if (limit := integer(values[0], error)) < 0:
            raise CommandError(error)
        return query._replace(limit=limit)
    return query._replace(with_scores=True)


def _open(session: Session, name: bytes) -> Steps[TypedKey]:
    try:
        yield from (key := TypedKey(session, name, KeyType.SORTED_SET)).open()
    except WrongType:
        yield from (key := TypedKey(session, name, KeyType.SET)).open()
    return key


def _decoded(key: TypedKey, member: Member) -> Scored:
    return Scored(1.0, member.value) if key.key_type is KeyType.SET else scored(member)


def _read_all(key: TypedKey) -> Steps[_Scores]:
    found = yield from key.take(Span(key.key_type.letter), None, advice=_ADVICE)
    scores = {member: score for score, member in map(partial(_decoded, key), found)}
    yield from sleep(0)
    return scores


def _look_up(key: TypedKey, members: list[bytes]) -> Steps[_Scores]:
    """Return the scores of those members that a source has."""
    found = yield from key.get([key.key_type.letter + member_id(each) for each in members])
    return {member: score for score, member in (_decoded(key, each) for each in found if each)}


def _number(score: float) -> float:
    """Return a score, or 0 for the result of an operation such as infinity minus infinity."""
    return 0.0 if math.isnan(score) else score


def _union(query: _Query) -> Steps[_Scores]:
    scores: _Scores = {}
    for key, weight in (yield from _by_size(query)):
        for member, score in (yield from _read_all(key)).items():
            new, old = _number(score * weight), scores.get(member)
            scores[member] = new if old is None else _number(query.aggregate(old, new))
        key.require_fits(len(scores), sum(map(len, scores)), _ADVICE)
    return scores


def _intersection(query: _Query) -> Steps[_Scores]:
    (smallest, weight), *others = yield from _by_size(query)
    found = yield from _read_all(smallest)
    scores = {member: _number(score * weight) for member, score in found.items()}
    for key, weight in others:
        found = yield from _look_up(key, list(scores))
        scores = {
            member: _number(query.aggregate(scores[member], score * weight))
            for member, score in found.items()
        }
    return scores


def _by_size(query: _Query) -> Steps[list[tuple[TypedKey, float]]]:
    """Return the sources with their weights, sorted by a size that is estimated from one page.

    Redis adds scores in this order, on which the rounding of a sum depends.
    """
    sizes = {}
    for key in query.sources:
        found, cursor = yield from key.page(Span(key.key_type.letter), MEMBERS_PER_STEP)
        # Ids are spread evenly, so the share of them that a page covers gives the size.
        share = (1 + int.from_bytes(found[-1].name[1:9])) / 2**64 if cursor and found else 1
        sizes[key] = math.inf if cursor and not found else len(found) / share
    return sorted(zip(query.sources, query.weights, strict=True), key=lambda pair: sizes[pair[0]])


def _difference(query: _Query) -> Steps[_Scores]:
    scores = yield from _read_all(query.sources[0])
    for key in query.sources[1:]:
        for member in (yield from _look_up(key, list(scores))):
            del scores[member]
    return scores
