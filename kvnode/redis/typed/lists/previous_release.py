"""The procedures for pushes that nodes of 0.8.0 call, and that serve during an upgrade from it."""

from __future__ import annotations

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state.session import Session
from kvnode.redis.typed.homes import home_procedure
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.typed.lists.procedures import on_list
from kvnode.redis.typed.lists.storing import store


@on_list(writes=True, is_push=True)
def list_push(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Name items and add them. The flags are "at the right" and "only if the list exists"."""
    is_right, must_exist, *items = arguments
    if must_exist and home.memory.is_empty:
        return 0
    return (yield from store(home, home.next_name(bool(is_right)), home.key.stamp, items))


@home_procedure
def list_push_at(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Decline the positions of a script's items. Its node then calls `list_push`."""
    yield from ()
    raise CommandError("this node names the items itself during an upgrade", "TRYAGAIN")
