"""The commands on strings. A Redis string is the value of an ordinary key."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, NamedTuple

from kvnode.core.typed_keys import type_in
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvnode.redis.execution.admission import admit_value, claim, release
from kvnode.redis.execution.table import (
    ALL_KEYS,
    KEYS_AND_VALUES,
    ONE_KEY,
    READS,
    READS_AND_WRITES,
    WRITES,
    Availability,
    Order,
    command,
)
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps, execute, read_all, write_all
from kvnode.redis.protocol.arguments import integer, syntax_error
from kvnode.redis.protocol.replies import OK, CommandError, Reply, WrongArity, WrongType
from kvnode.redis.state.session import Session
from kvnode.redis.typed import sketches
from kvnode.redis.values.access import checked, distinct, for_writer
from kvnode.redis.values.headers import find_keys, header_read
from kvnode.redis.values.leases import Name
from kvnode.redis.values.rewrites import Target, holds, rewrite, write_if
from kvnode.redis.values.stored import (
    Update,
    content,
    decode,
    discard,
    length_of,
    read_range,
    reserved,
    store,
)
from kvnode.redis.values.times import MILLISECONDS, SECONDS, UNITS, Unit, expiry
from kvnode.redis.values.wholes import as_whole, new_moment
from kvnode.runtime.clients.requests import Read, Write
from kvproto.formats.conditional import Condition
from kvproto.formats.expiry import NEVER, stored_expiry
from kvproto.formats.parts import MARK

_CONDITIONS: Final = {b"NX": Condition.ABSENT, b"XX": Condition.PRESENT}
_DEFAULT_TTL = "In a keyspace with a default TTL, the key gets that TTL."
_LARGE = "The result can have at most `client_bytes` bytes, and all of it is written again."


class _Options(NamedTuple):
    """The options of SET or GETEX."""

    condition: Condition = Condition.NONE
    returns_old: bool = False
    ttl: bytes = b""
    """The name of the option that concerns the TTL, if any."""
    time: bytes = b""


# ---- reading ---------------------------------------------------------------------------------


@command(
    "GET", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    differences='In a keyspace with `resolve = "siblings"`, all commands see the newest sibling, '
    "and a write replaces all siblings. A value above `client_bytes` must be read with GETRANGE.",
)  # fmt: skip
def get(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's value."""
    key = checked(arguments[1])
    try:
        value: bytes | None = (yield from execute(Read(session.keyspace, key))).value
    except WrongType:
        return (yield from sketches.export(session, key))  # For Redis, a HyperLogLog is a string.
    if value and not value[0]:  # Only then can it begin with the reserved mark.
        return (yield from _get_marked(session, key, value))
    return value


def _get_marked(session: Session, key: bytes, stored: bytes) -> Steps[Reply]:
    """Read a value that may have parts. Without isolation, it can be evicted meanwhile."""
    try:
        return (yield from content(session, key, stored))
    except CommandError as error:
        if error.code != "TRYAGAIN" or (yield from find_keys(session, [key])):
            raise
        return None


@command(
    "MGET", -2, keys=ALL_KEYS, roles=READS, order=Order.READ, availability=Availability.READ,
    differences="The values together can have at most `client_bytes` bytes.",
)  # fmt: skip
def mget(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the values of several keys."""
    values: list[bytes | None] = []
    distinct(arguments[1:])
    size, limit = 0, session.host.limits.client_bytes
    with ExitStack() as held:
        for start in range(1, len(arguments), REQUESTS_PER_STEP):
            held.close()
            if size > session.host.limits.value_bytes:  # They wait for the remaining reads.
                held.enter_context(reserved(session.host, size))
            keys = arguments[start : start + REQUESTS_PER_STEP]
            found = yield from read_all([header_read(session, key) for key in keys])
            for key, result in zip(keys, found, strict=True):
                if type_in(value := result.value) is not None:
                    value = None
                elif value is not None:
                    if value.startswith(MARK):
                        value = yield from content(session, key, value)
                    if (size := size + len(value)) > limit:
                        text = f"a reply must be at most {limit:,} bytes: read fewer keys"
                        raise CommandError(text)
                values.append(value)
    return values


@command(
    "STRLEN", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    is_metadata=True,
)  # fmt: skip
def strlen(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the length of a key's value."""
    key = checked(arguments[1])
    found = yield from execute(Read(session.keyspace, key))
    return length_of((yield from decode(session, key, found.value or b"")))


@command("SUBSTR", 4, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ)
@command("GETRANGE", 4, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ)
def getrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a part of a key's value."""
    key, first, last = checked(arguments[1]), integer(arguments[2]), integer(arguments[3])
    found = yield from execute(Read(session.keyspace, key))
    value = yield from decode(session, key, found.value or b"")
    length = length_of(value)
    start, end = (max(0, at + length) if at < 0 else at for at in (first, last))
    end = min(end + 1, length)
    if start >= end or last < first < 0:
        return b""
    return (yield from read_range(session, key, value, start, end))


@command(
    "GETEX", -2, keys=ONE_KEY, roles=READS_AND_WRITES, order=Order.WRITE,
    availability=Availability.READ_AND_WRITE,
)  # fmt: skip
def getex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return a key's value, and set or remove its TTL."""
    key, options = checked(arguments[1]), _parse_options(arguments[2:], is_set=False)
    found = yield from execute(Read(session.keyspace, key))
    if found.value is None:
        if _is_past(session, arguments[0], options):  # It leaves a tombstone, as DEL does.
            yield from execute(Write(session.keyspace, key, Delete()))
        return None
    value = yield from content(session, key, found.value)
    if unit := UNITS.get(options.ttl):
        now_ms = session.now_ms()
        expires_ms = expiry(arguments[0], options.time, unit, now_ms)
        operation = Touch(expires_ms) if expires_ms > now_ms else Delete()
        yield from execute(Write(session.keyspace, key, operation))
    elif options.ttl and stored_expiry(found.expires_ms):
        yield from execute(Write(session.keyspace, key, Touch(NEVER)))
    return value


def _is_past(session: Session, name: bytes, options: _Options) -> bool:
    """Return whether the options have a valid expiry that has passed."""
    if (unit := UNITS.get(options.ttl)) is None:
        return False
    now_ms = session.now_ms()
    try:
        return expiry(name, options.time, unit, now_ms) <= now_ms
    except CommandError:  # Redis does not check the time if the key is absent.
        return False


# ---- setting ---------------------------------------------------------------------------------


def _returns_old(arguments: list[bytes]) -> bool:
    """Return whether SET has the option GET."""
    return any(word.upper() == b"GET" for word in arguments[3:])


def _order_of_set(arguments: list[bytes]) -> Order:
    is_plain = len(arguments) == 3 or (len(arguments) == 5 and arguments[3].upper() in UNITS)
    return Order.PUT if is_plain else Order.ALONE


@command(
    "SET", -3, keys=ONE_KEY, roles=WRITES, reads_if=_returns_old, order=_order_of_set,
    availability=Availability.WRITE,
    differences="With NX, XX, GET or KEEPTTL it is a conditional write, which needs a majority of "
    "the key's replicas, also during a partition. On a counter it then works as GETSET does. "
    "Without a TTL option, the key gets its keyspace's default TTL, if there is one. A key must "
    "have 1 to 4,096 bytes. A value above `value_bytes` is stored in parts, as by `kvnode load`.",
)  # fmt: skip
def set_(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's value."""
    if len(arguments) == 3:
        return _put(session, arguments[1], arguments[2], 0)
    options, expires_ms = _parse_options(arguments[3:], is_set=True), 0
    if unit := UNITS.get(options.ttl):
        expires_ms = expiry(arguments[0], options.time, unit, session.now_ms())
    if options.condition is Condition.NONE and not options.returns_old and unit:
        return _put(session, arguments[1], arguments[2], expires_ms)
    return _set_conditionally(session, arguments[1], arguments[2], options, expires_ms)


@command("SETEX", 4, keys=ONE_KEY, roles=WRITES, order=Order.PUT, availability=Availability.WRITE)
def setex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's value, and its TTL in seconds."""
    return _put_with_ttl(session, arguments, SECONDS)


@command("PSETEX", 4, keys=ONE_KEY, roles=WRITES, order=Order.PUT, availability=Availability.WRITE)
def psetex(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's value, and its TTL in milliseconds."""
    return _put_with_ttl(session, arguments, MILLISECONDS)


@command(
    "MSET", -3, keys=KEYS_AND_VALUES, roles=WRITES, order=Order.WRITE,
    availability=Availability.WRITE,
)  # fmt: skip
def mset(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set the values of several keys."""
    writes = []
    for key, value in _pairs(arguments).items():
        update = yield from store(session, key, value)
        writes.append(update.as_write(session.keyspace, key))
    yield from write_all(writes)
    return OK


@command(
    "SETNX", 3, keys=ONE_KEY, roles=WRITES, availability=Availability.MAJORITY,
    differences=f"{_DEFAULT_TTL} On a deleted or expired counter it takes a lease, so it can wait "
    "for 10 seconds if a node has just died.",
)  # fmt: skip
def setnx(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's value if the key does not exist."""
    options = _Options(Condition.ABSENT)
    return (yield from _set_conditionally(session, arguments[1], arguments[2], options, 0)) is OK


@command(
    "MSETNX", -3, keys=KEYS_AND_VALUES, roles=WRITES, availability=Availability.MAJORITY,
    differences="More than one key is refused, because a conditional write has only one key.",
)  # fmt: skip
def msetnx(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set one key's value if the key does not exist."""
    pairs = _pairs(arguments)
    if len(pairs) > 1:
        raise CommandError(
            "MSETNX takes only one key, because keys with different replicas are not atomic: "
            "use SET with NX for each key"
        )
    return setnx(session, [arguments[0], *pairs.popitem()])


def _pairs(arguments: list[bytes]) -> dict[bytes, bytes]:
    """Return the checked keys of MSET, each with the last value that is given for it."""
    if len(arguments) % 2 == 0:
        raise WrongArity(arguments[0].decode())
    return dict(zip(map(checked, arguments[1::2]), arguments[2::2], strict=True))


def _put(session: Session, key: bytes, value: bytes, expires_ms: int) -> Steps[Reply]:
    checked(key)
    if expires_ms and expires_ms <= session.now_ms():
        write = Write(session.keyspace, key, Delete())
    elif len(value) > session.host.limits.value_bytes or value[:1] == b"\0":
        return (yield from _put_encoded(session, key, value, expires_ms))
    else:
        write = Write(session.keyspace, key, Put(value, expires_ms))
    yield from execute(write)
    return OK


def _put_encoded(session: Session, key: bytes, value: bytes, expires_ms: int) -> Steps[Reply]:
    """Store a value that needs parts or an escape. A refusal must not leave some of the parts."""

    def put() -> Steps[Reply]:
        update = yield from store(session, key, value, expires_ms)
        yield from execute(update.as_write(session.keyspace, key))
        return OK

    def admit_and_put() -> Steps[Reply]:
        whole = session.whole
        try:
            claim(session, len(value))
            admit_value(session, [Name(session.keyspace, key)], len(value))
            return (yield from put())
        finally:
            release(session.host, whole)

    if session.whole is not None:
        return put()
    return as_whole(session, new_moment(session.host), admit_and_put())


def _put_with_ttl(session: Session, arguments: list[bytes], unit: Unit) -> Steps[Reply]:
    name, key, time, value = arguments
    return _put(session, key, value, expiry(name, time, unit, session.now_ms()))


def _set_conditionally(
    session: Session, key: bytes, value: bytes, options: _Options, expires_ms: int
) -> Steps[Reply]:
    checked(key)
    if 0 < expires_ms <= session.now_ms():
        update = Update(None)
    else:
        keeps_ttl = options.ttl == b"KEEPTTL"
        update = yield from store(session, key, value, expires_ms, keeps_ttl=keeps_ttl)
    if options.returns_old:
        return (yield from _exchange(session, key, options.condition, update))
    write = write_if(session, key, options.condition, update)
    if (yield from for_writer(session, [key], write)):
        return OK
    yield from discard(session, key, update.stored)
    return None


def _parse_options(arguments: list[bytes], *, is_set: bool) -> _Options:
    """Parse the options of SET or GETEX. An option may be repeated, but not contradicted."""
    condition, returns_old, ttl, time = _Options()
    words = iter(arguments)
    for word in words:
        name = word.upper()
        if is_set and name in _CONDITIONS and condition in (Condition.NONE, _CONDITIONS[name]):
            condition = _CONDITIONS[name]
        elif is_set and name == b"GET":
            returns_old = True
        elif ttl and name != ttl:
            raise syntax_error()
        elif name == (b"KEEPTTL" if is_set else b"PERSIST"):
            ttl = name
        elif name in UNITS and (argument := next(words, None)) is not None:
            ttl, time = name, argument
        else:
            raise syntax_error()
    return _Options(condition, returns_old, ttl, time)


# ---- rewriting -------------------------------------------------------------------------------


@command(
    "GETSET", 3, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.MAJORITY,
    differences=_DEFAULT_TTL,
)  # fmt: skip
def getset(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a key's value, and return the previous one."""
    return _set_conditionally(session, arguments[1], arguments[2], _Options(returns_old=True), 0)


@command(
    "GETDEL", 2, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.MAJORITY,
)  # fmt: skip
def getdel(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Delete a key, and return its value."""
    return _exchange(session, checked(arguments[1]), Condition.NONE, Update(None))


@command(
    "APPEND", 3, keys=ONE_KEY, roles=WRITES, availability=Availability.MAJORITY,
    differences=_LARGE,
)  # fmt: skip
def append(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Append to a key's value, and return the new length."""
    return _splice(session, checked(arguments[1]), arguments[2], len)


@command(
    "SETRANGE", 4, keys=ONE_KEY, roles=WRITES, availability=Availability.MAJORITY,
    differences=_LARGE,
)  # fmt: skip
def setrange(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Overwrite a part of a key's value, and return the new length."""
    key, offset = checked(arguments[1]), integer(arguments[2])
    if offset < 0:
        raise CommandError("offset is out of range")
    if not arguments[3]:
        return for_writer(session, [key], strlen(session, arguments))
    return _splice(session, key, arguments[3], lambda _: offset)


def _exchange(session: Session, key: bytes, condition: Condition, update: Update) -> Steps[Reply]:
    """Apply an update if the condition holds, and return the key's previous value in any case."""
    old = None

    def plan(stored: bytes | None) -> Steps[Update | None]:
        nonlocal old
        old = yield from content(session, key, stored)
        return update if holds(condition, stored) else None

    if not (yield from rewrite(session, Target(key), plan)):
        yield from discard(session, key, update.stored)
    return old


def _splice(
    session: Session, key: bytes, data: bytes, offset_in: Callable[[bytes], int]
) -> Steps[Reply]:
    """Write data into a key's value, after padding it with zeros. Return the new length."""
    length, limit = 0, session.host.limits.client_bytes

    def plan(stored: bytes | None) -> Steps[Update | None]:
        nonlocal length
        old = (yield from content(session, key, stored)) or b""
        start = offset_in(old)
        end = start + len(data)
        if (length := max(len(old), end)) > limit:
            raise CommandError(f"string exceeds maximum allowed size ({limit:,} bytes)")
        new = b"".join((old[:start].ljust(start, b"\0"), data, old[end:]))
        return (yield from store(session, key, new, keeps_ttl=True))

    yield from for_writer(session, [key], rewrite(session, Target(key), plan))
    return length
