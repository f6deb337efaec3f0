"""The commands on numbers. Integers are kvnode's counters, with this node as the writer."""

from __future__ import annotations

from kvnode.redis.execution.table import ONE_KEY, READS_AND_WRITES, Availability, Order, command
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import (
    INT64_MIN,
    integer,
)
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values import floats, increments
from kvnode.redis.values.access import checked
from kvnode.redis.values.rewrites import Target, rewrite
from kvnode.redis.values.stored import Update, decode, length_of, read_range, store
from kvproto.policy.counter_writers import TOTAL_MAX

_TOTAL_DIGITS = len(str(TOTAL_MAX))
_AS_INCR = "The differences of INCR apply."


def _order_of_amount(arguments: list[bytes]) -> Order:
    return Order.ADD if len(arguments[2]) < _TOTAL_DIGITS else Order.WRITE


@command(
    "INCR", 2, keys=ONE_KEY, roles=READS_AND_WRITES, order=Order.ADD,
    availability=Availability.COUNTER,
    differences="Values such as `+1` and `007` count as integers. An increment that overflows 64 "
    "bits is applied and then undone. Native reads can see it, and concurrent increments can "
    "fail too if they are pipelined or not isolated. A counter without a TTL gets its keyspace's "
    "default TTL, if there is one.",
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
    availability=Availability.COUNTER, differences=_AS_INCR,
)  # fmt: skip
def incrby(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add an integer to a counter, and return its new value."""
    return _add(session, arguments[1], integer(arguments[2]))


@command(
    "DECRBY", 3, keys=ONE_KEY, roles=READS_AND_WRITES, order=_order_of_amount,
    availability=Availability.COUNTER, differences=_AS_INCR,
)  # fmt: skip
def decrby(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Subtract an integer from a counter, and return its new value."""
    if (amount := integer(arguments[2])) == INT64_MIN:
        raise CommandError("decrement would overflow")
    return _add(session, arguments[1], -amount)


@command(
    "INCRBYFLOAT", 3, keys=ONE_KEY, roles=READS_AND_WRITES, availability=Availability.MAJORITY,
    differences="It is a conditional write, because counters hold only integers. The digits are "
    "those of Redis on x86-64.",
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
    return increments.add(session, Target(checked(key)), amount)
