"""Adds to a counter, which is a key or a field of a hash, within Redis's range of 64 bits."""

from __future__ import annotations

from contextlib import suppress
from fractions import Fraction
from typing import Final

from kvnode.core.messages.events import ErrorCode, Failure, GetResult, Outcome
from kvnode.core.requests.latches.table import EXCLUSIVE
from kvnode.core.versions.types.counter import WriterTotal
from kvnode.core.writes.increment import Increment
from kvnode.redis.procedures.steps import Steps, error_of, execute
from kvnode.redis.protocol.arguments import INT64_MAX, INT64_MIN, NOT_AN_INTEGER, integer
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Total
from kvnode.redis.values.attempts import counter_in
from kvnode.redis.values.latching import widen_latches
from kvnode.redis.values.rewrites import Target
from kvnode.runtime.clients.requests import Read, Write, WriteResult
from kvproto.formats.amounts import Amount, amount_in, amount_text
from kvproto.formats.expiry import NEVER
from kvproto.formats.reasons import Reason
from kvproto.formats.token import token
from kvproto.policy.counter_writers import TOTAL_MAX, is_in_range

FIELD_IS_NO_INTEGER: Final = "hash value is not an integer"
_OVERFLOW = "increment or decrement would overflow"


class _OutOfRange(CommandError):
    """An increment was undone, because the counter was outside the range before or after it."""


def add(session: Session, target: Target, amount: int) -> Steps[int]:
    """Add to a counter, and return its new value.

    Raises:
        CommandError: The value is no integer, the sum would overflow, or the write failed.
    """
    if abs(amount) <= TOTAL_MAX:
        with suppress(_OutOfRange):
            return (yield from _add_once(session, target, amount))
        if not target.member:  # The cause may be another command's increment, which shares the key.
            exclusive = {token(session.keyspace, target.key): EXCLUSIVE}
            yield from widen_latches(session, session.keyspace, exclusive)
    return (yield from _add_checked(session, target, amount))


def _add_once(session: Session, target: Target, amount: int) -> Steps[int]:
    """Add an amount that fits into one increment, and undo that if it has left the range."""
    result: WriteResult | Failure
    (result,) = yield [_increment(session, target, amount)]
    if isinstance(result, Failure):
        if result.code is ErrorCode.INVALID_REQUEST and result.outcome is Outcome.NOT_APPLIED:
            yield from _read_integer(session, target)  # Clients expect Redis's error for this.
        raise error_of(result)
    number = int(result.number)
    was_in_range = INT64_MIN <= number - amount <= INT64_MAX
    if was_in_range and INT64_MIN <= number <= INT64_MAX:
        return number
    # A counter has no limit of its own, because no node knows its sum before it adds to it.
    (result,) = yield [_increment(session, target, -amount)]
    if isinstance(result, Failure):
        text = f"the counter has left the 64-bit range, and undoing that failed: {result.message}"
        raise CommandError(text, "UNCERTAIN")
    raise _OutOfRange(_OVERFLOW if was_in_range else _no_integer(target))


def has_counted(read: GetResult, total: Total) -> bool:
    """Return whether a counter that was read `with_versions` has a client's total already.

    Raises:
        CommandError: It lacks the client's previous total, as after a flush or a rollback. The new
            one would add those increments again.
    """
    known, number = _known_total(read, total), int.from_bytes(total.write_id[8:])
    if known.number != number - 1 and known != (number, total.amount):
        text = "the field does not have this client's previous total; retry with a new writer id"
        raise CommandError(text, reason=Reason.WRITER_EXPIRED)
    return known.number == number


def stored_total(read: GetResult, total: Total) -> Total:
    """Return a client's total with the amount that a counter has for that client."""
    return total._replace(amount=Fraction(_known_total(read, total).total))


def _known_total(read: GetResult, total: Total) -> WriterTotal:
    return counter_in(read).totals.of.get(int.from_bytes(total.write_id[:8]), WriterTotal(0, 0))


def difference(old: bytes, new: bytes) -> Fraction | None:
    """Return the increment that turns one number into another, or None if a counter cannot."""
    before, after = amount_in(old), amount_in(new)
    if before is None or after is None or not is_in_range(after - before):
        return None
    return Fraction(after - before)


def add_fraction(session: Session, target: Target, amount: Fraction) -> Steps[None]:
    """Add the result of `difference` to a field, with this node as the writer.

    Raises:
        CommandError: The write failed.
    """
    yield from execute(_increment(session, target, amount))


def store_total(session: Session, target: Target, total: Total) -> Steps[int]:
    """Store a client's running total in a field, and return the field's new value.

    Raises:
        CommandError: The write failed.
    """
    write = _increment(session, target, total.amount)._replace(write_id=total.write_id)
    result: WriteResult = yield from execute(write)
    return int(result.number)


def require_room(number: int, amount: int) -> None:
    """Raise CommandError if a sum would overflow."""
    if not INT64_MIN <= number + amount <= INT64_MAX:
        raise CommandError(_OVERFLOW)


def _increment(session: Session, target: Target, amount: Amount) -> Write:
    if target.member:  # Only the header of a hash takes the keyspace's default TTL.
        operation = Increment(amount_text(amount), NEVER)
        return Write(session.keyspace, target.member, operation, target.key, timestamp=target.stamp)
    return Write(session.keyspace, target.key, Increment(amount_text(amount)))


def _add_checked(session: Session, target: Target, amount: int) -> Steps[int]:
    """Check the sum first, and then add any amount, in several increments if it is large."""
    number, left = (yield from _read_integer(session, target)), amount
    require_room(number, amount)
    while left:
        step = max(-TOTAL_MAX, min(left, TOTAL_MAX))
        try:
            number = yield from _add_once(session, target, step)
        except CommandError as error:
            if left == amount:
                raise
            text = f"only {amount - left:,} of {amount:,} is known to have been added: {error}"
            raise CommandError(text, "UNCERTAIN") from None
        left -= step
    return number


def _read_integer(session: Session, target: Target) -> Steps[int]:
    """Return the value, or 0 if it is absent. Raise CommandError if it is not an integer."""
    value = (yield from execute(Read(session.keyspace, *target.address))).value
    return 0 if value is None else integer(value, _no_integer(target))


def _no_integer(target: Target) -> str:
    return FIELD_IS_NO_INTEGER if target.member else NOT_AN_INTEGER
