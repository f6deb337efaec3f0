"""The commands on sets. A member is named by its hash, and its value is the member itself."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.runtime.redis.replies import CommandError, Members, Reply
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import Steps
from kvnode.runtime.redis.table import ONE_KEY, READS, WRITES, Availability, Order, command
from kvnode.runtime.redis.typed.keys import (
    MEMBERS_PER_STEP,
    Span,
    TypedKey,
    in_order_of_writing,
    member_id,
)
from kvproto.typed_keys import KeyType

_ALL = Span(KeyType.SET.letter)
_AS_READ_BEFORE = (
    "The reply describes what a read found just before the write, so two concurrent commands can "
    "both count the same member. Several members are not written atomically."
)


@command(
    "SADD", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE, differences=_AS_READ_BEFORE,
)  # fmt: skip
def sadd(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Add members to a set, and return how many of them are new."""
    members = list(dict.fromkeys(arguments[2:]))
    return len(members) - (yield from _write(session, arguments[1], members, is_added=True))


@command(
    "SREM", -3, keys=ONE_KEY, roles=WRITES, order=Order.MEMBERS, members=slice(2, None),
    availability=Availability.MERGE, differences=_AS_READ_BEFORE,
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
    present = 0
    for start in range(0, len(members), MEMBERS_PER_STEP):
        key = TypedKey(session, name, KeyType.SET, writes=True)
        if is_added and not start:
            key.require_storable(b"", max(members, key=len))
        some = members[start : start + MEMBERS_PER_STEP]
        # A member that seems to need no change is written too, because a hint may hold another.
        changes = {_ALL.prefix + member_id(each): each if is_added else None for each in some}
        try:
            found = yield from key.open(list(changes))
            yield from key.write(changes)
        except CommandError as error:
            if not start:
                raise
            text = f"only the first {start:,} members are confirmed: {error}"
            raise CommandError(text, "UNCERTAIN") from None
        present += len(found) - found.count(None)
    if present and not is_added:
        yield from key.after_removal()
    return present
