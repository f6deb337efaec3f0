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
from typing import Any, NamedTuple, TypeVar

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import MEMBERS_PER_STEP

T = TypeVar("T")
R = TypeVar("R")


class _Group(NamedTuple):
    changes: dict[bytes, Any]
    outcome: asyncio.Future[list[Any] | Exception]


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
    # A pipeline's commands run in lockstep, a script's may be buffered, and a span needs requests.
    is_free = session.latches.is_alone and session.may_block and session.host.begin_trace is None
    if not is_free or len(changes) >= MEMBERS_PER_STEP:
        return (yield from write(changes))
    groups: dict[Hashable, _Group] = session.host.member_groups
    name = id(session.caller), session.keyspace, kind
    group = groups.get(name)
    if (
        group is not None
        and (start := len(group.changes)) + len(changes) <= MEMBERS_PER_STEP
        and group.changes.keys().isdisjoint(changes)
    ):
        group.changes.update(changes)
        outcome = yield group.outcome
    else:
        loop, start = asyncio.get_running_loop(), 0
        group = groups[name] = _Group(dict(changes), loop.create_future())
        next_pass = loop.create_future()
        next_pass.set_result(None)
        yield next_pass
        if groups.get(name) is group:
            del groups[name]
        try:
            outcome = yield from write(group.changes)
        except Exception as error:  # noqa: BLE001 (passed on: each command raises it)
            outcome = error
        group.outcome.set_result(outcome)
    if isinstance(outcome, list):
        return outcome[start : start + len(changes)]
    if (
        isinstance(outcome, CommandError)
        and outcome.code == "ERR"
        and len(group.changes) > len(changes)
    ):
        # No member was written, and the error may concern only another command's.
        return (yield from write(changes))
    raise outcome
