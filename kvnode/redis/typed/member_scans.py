"""Cursors and random members, for the types whose members are named by a letter and then an id.

A member's *position* is the top 53 bits of its id, because JavaScript clients keep a cursor in a
double. The cursor of HSCAN, SSCAN and ZSCAN is the position at which the scan continues.

Invariants:
- A reply has all members of a position or none, so any node can continue without repeating or
  skipping a member.
- The number of members that a command holds in memory is bounded, whatever count it is given.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.core.constants import PAGE_KEYS, PAGE_KEYS_SMALL
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import INT64_MAX, integer, syntax_error
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.typed.keys import (
    ID_BYTES,
    MEMBERS_PER_STEP,
    REPLY_MEMBERS_MAX,
    Member,
    Page,
    Span,
    TypedKey,
    in_order_of_writing,
)
from kvnode.redis.values.cursors import POSITION_BITS, Matcher, cursor_of, scan_options

SMALL_KEY_MEMBERS = MEMBERS_PER_STEP
"""A key of up to this many members is scanned in one reply, and sampled uniformly."""
_OPTIONAL_BYTES_MAX: Final = 1 << 20
"""Once a command has read this much, it reads only the members without which it cannot reply."""
_SHIFT: Final = 8 * ID_BYTES - POSITION_BITS

SCAN_DIFFERENCES: Final = (
    "Any node can continue a cursor, and no member is returned twice. A COUNT above "
    f"{PAGE_KEYS:,} has no further effect."
)
RANDOM_DIFFERENCES: Final = (
    f"In a key of more than {SMALL_KEY_MEMBERS} members, it chooses among those that follow a "
    "random point in the order of their hashes, so two replies tend to overlap much or not at all."
)


def scan_members(
    key: TypedKey, arguments: list[bytes], text_of: Callable[[Member], bytes]
) -> Steps[tuple[bytes, list[Member]]]:
    """Open a key, and return the next cursor and the members for HSCAN, SSCAN or ZSCAN.

    Args:
        key: The key, not yet opened.
        arguments: All arguments of the command.
        text_of: Returns the part of a member to which MATCH applies.

    Raises:
        CommandError: An argument is invalid, the key has another type, or a read failed.
    """
    start = cursor_of(arguments[2])
    span = Span(key.key_type.letter, _name_at(key, start))
    try:
        pattern, count, _ = scan_options(arguments[3:], has_type=False)
    except CommandError:
        # Redis looks at the options only if the key exists.
        yield from key.open()
        if (yield from key.take(Span(span.prefix), 1)):
            raise
        return b"0", []
    matcher, count = Matcher(pattern), min(count, PAGE_KEYS)
    wanted = 1 + (count if start else max(count, SMALL_KEY_MEMBERS))
    # Most keys are small, and a small page takes one round trip instead of two.
    page = yield from key.open_page(span, min(wanted, PAGE_KEYS if start else PAGE_KEYS_SMALL))
    page = yield from _extend(key, span, page, needed=2, wanted=wanted)
    while page.cursor and _position(page.members[-1]) == _position(page.members[0]):
        page = yield from _extend(key, span, page, needed=len(page.members) + 1, wanted=0)
    found, cursor = page.members, 0
    if page.cursor or len(found) >= wanted:
        # The first member that is left out gives the cursor.
        later = map(_position, found[min(count, len(found) - 1) :])
        cursor = next((each for each in later if each > _position(found[0])), 0)
    if cursor:
        found = [each for each in found if _position(each) < cursor]
    elif not start:
        found = in_order_of_writing(found)
    return b"%d" % cursor, (yield from matcher.select(found, text_of))


def random_options(arguments: list[bytes], option: bytes = b"") -> tuple[int | None, bool]:
    """Return the count of a command such as HRANDFIELD, and whether `option` follows it.

    Raises:
        CommandError: An argument is invalid.
    """
    if len(arguments) == 2:
        return None, False
    if not option and len(arguments) > 3:
        raise syntax_error()
    if (count := integer(arguments[2])) < -INT64_MAX:
        raise CommandError(
            f"value is out of range, value must between {-INT64_MAX} and {INT64_MAX}"
        )
    if [word.upper() for word in arguments[3:]] not in ([], [option]):
        raise syntax_error()
    if len(arguments) > 3 and abs(count) > INT64_MAX // 2:
        raise CommandError("value is out of range")
    return count, len(arguments) > 3


def random_members(
    key: TypedKey, count: int, *, among: int = SMALL_KEY_MEMBERS
) -> Steps[list[Member]]:
    """Open a key, and return random members.

    Args:
        key: The key, not yet opened.
        count: The most distinct members, or if negative, the number of members that may repeat.
        among: The choice is among this many neighbours, which evens out the gaps between ids.

    Raises:
        CommandError: The reply would be too large, the key has another type, or a read failed.
    """
    random, letter = key.session.host.random, key.key_type.letter
    point = _name_at(key, random.getrandbits(POSITION_BITS))
    needed = count if count >= 0 else 1
    wanted = max(among, min(abs(count), REPLY_MEMBERS_MAX))
    span = Span(letter, start=point)
    page = yield from key.open_page(span, min(wanted, PAGE_KEYS))
    page = yield from _extend(key, span, page, needed, wanted)
    if not page.cursor and (len(page.members) < max(needed, wanted)):
        span = Span(letter, end=point)
        wrapped = yield from key.page(span, min(max(1, wanted - len(page.members)), PAGE_KEYS))
        page = Page(page.members + wrapped.members, wrapped.cursor)
        page = yield from _extend(key, span, page, needed, wanted)
    if not (found := page.members):
        return []
    if count >= len(found):
        return in_order_of_writing(found)
    if count >= 0:
        return random.sample(found, count)
    key.require_fits(-count, 0, "give a smaller count")
    chosen = random.choices(found, k=-count)
    key.require_fits(-count, _size(chosen), "give a smaller count")
    return chosen


def _extend(key: TypedKey, span: Span, page: Page, needed: int, wanted: int) -> Steps[Page]:
    """Read on until there are `needed` members, or `wanted` ones if they are small."""
    members, cursor, size, limit = [*page.members], page.cursor, _size(page.members), 1
    while cursor:
        goal = max(needed, wanted if size < _OPTIONAL_BYTES_MAX else 0)
        if len(members) >= goal:
            break
        # The limit grows, because a page is short if it has passed deleted members.
        limit = min(max(4 * limit, goal - len(members)), PAGE_KEYS)
        fresh, cursor = yield from key.page(span, limit, cursor)
        members += fresh
        size += _size(fresh)
        key.require_fits(min(len(members), goal), size, "give a smaller count")
    return Page(members, cursor)


def _size(members: list[Member]) -> int:
    return sum([len(each.name) + len(each.value) for each in members])


def _position(member: Member) -> int:
    return int.from_bytes(member.name[1 : 1 + ID_BYTES]) >> _SHIFT


def _name_at(key: TypedKey, position: int) -> bytes:
    """Return the lowest name of a member at a position."""
    return key.key_type.letter + (position << _SHIFT).to_bytes(ID_BYTES)
