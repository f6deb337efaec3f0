"""The part of each list command that runs at the key's home.

Numbers travel as decimal digits, and a flag as a byte string that is empty for false.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import NamedTuple

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, execute, without_use
from kvnode.redis.protocol.replies import CommandError, Reply, WrongType
from kvnode.redis.state import list_entries
from kvnode.redis.state.key_queues import await_turn
from kvnode.redis.state.list_entries import item_in
from kvnode.redis.state.session import Session, node_session
from kvnode.redis.typed.homes import Procedure, home_procedure
from kvnode.redis.typed.keys import REPLY_MEMBERS_MAX, Member
from kvnode.redis.typed.lists import claims
from kvnode.redis.typed.lists.home import HomeList
from kvnode.redis.typed.lists.loans import call_list, memory_of
from kvnode.redis.typed.lists.passes import PAGE_ITEMS
from kvnode.redis.typed.lists.storing import Origin, store
from kvnode.redis.values.headers import MEMBER_PROBES, scan_for_member
from kvnode.runtime.clients.validation import EXPIRED
from kvproto.formats.conditional import Verdict
from kvproto.formats.reasons import Reason

_Body = Callable[[HomeList, list[bytes]], Steps[Reply]]
_Opening = Callable[[HomeList, list[bytes], ExitStack], Steps[None]]
_ATTEMPTS_MAX = 8
FIRST_SEARCH_ITEMS = 16


def _open(home: HomeList, arguments: list[bytes], cleanup: ExitStack) -> Steps[None]:
    yield from home.open()


def on_list(
    *, writes: bool, repeatable: bool = False, needs_count: bool = True, is_push: bool = False,
    opening: _Opening = _open,
) -> Callable[[_Body], Procedure]:  # fmt: skip
    """Return a decorator that makes a home procedure of a function of an opened list.

    `opening` opens the list. What it adds to the stack is closed when the procedure ends.
    `needs_count` and `is_push` are as for `HomeList`.
    """

    def register(body: _Body) -> Procedure:
        @wraps(body)
        def procedure(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
            with memory_of(session, key) as memory, ExitStack() as cleanup:
                home = HomeList(
                    session, key, memory, writes=writes, is_push=is_push, needs_count=needs_count
                )
                yield from opening(home, arguments, cleanup)
                if not is_push:
                    yield from claims.resolve_claims(home)
                    if needs_count:
                        home.require_counted()
                try:
                    reply = yield from body(home, arguments)
                    if not writes and home.key.watermark < home.memory.watermark:
                        yield from home.count_alone()  # The list has expired during the walk.
                        reply = yield from body(home, arguments)
                    return reply
                finally:
                    if writes:
                        home.after_change()

        run = procedure if writes else _as_no_use(procedure)
        return home_procedure(reads=not writes, repeatable=repeatable)(run)

    return register


def _as_no_use(procedure: Procedure) -> Procedure:
    """Keep a read out of the order of eviction. Only the caller's node knows whether it is use."""

    @wraps(procedure)
    def run(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
        return without_use(procedure(session, key, arguments))

    return run


# ---- reading ---------------------------------------------------------------------------------


@home_procedure(reads=True)
@_as_no_use
def list_has_items(session: Session, key: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Return 1 if the list has an item, and otherwise 0. Claims do not count.

    The reply is None if the list has expired or was deleted since the caller read its watermark.
    """
    with memory_of(session, key) as memory:
        home = HomeList(session, key, memory, writes=True)
        try:
            yield from home.open(is_probe=True)
        except WrongType:
            return None
        if home.key.watermark > int(arguments[0]):
            return None
        yield from claims.resolve_claims(home)
        has_items = memory.length > 0
        if not memory.is_counted:
            with home.walk(False) as walk:
                has_items = bool((yield from walk.next(1)))
        return None if memory.watermark > int(arguments[0]) else int(has_items)


def exists(session: Session, key: bytes) -> Steps[bool]:
    """Return whether a list may have an item. A key of another type counts as having one."""
    return (yield from call_list(session, key, list_has_items, [b"%d" % (1 << 64)])) != 0


def _has_items(session: Session, key: bytes, watermark: int) -> Steps[bool]:
    reply = yield from call_list(session, key, list_has_items, [b"%d" % watermark])
    if reply is not None:
        return bool(reply)
    # A caller that took an expired list for an emptied one would retire it, and cancel its expiry.
    return (yield from scan_for_member(session, key, KeyType.LIST, watermark, _is_item))


def _is_item(value: bytes) -> bool:
    return list_entries.claim_in(value) is None


MEMBER_PROBES[KeyType.LIST] = _has_items


@on_list(writes=False)
def list_length(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Return the number of items."""
    yield []
    return home.memory.length


@on_list(writes=False)
def list_range(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Return the items from one index to another."""
    start, stop = map(int, arguments)
    left, count, right = divide(home.memory.length, start, stop)
    if not count:
        return []
    is_reverse, first, skip = yield from home.route(start, left, right)
    # The whole list is read to its end, so that the reply does not depend on the length.
    wanted = REPLY_MEMBERS_MAX + 1 if stop == -1 and not left else count
    items: list[bytes] = []
    size, most = 0, home.host.limits.client_bytes
    with home.walk(is_reverse, first) as walk:
        while len(items) < wanted:
            if count > REPLY_MEMBERS_MAX or size > most:
                break
            if not (page := (yield from walk.next(skip + max(1, count - len(items)) + 1))):
                break
            fresh = [item_in(each.value) for each in page[skip : skip + wanted - len(items)]]
            items += fresh
            skip, size = max(0, skip - len(page)), size + sum(map(len, fresh))
    if max(count, len(items)) > REPLY_MEMBERS_MAX or size > most:
        limit = f"{REPLY_MEMBERS_MAX:,} items and {most:,} bytes"
        raise CommandError(f"a reply has at most {limit}: read a shorter range")
    return items[::-1] if is_reverse else items


@on_list(writes=False)
def list_index(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Return the item at an index, or None."""
    found = yield from _at(home, int(arguments[0]))
    return None if found is None else item_in(found.value)


@on_list(writes=False)
def list_find(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Return the indexes of an item. The other arguments are LPOS's rank, count and limit."""
    value, (rank, count, most) = list_entries.stored(arguments[0]), map(int, arguments[1:])
    length, skip, seen = home.memory.length, abs(rank) - 1, 0
    indexes: list[int] = []
    with home.walk(rank < 0) as walk:
        while page := (yield from walk.next(max(FIRST_SEARCH_ITEMS, 4 * seen))):
            for item in page[: most - seen] if most else page:
                if item.value == value and (skip := skip - 1) < 0:
                    indexes.append(max(0, length - 1 - seen) if rank < 0 else seen)
                    if len(indexes) == count:
                        return indexes
                seen += 1
            if len(indexes) > REPLY_MEMBERS_MAX:
                raise CommandError(f"a reply has at most {REPLY_MEMBERS_MAX:,} indexes: use COUNT")
            if seen == most:
                break
    return indexes


class Parts(NamedTuple):
    """The numbers of items before a range, in it and behind it."""

    left: int
    inside: int
    right: int


def divide(length: int, start: int, stop: int) -> Parts:
    """Divide a list at a range of indexes, which includes both of them."""
    start = max(0, start + length if start < 0 else start)
    stop = min(length - 1, stop + length if stop < 0 else stop)
    if start > stop:
        return Parts(length, 0, 0)
    return Parts(start, stop - start + 1, length - 1 - stop)


def _at(home: HomeList, index: int) -> Steps[Member | None]:
    length = home.memory.length
    if not -length <= index < length:
        return None
    left = index % length
    is_reverse, first, skip = yield from home.route(index, left, length - 1 - left)
    with home.walk(is_reverse, first) as walk:
        while page := (yield from walk.next(skip + 1)):
            if skip < len(page):
                return page[skip]
            skip -= len(page)
    return None


# ---- adding ----------------------------------------------------------------------------------


@on_list(writes=True)
def list_insert(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Add an item after, or else before, the first pivot. Return the length, or -1 without one."""
    is_after, pivot, item = bool(arguments[0]), list_entries.stored(arguments[1]), arguments[2]
    if not home.memory.length:
        return 0
    with home.turn() as turn:
        yield from await_turn(turn)
        if (neighbours := (yield from _gap(home, pivot, is_after))) is None:
            return -1
        left, right = neighbours
        if left and right:
            name = list_entries.between(left, right, home.host.random)
        else:
            name = home.next_name(is_right=not right)
        try:
            home.key.require_storable(name, b"")
        except CommandError:
            raise CommandError("too many items were inserted at this place in the list") from None
        yield from store(home, name, home.key.stamp, [item], Origin.INSERT)
    return home.memory.length


def _gap(home: HomeList, pivot: bytes, is_after: bool) -> Steps[tuple[bytes, bytes] | None]:
    """Return the names on both sides of the place to insert at. An end of the list is empty."""
    previous, is_found = b"", False
    with home.walk(False) as walk:
        while page := (yield from walk.next(PAGE_KEYS if previous else PAGE_ITEMS)):
            for item in page:
                if is_found or (item.value == pivot and not is_after):
                    return previous, item.name
                previous, is_found = item.name, item.value == pivot
    return (previous, b"") if is_found else None


@on_list(writes=True)
def list_set(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Replace the item at an index."""
    value = list_entries.stored(arguments[1])
    with home.turn() as turn:
        yield from await_turn(turn)
        for _ in range(_ATTEMPTS_MAX):
            if not home.memory.length:
                raise CommandError("no such key", reason=Reason.NO_SUCH_INDEX)
            if (item := (yield from _at(home, int(arguments[0])))) is None:
                raise CommandError("index out of range", reason=Reason.NO_SUCH_INDEX)
            call = claims.replacing(home.session, home.key.key, item.name, item.timestamp, value)
            if (seen := (yield from execute(call))).verdict is Verdict.WON:
                home.memory.newest = max(home.memory.newest, seen.version)
                return None
    raise CommandError("other commands kept changing the item, and it was not set", "TRYAGAIN")


# ---- popping ---------------------------------------------------------------------------------


def _open_for_pop(home: HomeList, arguments: list[bytes], cleanup: ExitStack) -> Steps[None]:
    yield from await_turn(cleanup.enter_context(home.turn_within_call(arguments[0])))
    yield from home.open()


@on_list(writes=True, repeatable=True, needs_count=False, opening=_open_for_pop)
def list_pop(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Claim items at one end. Return them, and the arguments that release their claims."""
    command, is_right, count = arguments[0], bool(arguments[1]), int(arguments[2])
    claim_items = partial(_claim_items, home, [command] * count, is_right)
    if taken := (yield from claims.take(home, command, is_right, count, claim_items)):
        yield from home.after_removal()
    return [[each.claim.item for each in taken], claims.release_arguments(taken)]


def _open_for_pops(home: HomeList, arguments: list[bytes], cleanup: ExitStack) -> Steps[None]:
    for command in arguments[1:]:  # A first attempt has no earlier one to wait for.
        cleanup.enter_context(home.turn_within_call(command))
    yield from home.open()


@on_list(writes=True, needs_count=False, opening=_open_for_pops)
def list_pop_each(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Make the first attempts of several single pops. The arguments are the end and their ids.

    The reply has the ids that were served, the two lists of `list_pop`, and the flags of `Popped`.
    """
    is_right, commands = bool(arguments[0]), arguments[1:]
    taken, is_empty, is_uncertain = yield from _claim_items(home, commands, is_right)
    if taken:
        yield from home.after_removal()
    commands, items = [each.claim.command for each in taken], [each.claim.item for each in taken]
    return [commands, items, claims.release_arguments(taken), int(is_empty), int(is_uncertain)]


def _claim_items(home: HomeList, commands: list[bytes], is_right: bool) -> Steps[claims.Popped]:
    """Claim items, and give them back if the response cannot be sent to the calling node.

    That node may have repeated the call elsewhere long ago, as after a pause of this one. An
    attempt that finds one of these claims renews it, and a renewed claim is not given back.
    """
    popped = yield from claims.pop(home, commands, is_right)
    if held := claims.release_arguments(popped.taken):
        give_back = claims.persist(home.session, home.key.key, list_give_back, held)
        home.session.after_reply(None, if_lost=give_back)
    return popped


@on_list(writes=True, repeatable=True, needs_count=False, is_push=True)
def list_give_back(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Turn claims into items again, because their reply was never sent."""
    return _give_back(home, arguments, is_move=False)


@on_list(writes=True, repeatable=True, needs_count=False, is_push=True)
def list_undo_move(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Turn the claim of a move into an item again, unless a retry has taken it over."""
    return _give_back(home, arguments, is_move=True)


def _give_back(home: HomeList, arguments: list[bytes], *, is_move: bool) -> Steps[Reply]:
    for name, version in zip(arguments[::2], map(int, arguments[1::2]), strict=True):
        known = home.memory.claims.get(name)
        with home.turn_within_call(known.command if known else name) as turn:
            yield from await_turn(turn)
            yield from claims.give_back(home, name, version, is_move=is_move)
    return None


@on_list(writes=True, repeatable=True, needs_count=False, opening=_open_for_pop)
def list_move(home: HomeList, arguments: list[bytes]) -> Steps[Reply]:
    """Claim an item at one end, and put it at one end of a list. Reply as `list_pop` does."""
    command, is_right, key, is_to_right = arguments

    def claim_item() -> Steps[claims.Popped]:
        if home.memory.is_empty:
            return claims.Popped([])
        destination = yield from claims.destination_in(home, key, bool(is_to_right))
        popped = yield from claims.pop(home, [command], bool(is_right), destination)
        _undo_if_late(home, popped.taken)
        return popped

    if not (taken := (yield from claims.take(home, command, bool(is_right), 1, claim_item))):
        return [[], []]
    try:
        yield from claims.deliver(home, taken[0])
    except CommandError as error:
        text = f"the item has left its list, and will reach the other one later: {error}"
        raise CommandError(text, "UNCERTAIN") from None
    yield from home.after_removal()
    return [[taken[0].claim.item], claims.release_arguments(taken)]


def _undo_if_late(home: HomeList, taken: list[claims.Taken]) -> None:
    """Return an item whose claim was made after its caller had given up, and raise CommandError.

    The retry may have missed that claim, and its caller would never learn of the second item.
    """
    host, session = home.host, home.session
    has_ended = 0 < session.terms.until < host.clock.read(host.wall_ms())
    if taken and (has_ended or session.is_abandoned()):
        own, held = node_session(host, session.keyspace), claims.release_arguments(taken)
        host.spawn(claims.persist(own, home.key.key, list_undo_move, held))
        raise CommandError(EXPIRED, "UNCERTAIN")
