"""The commands on sets. A member is named by its hash, and its value is the member itself."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.runtime.redis.replies import Members, Reply
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import Steps
from kvnode.runtime.redis.table import ONE_KEY, READS, WRITES, Availability, Order, command
from kvnode.runtime.redis.typed.keys import (
    Span,
    TypedKey,
    in_order_of_writing,
    member_id,
)
from kvnode.runtime.redis.typed.member_writes import AS_READ_BEFORE, write_members
from kvproto.typed_keys import KeyType

_ALL = Span(KeyType.SET.letter)


@command(
    "SADD", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE, differences=AS_READ_BEFORE,
)  # fmt: skip
def sadd(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add members to a set, and return how many of them are new."""
    members = list(dict.fromkeys(arguments[2:]))
    return len(members) - (yield from _write(session, arguments[1], members, is_added=True))


@command(
    "SREM", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE, differences=AS_READ_BEFORE,
)  # fmt: skip
def srem(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Remove members from a set, and return how many of them it had."""
    return _write(session, arguments[1], list(dict.fromkeys(arguments[2:])), is_added=False)


@command("SMEMBERS", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ)
def smembers(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return all members of a set."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    first = yield from key.open_page(_ALL)
    found = yield from key.take(_ALL, None, first=first, advice="use SSCAN")
    return Members([member.value for member in in_order_of_writing(found)])


@command(
    "SCARD", 2, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
    differences="It counts the members, so its time grows with their number.",
)  # fmt: skip
def scard(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of members of a set."""
    key = TypedKey(session, arguments[1], KeyType.SET)
    yield from key.open()
    return (yield from key.count(_ALL))


def _write(
    session: Session, name: bytes, members: Sequence[bytes], *, is_added: bool
) -> Steps[int]:
    """Add or remove distinct members, and return how many of them the set had."""
    changes = {_ALL.prefix + member_id(each): each if is_added else None for each in members}
    return write_members(session, name, KeyType.SET, changes)
