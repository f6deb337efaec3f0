"""Pushes, which count once although they are repeated after a failure.

The caller that would repeat a push names its items: the Python client, or else the node that has
the client's connection. A name holds the time at which the push began, and is the item's position.

A push must follow every push and delete that had ended before it began, whatever the clocks say. A
home therefore declines a first attempt that would not, and replies with a later position.

Invariants:
- An item keeps its name once it may have been stored.
- A home stores a push only once it has the list's length, so the reply is no estimate.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.list_entries import offset_of, position
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt, Placement
from kvnode.redis.typed.homes import call_home, home_procedure
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.typed.lists.loans import call_list, may_borrow, memory_of
from kvnode.redis.typed.lists.storing import list_put, store
from kvproto.policy.command_retries import CALL_ID_BYTES


class Offered(NamedTuple):
    """The reply to a first attempt."""

    length: int
    is_estimate: bool = False
    """Never set. Nodes of 0.9.0 expect this field."""
    name: bytes = b""
    """The name that the first item must get instead, if nothing was stored."""


def push(session: Session, key: bytes, end: bytes, items: list[bytes]) -> Steps[int]:
    """Add items at one end of a list, and return its length.

    Raises:
        CommandError: The push failed, or its outcome is unknown.
    """
    attempt = session.terms.identified
    if attempt is not None and attempt.placement is not None:
        return (yield from _push_for_client(session, attempt, key, end, items))
    host = session.host
    stamp, unique = host.clock.tick(host.wall_ms()), host.random.randbytes(CALL_ID_BYTES)
    first = position(stamp, bool(end), unique)
    if (reply := (yield from _offer(session, key, first, items, is_final=False))).name:
        reply = yield from _offer(session, key, reply.name, items, is_final=True)
    return reply.length


def _push_for_client(
    session: Session, attempt: Attempt, key: bytes, end: bytes, items: list[bytes]
) -> Steps[int]:
    """Make one attempt of a client that has named its items."""
    assert attempt.placement is not None
    stamp, is_final = attempt.placement
    first = position(stamp, bool(end), attempt.call_id)
    if attempt.number:
        return (yield from _repeat(session, key, first, items))
    if (reply := (yield from _offer(session, key, first, items, is_final=is_final))).name:
        attempt.placement = Placement(abs(offset_of(reply.name)), is_final=True)
        raise CommandError("the list has later items than this position", "TRYAGAIN")
    return reply.length


def _offer(
    session: Session, key: bytes, first: bytes, items: list[bytes], *, is_final: bool
) -> Steps[Offered]:
    """Make a first attempt. If its outcome is unknown, repeat it, at the next home if necessary."""
    try:
        reply: Any = yield from call_list(
            session, key, list_offer, [first, b"1" * is_final, *items]
        )
    except CommandError as error:
        if error.code == "UNCERTAIN" and not may_borrow(session):
            with suppress(CommandError):
                return Offered((yield from _repeat(session, key, first, items)))
        raise
    return Offered(*reply)


def _repeat(session: Session, key: bytes, first: bytes, items: list[bytes]) -> Steps[int]:
    yield from call_list(session, key, list_await_length, [])
    arguments = [first, b"%d" % abs(offset_of(first)), *items]
    reply: Any = yield from call_home(session, key, list_put, arguments)
    return int(reply)


# ---- at the home -----------------------------------------------------------------------------


@home_procedure
def list_offer(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Store the items of a first attempt, or decline their name. The reply is `Offered`.

    The arguments are the first name, whether a home has chosen it, and the items.
    """
    first, is_final, *items = arguments
    with memory_of(session, key) as memory:
        home = HomeList(session, key, memory, writes=True, is_push=True)
        yield from home.open()
        yield from home.require_length()
        stamp = abs(offset_of(first))
        if first in memory.in_flight:
            raise CommandError("a repeat of this push has overtaken it", "UNCERTAIN")
        if is_final or max(memory.newest, home.key.watermark) < stamp <= home.key.stamp:
            return [*Offered((yield from store(home, first, stamp, items)))]
        return [*Offered(0, name=home.next_name(is_right=offset_of(first) > 0))]


@home_procedure(reads=True)
def list_await_length(session: Session, key: bytes, _: list[bytes]) -> Steps[Reply]:
    """Return the length, as a push needs it. Raise StillCounting if the home does not have it."""
    with session.host.lists.use(session.keyspace, key) as memory:
        home = HomeList(session, key, memory, writes=True, is_push=True)
        yield from home.open()
        yield from home.require_length()
        return home.memory.length
