"""Lets a client that repeats a slow command take over the first copy, instead of running another.

Some libraries cannot be kept waiting (kvnode.redis.server.keepalive). They close the connection
after a timeout, and send the command again. If the first copy has begun to commit, it must run to
its end, and becomes an *orphan*. An equal command of the same user gets the orphan's reply.

That is right even if the second command is no retry. The orphan's own client cannot know whether it
was applied, and its latches keep others from seeing its effect before the second one has begun.

Invariant: at most one command gets an orphan's reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.replies import Reply

RESEND_S = 1.5
"""How long an orphan that has ended keeps its latches. redis-py pauses for up to a second."""


class Work(NamedTuple):
    """What a single command or a transaction does."""

    context: Hashable
    """The caller, the keyspace and the version of the protocol."""
    commands: list[list[bytes]]


class Result(NamedTuple):
    """What an orphan leaves to the command that takes it over."""

    reply: Reply
    follow_ups: list[Any]
    """The orphan's own list, so that the taker can move the work to its session."""


@dataclass(slots=True, eq=False)
class Orphan:
    """A running command whose client has given up."""

    work: Work
    result: Result | None = None
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)
    is_taken: asyncio.Event = field(default_factory=asyncio.Event)


class Orphans(list[Orphan]):
    """The orphans of one node, oldest first."""

    __slots__ = ()

    def find(self, work: Work) -> Orphan | None:
        """Return an orphan that does this work, and that no command has taken over."""
        return next((x for x in self if x.work == work and not x.is_taken.is_set()), None)

    def end(self, orphan: Orphan, result: Result | None) -> Steps[None]:
        """Offer an orphan's result for a while. It has none if it has changed nothing."""
        orphan.result = result
        orphan.has_ended.set()
        if result is not None:
            yield from wait(_await_taker(orphan))
        self.remove(orphan)


async def _await_taker(orphan: Orphan) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(orphan.is_taken.wait(), RESEND_S)
