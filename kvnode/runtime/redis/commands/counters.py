"""The commands on numbers. Integers are kvnode's counters, with this node as the writer."""

from __future__ import annotations

from kvnode.core.messages import ErrorCode, Failure, Outcome
from kvnode.core.writes.increment import Increment
from kvnode.runtime.clients.requests import Read, Write, WriteResult
from kvnode.runtime.redis.arguments import (
    INT64_MAX,
    INT64_MIN,
    NOT_AN_INTEGER,
    integer,
)
from kvnode.runtime.redis.replies import CommandError, Reply
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import Steps, error_of, execute
from kvnode.runtime.redis.table import ONE_KEY, READS_AND_WRITES, Availability, Order, command
from kvnode.runtime.redis.values import floats
from kvnode.runtime.redis.values.access import checked
from kvnode.runtime.redis.values.rewrites import Target, rewrite
from kvnode.runtime.redis.values.stored import Update, decode, length_of, read_range, store
from kvproto.counter_writers import TOTAL_MAX

_OVERFLOW = "increment or decrement would overflow"
_TOTAL_DIGITS = len(str(TOTAL_MAX))
_AS_INCR = "The differences of INCR apply."
_AS_INCRBY = (
    f"{_AS_INCR} An amount of 2^62 or more is added in two or three steps, which other clients "
    "can see."
)


def _order_of_amount(arguments: list[bytes]) -> Order:
    return Order.ADD if len(arguments[2]) < _TOTAL_DIGITS else Order.WRITE


@command(
    "INCR", 2, keys=ONE_KEY, roles=READS_AND_WRITES, order=Order.ADD,
    availability=Availability.COUNTER,
    differences="No increment is lost. While a node fails or rejoins, two clients can get the same "
    "number and another number can be skipped, so it is not a unique id. "
    "Values such as `+1` and `007` count as integers. An increment that "
    "overflows 64 bits is applied and then undone, so concurrent commands, also those of the same "
    "pipeline, can see it and fail too. A counter without a TTL gets its keyspace's default TTL, "
    "if there is one.",
)  # fmt: skip
def incr(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add 1 to a counter, and return its new value."""
    return _add(session, arguments[1], 1)


@command(
    "DECR", 2, keys=ONE_KEY, roles=READS_AND_WRITES, order=Order.ADD,
    availability=Availability.COUNTER, differences=_AS_INCR,
)  # fmt: skip
def decr(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Subtract 1 from a counter, and return its new value."""
    return _add(session, arguments[1], -1)


@command(
    "INCRBY", 3, keys=ONE_KEY, roles=READS_AND_WRITES, order=_order_of_amount,
    availability=Availability.COUNTER, differences=_AS_INCRBY,
)  # fmt: skip
def incrby(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add an integer to a counter, and return its new value."""
    return _add(session, arguments[1], integer(arguments[2]))


@command(
    "DECRBY", 3, keys=ONE_KEY, roles=READS_AND_WRITES, order=_order_of_amount,
    availability=Availability.COUNTER, differences=_AS_INCRBY,
)  # fmt: skip
def decrby(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Subtract an integer from a counter, and return its new value."""
    if (amount := integer(arguments[2])) == INT64_MIN:
        raise CommandError("decrement would overflow")
    return _add(session, arguments[1], -amount)


@command(
    "INCRBYFLOAT", 3, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.MAJORITY,
    differences="It is a conditional write, because counters hold only integers. An INCR of the "
    "same key at the same moment can be lost. The digits are those of Redis on x86-64.",
)  # fmt: skip
def incrbyfloat(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add a floating-point number to a key's value, and return the sum."""
    key, total = checked(arguments[1]), b""

    def plan(stored: bytes | None) -> Steps[Update | None]:
        nonlocal total
        value = yield from decode(session, key, b"0" if stored is None else stored)
        if (length := length_of(value)) > floats.TEXT_BYTES_MAX:
            raise floats.not_a_float()
        total = floats.add((yield from read_range(session, key, value, 0, length)), arguments[2])
        return (yield from store(session, key, total, keeps_ttl=True))

    yield from rewrite(session, Target(key), plan)
    return total


def _add(session: Session, key: bytes, amount: int) -> Steps[Reply]:
    if abs(amount) > TOTAL_MAX:
        return (yield from _add_in_steps(session, checked(key), amount))
    result: WriteResult | Failure
    (result,) = yield [Write(session.keyspace, checked(key), Increment(b"%d" % amount))]
    if isinstance(result, Failure):
        if result.code is ErrorCode.INVALID_REQUEST and result.outcome is Outcome.NOT_APPLIED:
            yield from _read_integer(session, key)  # Clients expect Redis's error for this cause.
        raise error_of(result)
    number = int(result.number)
    was_in_range = INT64_MIN <= number - amount <= INT64_MAX
    if was_in_range and INT64_MIN <= number <= INT64_MAX:
        return number
    # A counter has no limit of its own, because no node knows its sum before it adds to it.
    (result,) = yield [Write(session.keyspace, key, Increment(b"%d" % -amount))]
    if isinstance(result, Failure):
        text = f"the counter has left the 64-bit range, and undoing that failed: {result.message}"
        raise CommandError(text, "UNCERTAIN")
    raise CommandError(_OVERFLOW if was_in_range else NOT_AN_INTEGER)


def _add_in_steps(session: Session, key: bytes, amount: int) -> Steps[Reply]:
    """Add an amount that is too large for one increment."""
    if not INT64_MIN <= (yield from _read_integer(session, key)) + amount <= INT64_MAX:
        raise CommandError(_OVERFLOW)
    left, number = amount, None
    while left:
        step = max(-TOTAL_MAX, min(left, TOTAL_MAX))
        try:
            number = yield from _add(session, key, step)
        except CommandError as error:
            if left == amount:
                raise
            text = f"only {amount - left:,} of {amount:,} is known to have been added: {error}"
            raise CommandError(text, "UNCERTAIN") from None
        left -= step
    return number


def _read_integer(session: Session, key: bytes) -> Steps[int]:
    """Return a key's value, or 0 if it is absent. Raise CommandError if it is not an integer."""
    value = (yield from execute(Read(session.keyspace, key))).value
    return 0 if value is None else integer(value)
