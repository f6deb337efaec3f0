"""The pushes of scripts and transactions that cannot borrow their list (see `loans`).

Such a push goes on at the next home if the first one fails. An uncertain push would stop a script
halfway, after it may have deleted the jobs that it is moving. The run's own node therefore chooses
the positions. Every home then stores the same members, and a push that runs twice counts once.

Invariant: a home accepts new positions only beyond the list's end, even if a clock is wrong.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from kvnode.core.versions.hlc import Timestamp
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.list_entries import offset_of, position
from kvnode.redis.state.session import Session
from kvnode.redis.typed.homes import call_home
from kvnode.redis.typed.lists.claims import list_position
from kvnode.redis.typed.lists.procedures import list_push, list_push_at
from kvnode.redis.typed.member_writes import in_groups


def push_within_run(session: Session, key: bytes, end: bytes, items: list[bytes]) -> Steps[int]:
    """Add items at one end of a list, and return its length.

    Raises:
        CommandError: The push failed, or its outcome is unknown.
    """
    return (yield from in_groups(session, items, partial(_push_group, session, key, end)))[-1]


def _push_group(session: Session, key: bytes, end: bytes, items: Sequence[bytes]) -> Steps[int]:
    host = session.host
    reply: Any
    for _ in range(2):
        names = [position(host.clock.tick(host.wall_ms()), bool(end), host.random) for _ in items]
        placed = [part for pair in zip(names, items, strict=True) for part in pair]
        try:
            reply = yield from call_home(session, key, list_push_at, placed)
        except CommandError as error:
            if error.code != "TRYAGAIN":  # This code means that no home has stored anything.
                raise
            reply = yield from call_home(session, key, list_position, [end])
            host.clock.observe(Timestamp(abs(offset_of(reply[0]))), host.wall_ms())
        else:
            host.clock.observe(Timestamp(reply[1]), host.wall_ms())
            return int(reply[0])
    # Other commands are pushing too, or the list's end is far ahead of the clocks.
    reply = yield from call_home(session, key, list_push, [end, b"", *items])
    return int(reply)
