"""The commands on streams, without consumer groups.

kvnode.redis.typed.stream_entries has the layout, and `stream_writes` beside it the writes.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from kvnode.core.typed_keys import KeyType
from kvnode.redis.execution.table import ONE_KEY, READS, WRITES, Availability, Keys, Order, command
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps, sleep
from kvnode.redis.protocol.arguments import INT64_MAX, integer, syntax_error
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply, WrongArity
from kvnode.redis.state.session import Session
from kvnode.redis.typed.blocking import block
from kvnode.redis.typed.homes import call_home
from kvnode.redis.typed.keys import Span, TypedKey
from kvnode.redis.typed.stream_entries import (
    ID_MAX,
    PART_BITS,
    PART_MAX,
    Stream,
    decode_fields,
    encode_fields,
    id_of,
    id_text,
)
from kvnode.redis.typed.stream_writes import (
    NewId,
    Trim,
    packed,
    stream_add,
    stream_delete,
    stream_trim,
)
from kvnode.redis.typed.summaries import SIZE_COST

APPROXIMATE_TRIM_ADDS = 100
"""XADD with `MAXLEN ~` and a length above this trims once in this many calls, on average."""
_ID: Final = re.compile(rb" *+\+?(\d{1,63})(?:-(?: *+\+?(\d{1,63})|(\*)))?")
_INVALID_ID: Final = "Invalid stream ID specified as stream command argument"
_TRIMS: Final = (
    "MAXLEN costs as much as XLEN. With `~`, it removes other numbers of entries than Redis does."
)


class _Options(NamedTuple):
    """The options of XADD or XTRIM."""

    trim: Trim | None
    is_approximate: bool
    may_create: bool
    new_id: NewId
    fields: list[bytes]


@command(
    "XADD", -5, keys=ONE_KEY, roles=WRITES, availability=Availability.MERGE,
    differences=f"{_TRIMS} While the key's first replica is unreachable, sequence numbers begin in "
    "the millions. After a partition, the entries of both sides are merged in the order of their "
    "ids, and an explicit id that both sides have used appears twice.",
)  # fmt: skip
def xadd(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add an entry to a stream, and return its id."""
    options = _parse(arguments, is_add=True)
    if not options.fields or len(options.fields) % 2:
        raise WrongArity("XADD")
    if options.new_id == (0, 0):
        raise CommandError("The ID specified in XADD must be greater than 0-0")
    value, trim = encode_fields(options.fields), options.trim or Trim()
    TypedKey(session, arguments[1], KeyType.STREAM).require_storable(b"", value)
    is_rare = options.is_approximate and (trim.keep or 0) > APPROXIMATE_TRIM_ADDS
    if is_rare and not trim.limit and session.host.random.randrange(APPROXIMATE_TRIM_ADDS):
        trim = Trim()
    numbers = packed([options.may_create, *options.new_id, *trim])
    return call_home(session, arguments[1], stream_add, [value, *numbers])


@command(
    "XTRIM", -4, keys=ONE_KEY, roles=WRITES, order=Order.WRITE, availability=Availability.MERGE,
    differences=_TRIMS,
)  # fmt: skip
def xtrim(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the oldest entries of a stream, and return their number."""
    if (trim := _parse(arguments, is_add=False).trim) is None:
        raise CommandError("syntax error, XTRIM must be called with a trimming strategy")
    TypedKey(session, arguments[1], KeyType.STREAM)  # Checks the name.
    return call_home(session, arguments[1], stream_trim, packed(trim))


@command("XDEL", -3, keys=ONE_KEY, roles=WRITES, order=Order.WRITE, availability=Availability.MERGE)
def xdel(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove entries from a stream, and return how many of them it had."""
    stream = Stream(session, arguments[1], writes=True)
    try:
        ids = [_exact_id(each) for each in arguments[2:]]
    except CommandError:
        yield from stream.open()  # Redis looks at the ids only if the stream exists.
        if stream.has_marker:
            raise
        return 0
    return (yield from call_home(session, arguments[1], stream_delete, packed(ids)))


@command(
    "XLEN", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    is_metadata=True, differences=SIZE_COST,
)  # fmt: skip
def xlen(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of entries of a stream."""
    stream = Stream(session, arguments[1])
    yield from stream.open()
    return (yield from stream.length())


@command("XRANGE", -4, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ)
def xrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the entries between two ids."""
    return _range(session, arguments, arguments[2], arguments[3], is_reverse=False)


@command(
    "XREVRANGE", -4, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ
)
def xrevrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the entries between two ids, beginning with the newest."""
    return _range(session, arguments, arguments[3], arguments[2], is_reverse=True)


def _keys_of_xread(arguments: list[bytes]) -> list[bytes]:
    for at in range(1, len(arguments), 2):
        if arguments[at].upper() == b"STREAMS":
            return arguments[at + 1 : (at + 1 + len(arguments)) // 2]
    return []


@command(
    "XREAD", -4, keys=Keys(find=_keys_of_xread, keyword="STREAMS"), roles=READS,
    availability=Availability.READ,
    differences="A reader that has passed an id does not get the lower ids that another side of a "
    "partition has added, or that a failed XADD stores late. In RESP 3, a key that is named twice "
    "appears once.",
)  # fmt: skip
def xread(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the entries that follow an id in each of several streams, or wait for one."""
    count, timeout_ms, rest = _parse_xread(arguments, session.host.wall_ms())
    names, positions = rest[: len(rest) // 2], []
    for name, word in zip(names, rest[len(names) :], strict=True):
        stream = Stream(session, name)
        try:
            positions.append(None if word == b"$" else _position(word))
        except CommandError:
            yield from stream.open()  # A wrong type is reported first.
            raise
        if word == b"$":
            yield from stream.open()
            positions[-1] = yield from stream.last_id()

    def attempt() -> Steps[list[tuple[bytes, Any]] | None]:
        found, total = [], _Total()
        for name, position in zip(names, positions, strict=True):
            stream = Stream(session, name)
            yield from stream.open()
            if position is not None and position < ID_MAX:
                entries = yield from _entries(stream, stream.span(position + 1), count, total)
                found += [(name, entries)] if entries else []
        return found or None

    if timeout_ms is None:
        found = yield from attempt()
    else:
        found = yield from block(
            session, names, timeout_ms / 1_000, attempt, takes=False, outlasts_wrong_type=True
        )
    if found is None:
        return NULL_ARRAY
    return dict(found) if session.protocol == 3 else found


class _Total:
    """The size of a reply so far."""

    count = size = 0


def _entries(stream: Stream, span: Span, count: int | None, total: _Total) -> Steps[list[Any]]:
    advice = "give a COUNT"
    found = yield from stream.key.take(span, count, advice=advice)
    total.count += len(found)
    total.size += sum([len(each.value) for each in found])
    stream.key.require_fits(total.count, total.size, advice)
    entries: list[Any] = []
    for start in range(0, len(found), REQUESTS_PER_STEP):
        if start:
            yield from sleep(0)
        some = found[start : start + REQUESTS_PER_STEP]
        entries += [[id_text(id_of(each)), decode_fields(each.value)] for each in some]
    return entries


def _range(
    session: Session, arguments: list[bytes], start: bytes, end: bytes, *, is_reverse: bool
) -> Steps[Reply]:
    if (low := _bound(start, is_end=False)) > ID_MAX:
        raise CommandError("invalid start ID for the interval")
    if (high := _bound(end, is_end=True)) < 0:
        raise CommandError("invalid end ID for the interval")
    count = None
    for at in range(4, len(arguments), 2):
        if arguments[at].upper() != b"COUNT" or at + 1 == len(arguments):
            raise syntax_error()
        count = max(0, integer(arguments[at + 1]))
    stream = Stream(session, arguments[1])
    yield from stream.open()
    if count == 0:
        return NULL_ARRAY if stream.has_marker else []
    span = stream.span(low, high, is_reverse=is_reverse)
    return (yield from _entries(stream, span, count, _Total()))


# ---- arguments -------------------------------------------------------------------------------


def _new_id(word: bytes, missing: int = 0) -> NewId:
    """Parse an id whose sequence number may be `*`. `missing` stands for an omitted one."""
    if (match := _ID.fullmatch(word)) is None:
        raise CommandError(_INVALID_ID)
    ms, sequence = int(match[1]), int(match[2] or missing)
    if max(ms, sequence) > PART_MAX:
        raise CommandError(_INVALID_ID)
    return NewId(ms, None if match[3] else sequence)


def _exact_id(word: bytes, missing: int = 0) -> int:
    ms, sequence = _new_id(word, missing)
    if ms is None or sequence is None:
        raise CommandError(_INVALID_ID)
    return ms << PART_BITS | sequence


def _bound(word: bytes, *, is_end: bool) -> int:
    """Return the first or the last id of a range. It is no valid id if nothing can follow."""
    missing = PART_MAX if is_end else 0
    if word.startswith(b"("):
        return _exact_id(word[1:], missing) + (-1 if is_end else 1)
    return 0 if word == b"-" else ID_MAX if word == b"+" else _exact_id(word, missing)


def _position(word: bytes) -> int:
    if word == b">":
        raise CommandError(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> "
            "<consumer> option."
        )
    return _exact_id(word)


def _parse_xread(arguments: list[bytes], now_ms: int) -> tuple[int | None, int | None, list[bytes]]:
    """Return the count, the timeout in ms, and the keys followed by the ids."""
    count = timeout_ms = None
    for at in range(1, len(arguments), 2):
        word, left = arguments[at].upper(), len(arguments) - at - 1
        if word == b"STREAMS" and left:
            if left % 2:
                raise CommandError(
                    "Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be "
                    "specified."
                )
            return count, timeout_ms, arguments[at + 1 :]
        if word == b"COUNT" and left:
            count = max(0, integer(arguments[at + 1])) or None
        elif word == b"BLOCK" and left:
            timeout_ms = integer(arguments[at + 1], "timeout is not an integer or out of range")
            if timeout_ms < 0:
                raise CommandError("timeout is negative")
            if timeout_ms > INT64_MAX - now_ms:
                raise CommandError("timeout is out of range")
        elif word == b"NOACK" or (word == b"GROUP" and left > 1):
            raise CommandError(
                f"The {word.decode()} option is only supported by XREADGROUP. You called XREAD "
                "instead."
            )
        else:
            break
    raise syntax_error()


def _parse(arguments: list[bytes], *, is_add: bool) -> _Options:
    trim, limit, is_approximate, may_create, new_id, at = None, None, False, True, NewId(), 2
    while at < len(arguments):
        word, at = arguments[at].upper(), at + 1
        if word in (b"MAXLEN", b"MINID") and at < len(arguments):
            if trim is not None:
                raise CommandError(
                    "syntax error, MAXLEN and MINID options at the same time are not compatible"
                )
            if arguments[at] in (b"~", b"=") and at + 1 < len(arguments):
                is_approximate, at = arguments[at] == b"~", at + 1
            if word == b"MINID":
                trim = Trim(min_id=_exact_id(arguments[at]))
            else:
                trim = Trim(keep=_not_negative("MAXLEN", arguments[at]))
            at += 1
        elif word == b"LIMIT" and at < len(arguments):
            limit, at = _not_negative("LIMIT", arguments[at]), at + 1
        elif not is_add:
            raise syntax_error()
        elif word == b"NOMKSTREAM":
            may_create = False
        else:
            new_id = NewId() if word == b"*" else _new_id(word)
            break
    if limit and trim is None:
        raise CommandError(
            "syntax error, LIMIT cannot be used without specifying a trimming strategy"
        )
    if limit is not None and (is_add or trim) and not is_approximate:
        raise CommandError("syntax error, LIMIT cannot be used without the special ~ option")
    trim = trim and trim._replace(limit=limit or 0)
    return _Options(trim, is_approximate, may_create, new_id, arguments[at:])


def _not_negative(option: str, argument: bytes) -> int:
    if (number := integer(argument)) < 0:
        raise CommandError(f"The {option} argument must be >= 0.")
    return number
