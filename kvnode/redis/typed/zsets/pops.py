"""Takes the members with the lowest or the highest scores out of a sorted set.

Invariants:
- A member is returned only if this command's conditional delete has removed it, with the score that
  is returned. No member therefore goes to two takers.
- A member that was removed is returned, even if the removal of another one fails.
"""

from __future__ import annotations

from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, together
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.member_pops import earlier_pop, note_choices
from kvnode.redis.typed.zsets.layout import Interval, Scored, member_name, scored_in
from kvnode.redis.typed.zsets.reads import IndexReader, Selection
from kvnode.redis.typed.zsets.writes import after_removal, rescore
from kvnode.redis.values.buffer import undoes_writes

POPS_AT_ONCE = 16
"""The number of members that one pop from a sorted set removes at the same time."""


def pop(session: Session, name: bytes, count: int, *, is_from_top: bool) -> Steps[list[Scored]]:
    """Remove and return up to `count` members from one end.

    Raises:
        CommandError: The key has another type, the members do not fit into one reply, or a request
            failed before any member was removed.
    """
    reader = IndexReader(session, name, writes=True)
    yield from reader.open()
    whole = Interval(is_reverse=is_from_top)
    candidates = yield from reader.select(Selection(whole, 0, count))
    key, popped = reader.key, list[Scored]()
    try:
        while candidates:
            yield from _take_all(key, candidates, popped)
            if len(popped) == count or _is_full(key, popped):
                break
            # Other nodes may have been faster, or the scores may have changed.
            rest = whole.after(candidates[-1])
            candidates = yield from reader.select(Selection(rest, 0, count - len(popped)))
    except CommandError as error:
        if not popped or undoes_writes(session, error):
            raise
    if popped:
        yield from after_removal(key, len(popped), popped[-1].entry, is_from_top=is_from_top)
    return popped


def popped_earlier(session: Session, name: bytes) -> Steps[list[Scored]]:
    """Return the member that an earlier attempt of the call has popped, if there is one.

    Raises:
        CommandError: That is unknown.
    """
    if not session.terms.is_retry:
        return []
    key = TypedKey(session, name, KeyType.SORTED_SET, writes=True)
    value = yield from earlier_pop(key, lambda each: member_name(scored_in(each).member))
    return [] if value is None else [scored_in(value)]


def _is_full(key: TypedKey, popped: list[Scored]) -> bool:
    return sum(len(each.member) for each in popped) >= key.session.host.limits.client_bytes


def _take_all(key: TypedKey, candidates: list[Scored], popped: list[Scored]) -> Steps[None]:
    for start in range(0, len(candidates), POPS_AT_ONCE):
        if start and key.session.client.is_closing:
            raise CommandError("the connection is closing")
        some = candidates[start : start + POPS_AT_ONCE]
        outcomes = yield from together([_take(key, each) for each in some])
        popped += [each for each, outcome in zip(some, outcomes, strict=True) if outcome is True]
        if errors := [each for each in outcomes if isinstance(each, CommandError)]:
            raise max(errors, key=lambda error: error.code == "UNCERTAIN")


def _take(key: TypedKey, candidate: Scored) -> Steps[bool | CommandError]:
    """Remove a member if it still has its score. Return whether this call has removed it."""
    try:
        yield from note_choices(key, [candidate.value])
        before, _ = yield from rescore(
            key, candidate.member, lambda score: None if score == candidate.score else score
        )
    except CommandError as error:
        return error
    return before == candidate.score
