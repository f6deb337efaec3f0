"""The procedures that delete a list's items without claiming them: LREM, LTRIM and a run's pops."""

from __future__ import annotations

import math
from typing import Any

from kvnode.core.messages.events import Failure, Outcome
from kvnode.redis.procedures.steps import REQUESTS_PER_STEP, Steps, error_of
from kvnode.redis.protocol.arguments import INT64_MAX
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.redis.state import list_entries
from kvnode.redis.state.key_queues import await_turn
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import REMOVALS_PER_REQUEST
from kvnode.redis.typed.keys import Member
from kvnode.redis.typed.lists import claims
from kvnode.redis.typed.lists.home import ITEMS_PER_COMMIT, HomeList, Walk
from kvnode.redis.typed.lists.loans import borrow_if_alone, call_list
from kvnode.redis.typed.lists.passes import PAGE_ITEMS
from kvnode.redis.typed.lists.procedures import FIRST_SEARCH_ITEMS, divide, on_list
from kvnode.redis.values.buffer import in_one_commit, undoes_writes
from kvproto.formats.conditional import Verdict


@on_list(writes=True)
def list_remove(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Remove copies of an item as LREM does, and return their number."""
    count, value, removed = int(arguments[0]), list_entries.stored(arguments[1]), 0
    most = abs(count) or math.inf
    wanted = int(min(most + FIRST_SEARCH_ITEMS, PAGE_ITEMS))
    try:
        with home.turn() as turn:
            yield from await_turn(turn)
            with home.walk(count < 0) as walk:
                while removed < most and (page := (yield from walk.next(wanted))):
                    matches, wanted = [each for each in page if each.value == value], 4 * wanted
                    while matches and (room := int(min(most - removed, REQUESTS_PER_STEP))):
                        removed += yield from _delete_if_unchanged(home, walk, matches[:room])
                        del matches[:room]
    except CommandError as error:
        raise _partial(home, error, removed) from None
    if removed:
        yield from home.after_removal()
    return removed


def _delete_if_unchanged(home: HomeList, walk: Walk, items: list[Member]) -> Steps[int]:
    memory, key, removed, errors = home.memory, home.key.key, 0, []
    for item in items:
        memory.begin_removal(item.name)
    results = yield [claims.replacing(home.session, key, e.name, e.timestamp, None) for e in items]
    for item, result in zip(items, results, strict=True):
        if isinstance(result, Failure):
            errors.append(error_of(result))
        if isinstance(result, Failure) and result.outcome is not Outcome.UNCERTAIN:
            memory.end_as_item(item.name)
        elif isinstance(result, Failure) or result.verdict is not Verdict.WON:
            memory.end_as_unknown(item.name)
        else:
            memory.end_as_gone(item.name)
            walk.forget([item.name])
            removed += 1
    if errors:
        raise _partial(home, max(errors, key=lambda error: error.code == "UNCERTAIN"), removed)
    return removed


def trim(session: Session, key: bytes, indexes: list[bytes]) -> Steps[None]:
    """Run LTRIM, or its first part if the client can send the rest.

    Raises:
        CommandError: The key has another type, or a request failed.
    """
    rest = session.terms.rest
    limit = [b"%d" % REMOVALS_PER_REQUEST] if rest else []
    reply: Any = None
    if (yield from borrow_if_alone(session, key, _longest_unchanged(*map(int, indexes)))):
        reply = yield from call_list(session, key, list_trim, [*indexes, *limit])
    if rest is not None:
        rest.arguments = reply or ()


def _longest_unchanged(start: int, stop: int) -> int:
    """Return the length of the longest list from which a trim removes nothing."""
    return max(0, min(-start or INT64_MAX, stop + 1 or INT64_MAX))


@on_list(writes=True)
def list_trim(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Remove the items outside a range of indexes, in as few commits as they fit into.

    A third argument is the most items to remove. The reply has the indexes for the rest, if any.
    """
    start, stop, *limit = map(int, arguments)
    removed = 0
    found: dict[bytes, Walk] = {}

    def delete_found() -> Steps[None]:
        nonlocal removed
        names = [*found][:ITEMS_PER_COMMIT]
        yield from _delete(home, names)
        for walk, last in {found.pop(name): name for name in names}.items():
            walk.cut_through(last)
        from_left.forget(names)
        from_right.forget(names)
        removed += len(names)

    try:
        with home.turn() as turn:
            yield from await_turn(turn)
            parts = divide(home.memory.length, start, stop)
            left = min([parts.left, *limit])
            right = min([parts.left + parts.right, *limit]) - left
            with home.walk(False) as from_left, home.walk(True) as from_right:
                for walk, count in ((from_left, left), (from_right, right)):
                    end = removed + len(found) + count
                    while (wanted := min(end - removed - len(found), REQUESTS_PER_STEP)) and (
                        page := (yield from walk.next(wanted))
                    ):
                        found |= {each.name: walk for each in page[:wanted]}
                        if len(found) > ITEMS_PER_COMMIT:
                            yield from delete_found()
                if found:
                    yield from delete_found()
    except CommandError as error:
        raise _partial(home, error, removed) from None
    if removed:
        yield from home.after_removal()
    if removed < left + right or (left, right) == (parts.left, parts.right):
        return None
    indexes = (start, stop) if parts.inside else (parts.left, -1)
    return [b"%d" % (each + right if each < 0 else each - left) for each in indexes]


@on_list(writes=True, needs_count=False)
def list_take(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Delete items at one end of a borrowed list. Return their names, values and timestamps."""
    is_right, count = bool(arguments[0]), int(arguments[1])
    taken: list[Member] = []
    size = 0
    while (wanted := min(count - len(taken), REQUESTS_PER_STEP)) and size < claims.POP_BYTES_MAX:
        with home.walk(is_right) as walk:
            if not (items := (yield from walk.next(wanted + 1))[:wanted]):
                break
            yield from _delete(home, [each.name for each in items])
            walk.cut_through(items[-1].name)
        taken += items
        size += sum([len(each.value) for each in items])
    if taken:
        yield from home.after_removal()
    return [[*each] for each in taken]


def _delete(home: HomeList, names: list[bytes]) -> Steps[None]:
    for name in names:
        home.memory.begin_removal(name)
    end = home.memory.end_as_unknown
    try:
        yield from in_one_commit(home.session, home.key.write(dict.fromkeys(names)))
        end = home.memory.end_as_gone
    except CommandError as error:
        if error.code != "UNCERTAIN":
            end = home.memory.end_as_item
        raise
    finally:
        for name in names:
            end(name)


def _partial(home: HomeList, error: CommandError, removed: int) -> CommandError:
    if not removed or error.code == "UNCERTAIN" or undoes_writes(home.session, error):
        return error
    return CommandError(f"the command has removed only some of the items: {error}", "UNCERTAIN")
