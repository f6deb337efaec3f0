"""Runs the member writes that several connections make to one key as one write of many members.

The first command waits for the event loop's next pass, and then writes the members of all that
have joined it (kvnode.redis.state.shared_calls). They share the work on the header, and the commit.

Invariants:
- The commands of one write hold their latches until it has ended.
- They have the same caller, and so the same rights, level and region.
- The write ends with the earliest of their attempts. Their clients then repeat them.
- No two of them name the same member, so their order does not affect their replies.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from functools import partial
from itertools import islice
from typing import TypeAlias, TypeVar

from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.shared_calls import ALONE, Alone, Share, next_pass
from kvnode.redis.state.terms import Attempt
from kvnode.redis.typed.keys import MEMBERS_PER_STEP, Attempts
from kvnode.redis.values.buffer import buffer_of, store_now
from kvnode.redis.values.latching import NotBegun

T = TypeVar("T")
R = TypeVar("R")
_Part: TypeAlias = tuple[Mapping[bytes, T], Attempt | None]


def write_shared(
    session: Session,
    kind: Hashable,
    changes: Mapping[bytes, T],
    write: Callable[[Mapping[bytes, T], Attempts], Steps[list[R]]],
    *,
    is_one_record: bool = False,
) -> Steps[list[R]]:
    """Return the result of `write` for these changes, which has an element for each member.

    Commands of the same `kind` must have the same key and an equivalent `write`.
    `is_one_record` says whether each member is a single record.


    Raises:
        CommandError: `write` raised it.
    """
    part = changes, session.terms.attempt
    has_other_writes = (buffer := buffer_of(session)) is not None and buffer.writes
    if has_other_writes or not session.may_share_calls or len(changes) >= MEMBERS_PER_STEP:
        return (yield from write(changes, _attempts_of([part])))
    name = session.sharing_group, kind
    share: Share[_Part[T], list[R]]
    share = session.host.shared_calls.join(name, part, partial(_fits, changes))
    if share.is_first:
        yield next_pass()
        yield from share.lead(partial(_write_together, session, write, is_one_record))
    result = yield from share.result()
    return (yield from write(changes, _attempts_of([part]))) if result is ALONE else result


def _fits(changes: Mapping[bytes, T], parts: list[_Part[T]]) -> bool:
    others = [each for each, _ in parts]
    count = len(changes) + sum(map(len, others))
    return count <= MEMBERS_PER_STEP and all(map(changes.keys().isdisjoint, others))


def _attempts_of(parts: list[_Part[T]]) -> Attempts:
    return {member: each for part, each in parts if each and each.call_id for member in part}


def _write_together(
    session: Session,
    write: Callable[[Mapping[bytes, T], Attempts], Steps[list[R]]],
    is_one_record: bool,
    parts: list[_Part[T]],
) -> Steps[list[list[R] | Alone]]:
    changes = {member: change for part, _ in parts for member, change in part.items()}
    if is_one_record and len(changes) == len(parts) and (buffer := buffer_of(session)):
        buffer.has_unrelated_members = True
    try:
        with session.joined_by([attempt for _, attempt in parts]):
            results = iter((yield from write(changes, _attempts_of(parts))))
            yield from store_now(session)
    except CommandError as error:
        # After these no member was written, and the error may concern only one of the commands.
        if (error.code == "ERR" or isinstance(error, NotBegun)) and len(parts) > 1:
            return [ALONE] * len(parts)
        raise
    return [list(islice(results, len(part))) for part, _ in parts]
