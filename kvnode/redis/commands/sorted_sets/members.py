"""The commands that add, remove and look up single members of a sorted set."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from typing import Final

from kvnode.core.typed_keys import KeyType
from kvnode.redis.execution.table import (
    ONE_KEY,
    READS,
    READS_AND_WRITES,
    WRITES,
    Availability,
    Order,
    command,
)
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.arguments import real, syntax_error
from kvnode.redis.protocol.replies import CommandError, Pairs, Reply, float_text
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.member_scans import (
    RANDOM_DIFFERENCES,
    SCAN_DIFFERENCES,
    SMALL_KEY_MEMBERS,
    random_members,
    random_options,
    scan_members,
)
from kvnode.redis.typed.member_writes import after_write
from kvnode.redis.typed.shared_writes import write_shared
from kvnode.redis.typed.summaries import SIZE_COST
from kvnode.redis.typed.zsets import writes
from kvnode.redis.typed.zsets.bounds import BOUNDS
from kvnode.redis.typed.zsets.layout import Scored, member_name, score_in, scored
from kvnode.redis.typed.zsets.reads import IndexReader
from kvnode.redis.values.access import for_writer

_PARSED_AT_ONCE: Final = 8_192
"""ZADD lets other connections run after parsing this many arguments. It must be even."""
_CONDITIONS: Final = frozenset((b"NX", b"XX", b"GT", b"LT", b"INCR"))
_OPTIONS: Final = _CONDITIONS | {b"CH"}


def _options_of(arguments: list[bytes]) -> list[bytes]:
    if arguments[2][:5].upper() not in _OPTIONS:
        return []
    words = (arguments[at][:5].upper() for at in range(2, len(arguments)))
    return list(takewhile(_OPTIONS.__contains__, words))


def _order_of_zadd(arguments: list[bytes]) -> Order:
    if not (options := _options_of(arguments)):
        return Order.MEMBERS
    return Order.WRITE if _CONDITIONS.isdisjoint(options) else Order.ALONE


def _has_several_conditions(arguments: list[bytes]) -> bool:
    options = _options_of(arguments)
    return len(arguments) > len(options) + 4 and not _CONDITIONS.isdisjoint(options)


@command(
    "ZADD", -4, keys=ONE_KEY, roles=WRITES, order=_order_of_zadd, members=slice(3, None, 2),
    reads_if=lambda arguments: b"INCR" in _options_of(arguments),
    is_run_if=_has_several_conditions, availability=Availability.MERGE,
    differences="With NX, XX, GT, LT or INCR, it needs a majority of the key's replicas, and INCR "
    "needs both rights. A score of -0 is stored as 0, and hexadecimal scores are refused.",
)  # fmt: skip
def zadd(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add members to a sorted set or change their scores, and return how many of them are new."""
    options = _options_of(arguments)
    rest = arguments[2 + len(options) :]
    if not rest or len(rest) % 2:
        raise syntax_error()
    if options:
        _require_compatible(options, len(rest) // 2)
    pairs: list[Scored] = []
    for start in range(0, len(rest), _PARSED_AT_ONCE):
        if start:
            yield from sleep(0)
        some = rest[start : start + _PARSED_AT_ONCE]
        pairs += map(Scored, map(real, some[::2]), some[1::2])
    writes.require_storable(session, arguments[1], rest[1::2])
    if _CONDITIONS.isdisjoint(options):
        return (yield from _add(session, arguments[1], pairs, counts_changes=bool(options)))
    add = _add_if(session, arguments[1], pairs, frozenset(options))
    return (yield from for_writer(session, arguments[1:2], add))


@command(
    "ZINCRBY", 4, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.MAJORITY,
    differences="It is a conditional write, which takes longer than ZADD.",
)  # fmt: skip
def zincrby(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add a number to a member's score, and return the new score."""
    return zadd(session, [b"ZADD", arguments[1], b"INCR", *arguments[2:]])


@command(
    "ZREM", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE,
)  # fmt: skip
def zrem(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove members from a sorted set, and return how many of them it had."""
    return writes.remove(session, arguments[1], list(dict.fromkeys(arguments[2:])))


@command(
    "ZSCORE", 3, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    differences="All commands print a score with the fewest digits that identify it. Redis prints "
    "more for a few numbers.",
)  # fmt: skip
def zscore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a member's score."""
    return (yield from _scores(session, arguments))[0]


@command("ZMSCORE", -3, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ)
def zmscore(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the scores of several members."""
    return _scores(session, arguments)


@command(
    "ZCARD", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    is_metadata=True, differences=SIZE_COST,
)  # fmt: skip
def zcard(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members of a sorted set."""
    reader = IndexReader(session, arguments[1])
    yield from reader.open()
    return (yield from reader.size())


@command(
    "ZSCAN", -3, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    differences=SCAN_DIFFERENCES,
)  # fmt: skip
def zscan(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return some members of a sorted set with their scores, and the cursor for the next ones."""
    key = TypedKey(session, arguments[1], KeyType.SORTED_SET)
    cursor, found = yield from scan_members(key, arguments, lambda each: scored(each).member)
    pairs = sorted(map(scored, found))
    return [cursor, [text for score, member in pairs for text in (member, float_text(score))]]


@command(
    "ZRANDMEMBER", -2, keys=ONE_KEY, roles=READS, order=Order.READ,
    availability=Availability.READ, differences=RANDOM_DIFFERENCES,
)  # fmt: skip
def zrandmember(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return random members of a sorted set."""
    count, with_scores = random_options(arguments, b"WITHSCORES")
    key = TypedKey(session, arguments[1], KeyType.SORTED_SET)
    found = [
        scored(each) for each in (yield from random_members(key, 1 if count is None else count))
    ]
    if count is None:
        return found[0].member if found else None
    if len(found) <= min(count, SMALL_KEY_MEMBERS):
        found.sort()
    return members_reply(found, with_scores=with_scores)


def members_reply(found: Sequence[Scored], *, with_scores: bool) -> Reply:
    """Return the reply that lists members, with or without their scores."""
    if with_scores:
        return Pairs([(member, score) for score, member in found])
    return [each.member for each in found]


def _scores(session: Session, arguments: list[bytes]) -> Steps[list[float | None]]:
    key = TypedKey(session, arguments[1], KeyType.SORTED_SET)
    found = yield from key.open([member_name(each) for each in arguments[2:]])
    return [None if each is None else score_in(each.value) for each in found]


def _require_compatible(options: list[bytes], pairs: int) -> None:
    if b"NX" in options and b"XX" in options:
        raise CommandError("XX and NX options at the same time are not compatible")
    if len({b"NX", b"GT", b"LT"}.intersection(options)) > 1:
        raise CommandError("GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and pairs > 1:
        raise CommandError("INCR option supports a single increment-element pair")


def _add(session: Session, name: bytes, pairs: list[Scored], *, counts_changes: bool) -> Steps[int]:
    final = {member: score for score, member in pairs}
    before = yield from write_shared(session, name, final, partial(writes.add, session, name))
    if not counts_changes:
        return before.count(None)
    scores, changes = dict(zip(final, before, strict=True)), 0
    for score, member in pairs:
        changes += scores[member] != score
        scores[member] = score
    return changes


def _add_if(
    session: Session, name: bytes, pairs: list[Scored], options: frozenset[bytes]
) -> Steps[Reply]:
    result: float | None = None

    def decide(given: float, old: float | None) -> float | None:
        nonlocal result
        result = _new_score(options, given, old)
        return old if result is None else result

    def write(pair: Scored) -> Steps[tuple[float | None, float | None]]:
        key = TypedKey(session, name, KeyType.SORTED_SET, writes=True)
        nonlocal result
        found, bounds = yield from key.open([member_name(pair.member), BOUNDS])
        is_done, score = yield from writes.finish_earlier_rescore(
            key, pair.member, is_increment=b"INCR" in options
        )
        if is_done:
            result = pair.score if score is None else score
            return None if b"NX" in options else math.nan, result
        yield from key.renew()
        rescoring = partial(decide, pair.score)
        return (yield from writes.rescore(key, pair.member, rescoring, found, bounds))

    added = changed = 0
    for at, pair in enumerate(pairs):
        if changed:
            with after_write(session, f"only the first {at:,} members are confirmed"):
                before, after = yield from write(pair)
        else:
            before, after = yield from write(pair)
        changed += before != after
        added += before is None and after is not None
    return result if b"INCR" in options else changed if b"CH" in options else added


def _new_score(options: frozenset[bytes], given: float, old: float | None) -> float | None:
    """Return the score that ZADD gives a member, or None if a condition does not hold."""
    if old is None:
        return None if b"XX" in options else given
    if b"NX" in options:
        return None
    new = old + given if b"INCR" in options else given
    if math.isnan(new):
        raise CommandError("resulting score is not a number (NaN)")
    return None if (b"GT" in options and new <= old) or (b"LT" in options and new >= old) else new
