"""Adds, moves and removes the members of a sorted set, together with their index entries.

Invariants:
- A member's index entry is stored with the member or earlier, so a command that fails leaves at
  most an index entry too many, which readers skip.
- An index entry is deleted with the timestamp of a version of its member that has another score or
  none, and never before it. If the member later gets that score again, its new index entry wins.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, as_node, write_all
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import REMOVALS_PER_REQUEST
from kvnode.redis.typed.blocking import announce
from kvnode.redis.typed.keys import MEMBERS_PER_STEP, Attempts, Member, TypedKey
from kvnode.redis.typed.member_writes import after_write, in_groups
from kvnode.redis.typed.named_pops import NamedPop, is_named_pop
from kvnode.redis.typed.zsets.bounds import BOUNDS, covers, is_narrowing_due, narrow
from kvnode.redis.typed.zsets.layout import (
    Scored,
    entry_of,
    member_name,
    score_in,
    scored,
)
from kvnode.redis.typed.zsets.reads import IndexReader, Selection
from kvnode.redis.values.buffer import after_commit, buffer_of
from kvnode.redis.values.latching import has_lost_latch, has_majority, isolates
from kvnode.redis.values.stored import Update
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
        bounds, *found = yield from key.open([BOUNDS, *values])
        members = key.still_needed(values)
        if not all(map(key.earlier_write, members)):
            yield from key.create()
        old = {x.name: entry_of(x.name, x.value) for x in found if x and x.name in members}
        new = {each: entry_of(each, value) for each, value in members.items()}
        stale = [x for each, x in old.items() if x != new[each] and not key.earlier_write(each)]
        changes = dict.fromkeys(new.values(), b"") | {**members} | dict.fromkeys(stale)
        yield from _write(key, changes, key.stamp)
        yield from _after_adding(key, bounds, [*new.values()])
        return [_score_before(key, *pair) for pair in zip(values, found, strict=True)]

    return [
        score for group in (yield from in_groups(session, list(scores), write)) for score in group
    ]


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
                yield from _delete_stale(pop.key, [entry], gone.timestamp)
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
        yield from _write(
            key, {**key.still_needed(dict.fromkeys(names)), **dict.fromkeys(old)}, key.stamp
        )
        entries = old or entries
        return sum(map(key.existed, names, found))

    removed = sum((yield from in_groups(session, members, write)))
    if entries:
        yield from after_removal(key, removed, max(entries), is_from_top=False)
    elif session.terms.is_retry:  # An earlier attempt may have removed the last member.
        yield from key.after_removal()
    return removed


def _shown_score(value: bytes) -> bytes:
    return score_text(score_in(value))


def remove_selected(reader: IndexReader, selection: Selection) -> Steps[int]:
    """Remove any number of members with plain writes, and return that number.

    If the client can send the rest of a range of scores, this removes only its first part.

    Args:
        reader: Opened for writing.
        selection: The members.

    Raises:
        CommandError: A request failed.
    """
    session, name, interval = reader.key.session, reader.key.key, selection.interval
    removed, limit, attempt = 0, 0, session.terms.attempt
    if (later := session.terms.rest) is not None:
        selection = selection._replace(limit=REMOVALS_PER_REQUEST)

    def remove_some(reader: IndexReader, rest: Selection) -> Steps[list[Scored]]:
        nonlocal removed, limit
        limit = MEMBERS_PER_STEP if rest.limit is None else min(rest.limit, MEMBERS_PER_STEP)
        found = yield from reader.select(Selection(rest.interval, rest.offset, limit))
        entries = {member_name(each.member): each.entry for each in found}
        if attempt is not None and attempt.failed_at:
            for member in (yield from reader.key.get([*entries])):
                if member is not None and attempt.yields_to(member.timestamp):
                    del entries[member.name]
        yield from _write(
            reader.key, dict.fromkeys([*entries, *entries.values()]), reader.key.stamp
        )
        removed += len(entries)
        return found

    yield from reader.key.renew()
    if not (found := (yield from remove_some(reader, selection))):
        if session.terms.is_retry:  # An earlier attempt may have removed the last member.
            yield from reader.key.after_removal()
        return 0
    last = found[-1]
    while len(found) == limit and removed != selection.limit:
        with after_write(session, "only some of the removals are confirmed"):
            reader = IndexReader(session, name, writes=True)
            yield from reader.open()
            left = selection.limit and selection.limit - removed
            found = yield from remove_some(reader, Selection(interval.after(last), 0, left))
        last = found[-1] if found else last
    if later is not None and removed == selection.limit:
        later.arguments = [repr(last.score).encode()]
        yield from reader.key.after_removal()  # Narrowing would pass over all earlier parts.
    else:
        yield from after_removal(reader.key, removed, last.entry, is_from_top=interval.is_reverse)
    return removed


def rescore(
    key: TypedKey,
    member: bytes,
    decide: Rescore,
    found: Member | None = None,
    bounds: Member | None = None,
) -> Steps[tuple[float | None, float | None]]:
    """Change or remove one member by a conditional write. Return its scores before and after.

    Args:
        key: Opened for writing.
        member: The member.
        decide: It runs again after a conflict.
        found: The member as `open` has found it, which saves a read unless it has changed.
        bounds: What `open` has found of `BOUNDS`. A removal does not need them.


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
        yield from _write(key, {entry: b""}, key.stamp)  # Paxos cannot store it with the member.
        return Update(value, NEVER)

    if not (yield from key.rewrite(name, plan, versions.append, found)):
        return before, after
    # Paxos has chosen the member's timestamp. Its index entry must get that one too, or a delete
    # with a timestamp between the two would remove only the index entry.
    stamp = versions[0] if versions else key.stamp
    if before is not None:
        written[Scored(before, member).entry] = None
    if after is None:
        yield from _delete_stale(key, written, stamp)
        return before, after
    del written[entry := Scored(after, member).entry]
    with after_write(key.session, "the member was stored, but its index entry is not confirmed"):
        yield from _write(key, {entry: b"", **written}, stamp)
    yield from _after_adding(key, bounds, [entry])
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
    yield from _write(key, {entry: b""}, version)
    yield from _after_adding(key, (yield from _read_bounds(key)), [entry])
    return True, score_in(value)


def after_removal(key: TypedKey, removed: int, last: bytes, *, is_from_top: bool) -> Steps[None]:
    """Tidy up after members were removed. `last` is the index entry of the innermost one."""
    yield from key.after_removal()
    if not is_narrowing_due(key, removed):
        return
    narrowing = _narrow(key, last, is_from_top=is_from_top)
    buffer = buffer_of(key.session)
    if buffer is not None and buffer.decides(key.session.keyspace):
        yield from narrowing
    else:  # Each of its steps must be stored before the next.
        yield from after_commit(key.session, narrowing)


def _narrow(key: TypedKey, last: bytes, *, is_from_top: bool) -> Steps[None]:
    with suppress(CommandError):  # The removal has succeeded, and bounds only save time.
        yield from as_node(narrow(key, last, is_from_top=is_from_top))


def _write(key: TypedKey, changes: Mapping[bytes, bytes | None], stamp: int) -> Steps[Any]:
    return write_all([key.writing(name, value, stamp) for name, value in changes.items()])


def _delete_stale(key: TypedKey, entries: Iterable[bytes], stamp: int) -> Steps[None]:
    """Delete what a change has made obsolete. The change has taken effect even if this fails."""
    with suppress(CommandError):
        yield from _write(key, dict.fromkeys(entries), stamp)


def _after_adding(key: TypedKey, bounds: Member | None, entries: list[bytes]) -> Steps[None]:
    """Delete the bounds if they exclude new index entries, and wake the commands that wait."""
    session = key.session
    yield from _widen(key, bounds, entries)
    is_isolated = isolates(session.host, session.keyspace) and has_majority(session)
    if not is_isolated or has_lost_latch(session):
        yield from after_commit(session, _widen_again(key, entries))
    announce(session, key.key)


def _widen_again(key: TypedKey, entries: list[bytes]) -> Steps[None]:
    """Look at the bounds once the entries are stored, because no latch has kept them unchanged."""
    yield from _widen(key, (yield from _read_bounds(key)), entries)


def _widen(key: TypedKey, bounds: Member | None, entries: list[bytes]) -> Steps[None]:
    if bounds is not None and not covers(bounds, entries):
        yield from _delete_stale(key, [BOUNDS], bounds.timestamp + 2)


def _read_bounds(key: TypedKey) -> Steps[Member | None]:
    try:
        return (yield from key.get([BOUNDS]))[0]
    except CommandError:
        yield from _delete_stale(key, [BOUNDS], key.stamp)
        return None
