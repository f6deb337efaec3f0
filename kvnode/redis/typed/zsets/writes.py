"""Adds, moves and removes the members of a sorted set, together with their index entries.

Invariants:
- A member's index entry is acknowledged before the member is written, so a command that fails
  leaves at most an index entry too many, which readers skip.
- An index entry is deleted only after, and with the timestamp of, a version of its member that has
  another score or none. If the member later gets that score again, its new index entry wins.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from kvnode.core.messages.events import Failure
from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, as_node, error_of, write_all
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.typed.blocking import announce
from kvnode.redis.typed.keys import MEMBERS_PER_STEP, Attempts, Member, TypedKey
from kvnode.redis.typed.member_writes import after_write, in_groups
from kvnode.redis.typed.named_pops import NamedPop, is_named_pop
from kvnode.redis.typed.zsets.bounds import BOUNDS, is_narrowing_due, narrow, widening
from kvnode.redis.typed.zsets.layout import (
    Scored,
    entry_of,
    member_name,
    score_in,
    scored,
)
from kvnode.redis.typed.zsets.reads import IndexReader, Selection
from kvnode.redis.values.access import for_writer
from kvnode.redis.values.stored import Update
from kvnode.runtime.clients.requests import Request
from kvproto.formats.expiry import NEVER
from kvproto.policy.command_retries import score_text

Rescore = Callable[[float | None], float | None]
"""Gets a member's score, or None if it is absent, and returns the score that it should have."""


def require_storable(session: Session, name: bytes, members: Iterable[bytes]) -> None:
    """Raise CommandError if a member is too large. Call this before a command's first write."""
    key, score_bytes = TypedKey(session, name, KeyType.SORTED_SET), len(Scored(0, b"").value)
    key.require_storable(b"", max(members, key=len), added_bytes=score_bytes)


def add(
    session: Session, name: bytes, scores: Mapping[bytes, float], attempts: Attempts
) -> Steps[list[float | None]]:
    """Give members their scores with plain writes, and return the scores that they had.

    That score is NaN if an earlier attempt has replaced it.

    Raises:
        CommandError: The key has another type, or a request failed.
    """

    def write(group: Sequence[bytes]) -> Steps[list[float | None]]:
        by_name = {member_name(each): attempts[each] for each in group if each in attempts}
        key = TypedKey(session, name, KeyType.SORTED_SET, writes=True, attempts=by_name)
        # A member that seems to need no change is written too, because a hint may hold another.
        values = {member_name(each): Scored(scores[each], each).value for each in group}
        found = yield from key.open(list(values))
        entries = {each: entry_of(each, value) for each, value in key.still_needed(values).items()}
        # An earlier attempt has written a member only after its index entry.
        new = {each: entry for each, entry in entries.items() if not key.earlier_write(each)}
        if new:
            yield from key.create()
        stamp = key.stamp
        members = key.still_needed(values)
        further = yield from _write_in_order(key, new.values(), members, stamp, [*entries.values()])
        announce(session, name)
        old = {x.name: entry_of(x.name, x.value) for x in found if x and x.name in new}
        stale = [entry for each, entry in old.items() if entry != new[each]]
        yield from _finish(further + [key.writing(each, None, stamp) for each in stale])
        return [_score_before(key, *pair) for pair in zip(values, found, strict=True)]

    return [score for group in (yield from in_groups(list(scores), write)) for score in group]


def _score_before(key: TypedKey, name: bytes, found: Member | None) -> float | None:
    if not key.existed(name, found):
        return None
    return math.nan if found is None or key.earlier_write(name) else score_in(found.value)


def remove(session: Session, name: bytes, members: Sequence[bytes]) -> Steps[int]:
    """Remove distinct members, and return how many of them the set had.

    Raises:
        CommandError: The key has another type, or a request failed.
    """
    if is_named_pop(session, len(members)):
        pop = NamedPop(session, name, KeyType.SORTED_SET, member_name(members[0]), _shown_score)
        if (outcome := (yield from pop.run())) is not None:
            if (gone := outcome.member) is not None:
                entry = scored(gone).entry
                yield from _finish([pop.key.writing(entry, None, gone.timestamp)])
                yield from after_removal(pop.key, 1, entry, is_from_top=False)
            elif outcome.is_removed:
                yield from pop.key.after_removal()
            return int(outcome.is_removed)
    key, attempt = TypedKey(session, name, KeyType.SORTED_SET), session.terms.identified
    entries: list[bytes] = []

    def write(group: Sequence[bytes]) -> Steps[int]:
        nonlocal key, entries
        names = [member_name(each) for each in group]
        attempts = dict.fromkeys(names, attempt) if attempt else {}
        key = TypedKey(session, name, KeyType.SORTED_SET, writes=True, attempts=attempts)
        key.as_shown = _shown_score
        found = yield from key.open(names)
        old = [scored(each).entry for each in found if each and not key.earlier_write(each.name)]
        yield from key.renew()
        yield from _delete(key, [*key.still_needed(dict.fromkeys(names))], old)
        entries = old or entries
        return sum(map(key.existed, names, found))

    removed = sum((yield from in_groups(members, write)))
    if entries:
        yield from after_removal(key, removed, max(entries), is_from_top=False)
    elif session.terms.is_retry:  # An earlier attempt may have removed the last member.
        yield from key.after_removal()
    return removed


def _shown_score(value: bytes) -> bytes:
    return score_text(score_in(value))


def remove_selected(reader: IndexReader, selection: Selection) -> Steps[int]:
    """Remove any number of members with plain writes, and return that number.

    Args:
        reader: Opened for writing.
        selection: The members.

    Raises:
        CommandError: A request failed.
    """
    session, name, interval = reader.key.session, reader.key.key, selection.interval

    removed, attempt = 0, session.terms.attempt

    def remove_some(reader: IndexReader, rest: Selection) -> Steps[list[Scored]]:
        nonlocal removed
        limit = MEMBERS_PER_STEP if rest.limit is None else min(rest.limit, MEMBERS_PER_STEP)
        found = yield from reader.select(Selection(rest.interval, rest.offset, limit))
        entries = {member_name(each.member): each.entry for each in found}
        if attempt is not None and attempt.failed_at:
            for member in (yield from reader.key.get([*entries])):
                if member is not None and attempt.yields_to(member.timestamp):
                    del entries[member.name]
        yield from _delete(reader.key, [*entries], [*entries.values()])
        removed += len(entries)
        return found

    yield from reader.key.renew()
    if not (found := (yield from remove_some(reader, selection))):
        if session.terms.is_retry:  # An earlier attempt may have removed the last member.
            yield from reader.key.after_removal()
        return 0
    last = found[-1]
    while len(found) == MEMBERS_PER_STEP and removed != selection.limit:
        with after_write(f"only the first {removed:,} removals are confirmed"):
            reader = IndexReader(session, name, writes=True)
            yield from reader.open()
            limit = selection.limit and selection.limit - removed
            found = yield from remove_some(reader, Selection(interval.after(last), 0, limit))
        last = found[-1] if found else last
    yield from after_removal(reader.key, removed, last.entry, is_from_top=interval.is_reverse)
    return removed


def rescore(
    key: TypedKey, member: bytes, decide: Rescore
) -> Steps[tuple[float | None, float | None]]:
    """Change or remove one member by a conditional write. Return its scores before and after.

    Args:
        key: Opened for writing.
        member: The member.
        decide: It runs again after a conflict.

    Raises:
        CommandError: `decide` raised it, the write failed, or its outcome is unknown.
    """
    name, versions = member_name(member), list[int]()
    before = after = None
    written: dict[bytes, None] = {}

    def plan(stored: bytes | None) -> Steps[Update | None]:
        nonlocal before, after
        before = None if stored is None else score_in(stored)
        if (after := decide(before)) == before:
            return None
        if after is None:
            return Update(None)
        value = Scored(after, member).value
        yield from key.create()
        key.stamp_after(key.stamp)
        written[entry := entry_of(name, value)] = None
        yield from write_all([key.writing(entry, b"", key.stamp)])
        return Update(value, NEVER)

    if not (yield from key.rewrite(name, plan, versions.append)):
        return before, after
    # Paxos has chosen the member's timestamp. Its index entry must get that one too, or a delete
    # with a timestamp between the two would remove only the index entry.
    stamp = versions[0] if versions else key.stamp
    if before is not None:
        written[Scored(before, member).entry] = None
    if after is None:
        yield from _finish([key.writing(each, None, stamp) for each in written])
        return before, after
    del written[entry := Scored(after, member).entry]
    with after_write("the member was stored, but its index entry is not confirmed"):
        further = yield from _write_and_read_bounds(key, {entry: b""}, stamp, [entry], written)
    announce(key.session, key.key)
    yield from _finish(further)
    return before, after


def finish_earlier_rescore(
    key: TypedKey, member: bytes, *, is_increment: bool
) -> Steps[tuple[bool, float | None]]:
    """Return whether an earlier attempt's `rescore` has succeeded, and if so the score by now.

    Raises:
        CommandError: A request failed.
    """
    name = member_name(member)
    if (earlier := (yield from key.earlier_rewrite(name, is_increment=is_increment))) is None:
        return False, None
    value, version = earlier
    if value is None:
        return True, None
    entry = entry_of(name, value)  # That attempt may have ended before it stamped the entry.
    yield from _finish((yield from _write_and_read_bounds(key, {entry: b""}, version, [entry])))
    announce(key.session, key.key)
    return True, score_in(value)


def after_removal(key: TypedKey, removed: int, last: bytes, *, is_from_top: bool) -> Steps[None]:
    """Tidy up after members were removed. `last` is the index entry of the innermost one."""
    yield from key.after_removal()
    if is_narrowing_due(key, removed):
        with suppress(CommandError):  # The removal has succeeded, and bounds only save time.
            yield from as_node(narrow(key, last, is_from_top=is_from_top))


def _write_in_order(
    key: TypedKey, new: Iterable[bytes], values: Mapping[bytes, bytes], stamp: int,
    entries: list[bytes],
) -> Steps[list[Request]]:  # fmt: skip
    """Write the `new` index entries, and then do as `_write_and_read_bounds`."""
    yield from write_all([key.writing(each, b"", stamp) for each in new])
    return (yield from _write_and_read_bounds(key, values, stamp, entries))


def _write_and_read_bounds(
    key: TypedKey, values: Mapping[bytes, bytes], stamp: int, entries: list[bytes],
    stale: Iterable[bytes] = (),
) -> Steps[list[Request]]:  # fmt: skip
    """Store entries, and return the write that deletes the bounds if they exclude `entries`.

    The `stale` index entries are deleted in the same step, as by `_finish`.
    """
    writes = [key.writing(name, value, stamp) for name, value in values.items()]
    deletes = [key.writing(each, None, stamp) for each in stale]
    # The caller has opened the key for writing, but need not have the right to read it.
    step = _try([*writes, *deletes, *key.reads([BOUNDS])])
    responses = yield from for_writer(key.session, (key.key,), step)
    results, bounds = responses[: len(writes)], responses[-1]
    if failures := [each for each in results if type(each) is Failure]:
        error = error_of(max(failures, key=lambda failure: failure.outcome))
        if len(failures) == len(results):
            raise error
        raise CommandError(f"not all members are confirmed: {error}", "UNCERTAIN")
    if type(bounds) is Failure:
        return [key.writing(BOUNDS, None, stamp)]
    return widening(key, bounds, entries)


def _delete(key: TypedKey, names: list[bytes], entries: list[bytes]) -> Steps[None]:
    stamp = key.stamp
    yield from write_all([key.writing(each, None, stamp) for each in names])
    yield from _finish([key.writing(each, None, stamp) for each in entries])


def _finish(deletes: list[Request]) -> Steps[None]:
    """Delete what a change has made obsolete. The change has taken effect even if this fails."""
    if deletes:
        yield deletes


def _try(requests: list[Request]) -> Steps[list[Any]]:
    """Run requests, and return their results or failures."""
    responses: list[Any] = yield requests
    return responses
