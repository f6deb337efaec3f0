"""The commands on hashes. A field is named by its id and then itself, and its value is as given.

A field that has been incremented is a counter, with the timestamp of its latest increment. If that
increment has missed an earlier deletion of the hash, the field survives with its whole count. See
docs/internals/data-types.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.core.messages.events import GetResult
from kvnode.core.ring.features import FeatureLevel
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.hlc import LOGICAL_BITS
from kvnode.core.writes.counters import restart_id
from kvnode.redis.execution.table import (
    ONE_KEY,
    READS_AND_WRITES,
    WRITES,
    Availability,
    Order,
    command,
    read_command,
)
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.arguments import integer, integer_or_none
from kvnode.redis.protocol.replies import OK, CommandError, Pairs, Reply, WrongArity
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import (
    ID_BYTES,
    Member,
    Span,
    TypedKey,
    in_order_of_writing,
    member_id,
    member_key,
)
from kvnode.redis.typed.member_scans import (
    RANDOM_DIFFERENCES,
    SCAN_DIFFERENCES,
    random_members,
    random_options,
    scan_members,
)
from kvnode.redis.typed.member_writes import write_members
from kvnode.redis.typed.named_pops import NamedPop, is_named_pop
from kvnode.redis.typed.summaries import SIZE_COST, count_members
from kvnode.redis.values import floats, increments
from kvnode.redis.values.access import for_writer
from kvnode.redis.values.attempts import counter_in
from kvnode.redis.values.rewrites import Target, rewrite
from kvnode.redis.values.stored import Update
from kvproto.formats.amounts import amount_in, amount_text
from kvproto.formats.expiry import NEVER

_ALL = Span(KeyType.HASH.letter)
_FIELD_AT = len(_ALL.prefix) + ID_BYTES
KEY_AND_FIELD_BYTES_MAX = KEY_BYTES_MAX - len(MEMBER_MARK) - _FIELD_AT
"""The most bytes of a hash's key and one of its fields together."""
_REPEAT_MS = 1_000
"""The time within which the caller of a delete is expected to have repeated it."""
_AS_HSET = f"The key and a field together have at most {KEY_AND_FIELD_BYTES_MAX:,} bytes."
_ORDER = "A field that is changed moves to the end, and a large hash has no particular order."


def field_name(field: bytes) -> bytes:
    """Return the name of the member that stores a field."""
    return _ALL.prefix + member_id(field) + field


def field_of(member: Member) -> bytes:
    """Return the field that a member stores."""
    return member.name[_FIELD_AT:]


# ---- plain writes ----------------------------------------------------------------------------


@command(
    "HSET", -4, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None, 2),
    availability=Availability.MERGE, differences=_AS_HSET,
)  # fmt: skip
def hset(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set fields of a hash, and return how many of them are new."""
    if len(arguments) % 2:
        raise WrongArity(arguments[0].decode())
    changes = dict(zip(map(field_name, arguments[2::2]), arguments[3::2], strict=True))
    return len(changes) - (yield from write_members(session, arguments[1], KeyType.HASH, changes))


@command(
    "HMSET", -4, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None, 2),
    availability=Availability.MERGE, differences=_AS_HSET,
)  # fmt: skip
def hmset(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set fields of a hash."""
    yield from hset(session, arguments)
    return OK


@command(
    "HDEL", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE,
)  # fmt: skip
def hdel(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove fields from a hash, and return how many of them it had."""
    changes = dict.fromkeys(map(field_name, _storable(arguments[1], arguments[2:])))
    if is_named_pop(session, len(changes)):
        pop = NamedPop(session, arguments[1], KeyType.HASH, next(iter(changes)))
        if (outcome := (yield from pop.run())) is not None:
            if outcome.is_removed:
                yield from pop.key.after_removal()
            return int(outcome.is_removed)
    return (yield from write_members(session, arguments[1], KeyType.HASH, changes))


# ---- writes that depend on the value ---------------------------------------------------------


@command(
    "HSETNX", 4, keys=ONE_KEY, roles=WRITES, availability=Availability.MAJORITY,
    differences="It is a conditional write, so only one caller sets the field.",
)  # fmt: skip
def hsetnx(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Set a field of a hash if the hash does not have it."""
    key = TypedKey(session, arguments[1], KeyType.HASH, writes=True)
    name, value = field_name(arguments[2]), arguments[3]
    key.require_storable(name, value)
    yield from key.open()

    def plan(stored: bytes | None) -> Steps[Update | None]:
        if stored is not None:
            return None
        yield from key.create()
        return Update(value, NEVER)

    if (yield from for_writer(session, [key.key], key.earlier_rewrite(name))):
        return True
    yield from key.renew()
    return (yield from for_writer(session, [key.key], key.rewrite(name, plan)))


@command(
    "HINCRBY", 4, keys=ONE_KEY, roles=READS_AND_WRITES, order=Order.MEMBERS, members=slice(2, 3),
    availability=Availability.COUNTER,
    differences="The field is a counter, as with INCRBY: no increment is lost, but without "
    "isolation the reply is not a unique id. If one side of a partition deletes the hash, a "
    "field that the other side increments later keeps its whole count.",
)  # fmt: skip
def hincrby(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add an integer to a field of a hash, and return the field's new value."""
    amount, name = integer(arguments[3]), field_name(arguments[2])
    key = TypedKey(session, arguments[1], KeyType.HASH, writes=True)
    key.require_storable(name, b"")
    total = None if session.terms.attempt is None else session.terms.attempt.total
    (result,) = yield from key.open_with(key.reads([name], with_versions=total is not None))
    member = key.member_in(name, result)
    old = None  # The field's number, if only HINCRBYFLOAT would take it from a Redis client.
    if member and total and total.allows_fraction and integer_or_none(member.value) is None:
        old = amount_in(member.value)
        if old is None:
            if amount_in(plain := _float_sum(member.value, b"0")) is None:
                yield from key.renew()
                return plain  # It has so many digits that rounding absorbs any increment.
            yield from _spell_out(key, name)
            return (yield from hincrby(session, arguments))
    if total is not None and increments.has_counted(result, total):
        if member is None:
            return amount  # Somebody has removed the field since.
        amount = 0  # The field includes it already.
    elif member is not None and old is None:
        increments.require_room(integer(member.value, increments.FIELD_IS_NO_INTEGER), amount)
    target = yield from _prepare_count(key, name, result)
    if total is None:
        return (yield from increments.add(session, target, amount))
    if old is None:
        return (yield from increments.store_total(session, target, total))
    # A counter adds only a fraction to an assigned value that has one.
    yield from increments.store_total(
        session, target, total._replace(amount=Fraction(total.amount))
    )
    return amount_text(old + amount)


def _spell_out(key: TypedKey, name: bytes) -> Steps[None]:
    """Rewrite a number such as 1e-05 in plain digits, to which a counter can add.

    The number stays the same, so a retry need not recognise this write.
    """

    def plan(stored: bytes | None) -> Steps[Update | None]:
        yield []
        if stored is None or amount_in(stored) is not None:
            return None
        return Update(_float_sum(stored, b"0"), NEVER)

    yield from rewrite(key.session, Target(key.key, member_key(name), key.watermark), plan)


def _prepare_count(key: TypedKey, name: bytes, result: GetResult) -> Steps[Target]:
    """Make a field ready for an increment, given the result of reading it."""
    yield from key.create()
    # Until a deleted hash is swept, a replica can have a count from before the deletion that the
    # read has missed, so an absent field is reset too.
    may_be_old = result.timestamp > 0 or key.watermark > key.header.swept
    if may_be_old and result.timestamp <= key.watermark:
        yield from restart_field(key, name)
    counts = result.value is not None and result.timestamp > key.watermark
    if (counts and key.session.host.node.peer_levels.lacking(FeatureLevel.INCREMENT_STAMPS)) or (
        result.value is not None and (yield from _has_just_outlasted_delete(key, name))
    ):
        return Target(key.key, member_key(name), stamp=max(result.timestamp, key.watermark + 1))
    # A later timestamp could carry the count past a delete or an expiry during the command.
    stamp = key.increment_stamp if counts else key.stamp
    if key.header.expiry > key.now_ms:
        stamp = min(stamp, key.header.expiry << LOGICAL_BITS)
    return Target(key.key, member_key(name), stamp=max(stamp, key.watermark + 1))


def _has_just_outlasted_delete(key: TypedKey, name: bytes) -> Steps[bool]:
    """Return whether a field still has its count from before a delete that may be repeated.

    A delete without a latch is repeated to remove such fields (kvnode.core.writes.put). An
    increment that raised the field's timestamp meanwhile would make it outlast the repeat too.
    """
    cleared = key.header.cleared
    if key.now_ms - (cleared >> LOGICAL_BITS) > _REPEAT_MS:
        return False
    (result,) = yield from key.run(key.reads([name], with_versions=True))
    base = counter_in(result).base
    return base is not None and base.stamp <= cleared < result.timestamp


def restart_field(key: TypedKey, name: bytes) -> Steps[None]:
    """Reset a field from before the hash's deletion or expiry, so that it counts from zero.

    The delete depends only on the watermark. The restarts of concurrent commands are therefore
    attempts of one write, and a late one does not cancel the increments since the first.
    """
    write_id = restart_id(key.watermark)
    try:
        yield from execute(key.writing(name, None, key.watermark + 1)._replace(write_id=write_id))
    except CommandError as error:
        if error.code != "UNCERTAIN":
            raise
        why = str(error).partition(" ")[2]  # The field is absent with or without the delete.
        raise CommandError(f"nothing was added: {why}", "TRYAGAIN") from None


@command(
    "HINCRBYFLOAT", 4, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.COUNTER,
    differences="The field is a counter, as with HINCRBY. The digits are those of Redis on x86-64. "
    "It needs a majority if the field has an exponent, or over 40 digits or 17 decimals, or if "
    "the increment is 2^62 or more.",
)  # fmt: skip
def hincrbyfloat(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add a decimal number to a field of a hash, and return the field's new value."""
    if floats.parse(by := arguments[3]) is None:
        raise CommandError("value is NaN or Infinity")
    key, name = TypedKey(session, arguments[1], KeyType.HASH, writes=True), field_name(arguments[2])
    key.require_storable(name, b"")
    attempt = session.terms.identified
    total = None if attempt is None else attempt.total
    (result,) = yield from key.open_with(key.reads([name], with_versions=total is not None))
    member = key.member_in(name, result)
    if attempt is not None and total is None:  # Only receipts can recognise its retries.
        return (yield from _rewrite_float(key, name, by))
    total = total and increments.stored_total(result, total)
    if total is not None and increments.has_counted(result, total):
        if member is None:
            return _float_sum(None, by)  # Somebody has removed the field since.
        yield from increments.store_total(
            session, (yield from _prepare_count(key, name, result)), total
        )
        return member.value
    # The counter gets the exact difference, so that it shows the sum as Redis has rounded it.
    new = _float_sum(old := b"0" if member is None else member.value, by)
    amount = increments.difference(old, new)
    if amount is None:
        if total is not None:
            raise CommandError("the field cannot count this increment, so omit the increment id")
        return (yield from _rewrite_float(key, name, by))
    target = yield from _prepare_count(key, name, result)
    if total is None:
        yield from increments.add_fraction(session, target, amount)
    else:
        yield from increments.store_total(
            session, target, total._replace(amount=total.amount + amount)
        )
    return new


def _rewrite_float(key: TypedKey, name: bytes, by: bytes) -> Steps[bytes]:
    """Add to a field by a conditional write, where a counter cannot, and return the sum."""
    new = b""

    def plan(stored: bytes | None) -> Steps[Update | None]:
        nonlocal new
        new = _float_sum(stored, by)
        yield from key.create()
        return Update(new, NEVER)

    if earlier := (yield from key.earlier_rewrite(name, is_increment=True)):
        return earlier[0] or _float_sum(None, by)
    yield from key.rewrite(name, plan)
    return new


def _float_sum(stored: bytes | None, by: bytes) -> bytes:
    try:
        floats.parse(current := b"0" if stored is None else stored)
    except CommandError:
        raise CommandError("hash value is not a float") from None
    return floats.add(current, by)


# ---- reads -----------------------------------------------------------------------------------


@read_command("HGET", 3)
def hget(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the value of a field of a hash."""
    return (yield from _values(session, arguments))[0]


@read_command("HMGET", -3)
def hmget(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the values of fields of a hash."""
    return (yield from _values(session, arguments))


@read_command("HEXISTS", 3, is_metadata=True)
def hexists(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return whether a hash has a field."""
    return (yield from _values(session, arguments))[0] is not None


@read_command("HSTRLEN", 3, is_metadata=True)
def hstrlen(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the length of the value of a field of a hash."""
    return len((yield from _values(session, arguments))[0] or b"")


@read_command("HLEN", 2, SIZE_COST, is_metadata=True)
def hlen(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of fields of a hash."""
    key = TypedKey(session, arguments[1], KeyType.HASH)
    yield from key.open()
    return (yield from count_members(key, _ALL))


@read_command("HGETALL", 2, _ORDER)
def hgetall(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return all fields of a hash with their values."""
    return {field_of(each): each.value for each in (yield from _all(session, arguments[1]))}


@read_command("HKEYS", 2, _ORDER)
def hkeys(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return all fields of a hash."""
    return [field_of(each) for each in (yield from _all(session, arguments[1]))]


@read_command("HVALS", 2, _ORDER)
def hvals(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return all values of a hash."""
    return [each.value for each in (yield from _all(session, arguments[1]))]


@read_command("HSCAN", -3, SCAN_DIFFERENCES)
def hscan(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return some fields of a hash with their values, and the cursor from which to continue."""
    key = TypedKey(session, arguments[1], KeyType.HASH)
    cursor, found = yield from scan_members(key, arguments, field_of)
    return [cursor, [part for each in found for part in (field_of(each), each.value)]]


@read_command("HRANDFIELD", -2, RANDOM_DIFFERENCES)
def hrandfield(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return random fields of a hash."""
    count, with_values = random_options(arguments, b"WITHVALUES")
    key = TypedKey(session, arguments[1], KeyType.HASH)
    found = yield from random_members(key, 1 if count is None else count)
    if count is None:
        return field_of(found[0]) if found else None
    if with_values:
        return Pairs([(field_of(each), each.value) for each in found])
    return [field_of(each) for each in found]


def _storable(key: bytes, fields: Sequence[bytes]) -> list[bytes]:
    """Leave out the fields that are too long to exist."""
    longest = KEY_AND_FIELD_BYTES_MAX - len(key)
    return [field for field in fields if len(field) <= longest]


def _values(session: Session, arguments: list[bytes]) -> Steps[list[bytes | None]]:
    key = TypedKey(session, arguments[1], KeyType.HASH)
    fields = _storable(key.key, arguments[2:])
    found = yield from key.open([field_name(each) for each in fields])
    values = {field: each.value for field, each in zip(fields, found, strict=True) if each}
    return [values.get(field) for field in arguments[2:]]


def _all(session: Session, name: bytes) -> Steps[list[Member]]:
    key = TypedKey(session, name, KeyType.HASH)
    first = yield from key.open_page(_ALL)
    return in_order_of_writing((yield from key.take(_ALL, None, first=first, advice="use HSCAN")))
