"""Runs the member writes that several connections make to one key as one write of many members.

The first command waits for the event loop's next pass, and then writes the members of all that
have joined it. They share the work on the header, and the cost of each step.

Invariants:
- The write begins after all its commands have, and ends before any replies or releases a latch.
- Its commands have the same caller, and so the same rights, level and region.
- No two of them name the same member, so their order does not affect their replies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Mapping
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import MEMBERS_PER_STEP

T = TypeVar("T")
R = TypeVar("R")


class _Command(NamedTuple):
    changes: Mapping[bytes, Any]
    outcome: asyncio.Future[list[Any] | Exception | None]
    """None means that the command must write its members itself."""


def write_shared(
    session: Session,
    kind: Hashable,
    changes: Mapping[bytes, T],
    write: Callable[[Mapping[bytes, T]], Steps[list[R]]],
) -> Steps[list[R]]:
    """Return the result of `write(changes)`, which has an element for each member.

    Commands of the same `kind` must have the same key and an equivalent `write`.

    Raises:
        CommandError: `write` raised it.
    """
    if not session.may_share_calls or len(changes) >= MEMBERS_PER_STEP:
        return (yield from write(changes))
    mine = _Command(changes, asyncio.get_running_loop().create_future())
    name = id(session.caller), session.keyspace, kind
    if call := session.host.shared_calls.add(name, mine, partial(_write_together, write)):
        yield from call
    outcome: list[R] | Exception | None = yield mine.outcome
    if isinstance(outcome, Exception):
        raise outcome
    return (yield from write(changes)) if outcome is None else outcome


def _write_together(
    write: Callable[[Mapping[bytes, T]], Steps[list[R]]], commands: list[_Command]
) -> Steps[None]:
    changes: dict[bytes, T] = {}
    included = []
    for command in commands:
        fits = len(changes) + len(command.changes) <= MEMBERS_PER_STEP
        if fits and changes.keys().isdisjoint(command.changes):
            changes.update(command.changes)
            included.append(command)
        else:
            command.outcome.set_result(None)
    try:
        results = iter((yield from write(changes)))
    except Exception as error:  # noqa: BLE001 (passed on: each command raises it)
        # After ERR no member was written, and the error may concern only one of the commands.
        is_retried = isinstance(error, CommandError) and error.code == "ERR" and len(included) > 1
        for command in included:
            command.outcome.set_result(None if is_retried else error)
    else:
        for command in included:
            command.outcome.set_result(list(islice(results, len(command.changes))))
