"""Runs the member writes that several connections make to one key as one write of many members.

The first command waits for the event loop's next pass, and then writes the members of all that
have joined it (kvnode.redis.state.shared_calls). They share the work on the header, and the cost of
each step.

Invariants:
- The commands of one write hold their latches until it has ended.
- They have the same caller, and so the same rights, level and region.
- No two of them name the same member, so their order does not affect their replies.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from functools import partial
from itertools import islice
from typing import TypeVar

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.shared_calls import ALONE, Alone, Share, next_pass
from kvnode.redis.typed.keys import MEMBERS_PER_STEP

T = TypeVar("T")
R = TypeVar("R")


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
    name = id(session.caller), session.keyspace, kind
    share: Share[Mapping[bytes, T], list[R]]
    share = session.host.shared_calls.join(name, changes, partial(_fits, changes))
    if share.is_first:
        yield next_pass()
        yield from share.lead(partial(_write_together, write))
    result = yield from share.result()
    return (yield from write(changes)) if result is ALONE else result


def _fits(changes: Mapping[bytes, T], others: list[Mapping[bytes, T]]) -> bool:
    count = len(changes) + sum(map(len, others))
    return count <= MEMBERS_PER_STEP and all(map(changes.keys().isdisjoint, others))


def _write_together(
    write: Callable[[Mapping[bytes, T]], Steps[list[R]]], parts: list[Mapping[bytes, T]]
) -> Steps[list[list[R] | Alone]]:
    changes = {member: change for part in parts for member, change in part.items()}
    try:
        results = iter((yield from write(changes)))
    except CommandError as error:
        # After ERR no member was written, and the error may concern only one of the commands.
        if error.code == "ERR" and len(parts) > 1:
            return [ALONE] * len(parts)
        raise
    return [list(islice(results, len(part))) for part in parts]
