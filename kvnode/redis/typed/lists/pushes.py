"""Pushes, which count once although they are repeated after a failure.

The caller that would repeat a push names its items: the Python client, or else the node that has
the client's connection. A name holds the time at which the push began, and is the item's position.

A push must follow every push and delete that had ended before it began, whatever the clocks say. A
home therefore declines a first attempt that would not, and replies with a later position.

Invariant: an item keeps its name once it may have been stored.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.list_entries import offset_of, position
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Placement
from kvnode.redis.typed.homes import call_home, home_procedure
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.typed.lists.loans import call_list, may_borrow, memory_of
from kvnode.redis.typed.lists.previous_release import list_push
from kvnode.redis.typed.lists.storing import list_put, store
from kvnode.redis.values.buffer import is_upgraded
from kvproto.policy.command_retries import CALL_ID_BYTES


def push(session: Session, key: bytes, end: bytes, items: list[bytes]) -> Steps[int]:
    """Add items at one end of a list, and return its length.

    Raises:
        CommandError: The push failed, or its outcome is unknown.
    """
    host, attempt = session.host, session.terms.identified
    reply: Any
    if attempt is not None and (placement := attempt.placement) is not None:
        first = position(placement.position, bool(end), attempt.call_id)
        if attempt.number:
            return (yield from _repeat(session, key, first, items))
        reply = yield from _offer(session, key, first, items, placement.is_final, needs_count=False)
        if isinstance(reply, bytes):
            attempt.placement = Placement(abs(offset_of(reply)), is_final=True)
            raise CommandError("the list has later items than this position", "TRYAGAIN")
    elif is_upgraded(host):
        unique = host.random.randbytes(CALL_ID_BYTES)
        first = position(host.clock.tick(host.wall_ms()), bool(end), unique)
        reply = yield from _offer(session, key, first, items, is_final=False)
        if isinstance(reply, bytes):
            reply = yield from _offer(session, key, reply, items, is_final=True)
    else:
        reply = yield from call_home(session, key, list_push, [end, b"", *items])
    return int(reply)


def _offer(
    session: Session, key: bytes, first: bytes, items: list[bytes], is_final: bool,
    *, needs_count: bool = True,
) -> Steps[Reply]:  # fmt: skip
    """Make a first attempt. If its outcome is unknown, repeat it, at the next home if necessary."""
    arguments = [first, b"1" * is_final, b"1" * needs_count, *items]
    try:
        return (yield from call_list(session, key, list_offer, arguments))
    except CommandError as error:
        if error.code == "UNCERTAIN" and not may_borrow(session):
            with suppress(CommandError):
                return (yield from _repeat(session, key, first, items))
        raise


def _repeat(session: Session, key: bytes, first: bytes, items: list[bytes]) -> Steps[int]:
    arguments = [first, b"%d" % abs(offset_of(first)), *items]
    reply: Any = yield from call_home(session, key, list_put, arguments)
    return int(reply)


@home_procedure
def list_offer(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Store the items of a first attempt, and return the length. Or return a later name for them.

    The arguments are the first name, whether a home has chosen it, whether the length must be
    exact, and the items.
    """
    first, is_final, needs_count, *items = arguments
    with memory_of(session, key) as memory:
        home = HomeList(
            session, key, memory, writes=True, is_push=True, needs_count=bool(needs_count)
        )
        yield from home.open()
        stamp = abs(offset_of(first))
        if first in memory.in_flight:
            raise CommandError("a repeat of this push has overtaken it", "UNCERTAIN")
        if is_final or max(memory.newest, home.key.watermark) < stamp <= home.key.stamp:
            return (yield from store(home, first, stamp, items))
        return home.next_name(is_right=offset_of(first) > 0)
