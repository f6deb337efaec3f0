"""The union, intersection and difference of sets that need not fit into memory.

An intersection or a difference reads one set page by page, and looks up each page's members in the
other sets. Only the result is kept.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, sleep, together
from kvnode.redis.state.session import Session
from kvnode.redis.typed.keys import (
    MEMBERS_PER_STEP,
    Member,
    Span,
    TypedKey,
    in_order_of_writing,
)
from kvnode.redis.values.headers import PROBES_AT_ONCE

_ALL: Final = Span(KeyType.SET.letter)

Collector = Callable[[list[Member]], bool]
"""Receives some members of a result, and returns whether it needs no more."""


class Operator(Enum):
    """How sets are combined."""

    UNION = auto()
    INTERSECTION = auto()
    DIFFERENCE = auto()


class _Operand(NamedTuple):
    """An opened set, with the names of the members on its first page."""

    key: TypedKey
    names: list[bytes]
    is_complete: bool

    def smallness(self) -> tuple[bool, int, bytes]:
        """Return a sort key by which the set that is probably the smallest is the greatest."""
        if self.is_complete:
            return True, -len(self.names), b""
        # Ids are uniform, so the first page of a smaller set reaches further.
        return False, 0, max(self.names, default=b"")


def members(
    session: Session, operator: Operator, keys: Sequence[bytes], enough: int | None = None
) -> Steps[list[bytes]]:
    """Return the members of the result. It may stop early once it has `enough` of them.

    Raises:
        CommandError: The result is too large, a key has another type, or a read failed.
    """
    found: dict[bytes, Member] = {}
    size = 0
    first = TypedKey(session, keys[0], KeyType.SET)

    def collect(some: list[Member]) -> bool:
        nonlocal size
        size += sum([len(each.name) + len(each.value) for each in some if each.name not in found])
        found.update({each.name: each for each in some})
        first.require_fits(len(found), size, "use SSCAN, and combine the sets in the client")
        return enough is not None and len(found) >= enough

    if operator is Operator.UNION:
        for key in [TypedKey(session, each, KeyType.SET) for each in dict.fromkeys(keys)]:
            page = yield from key.open_page(_ALL)
            while not collect(page.members) and page.cursor:
                page = yield from key.page(_ALL, cursor=page.cursor)
    elif operator is Operator.INTERSECTION:
        yield from _intersect(session, keys, collect)
    else:
        base, *others = yield from _open(session, [keys[0], *dict.fromkeys(keys[1:])])
        yield from _filter(base, others, collect, keeps_common=False)
    return [each.value for each in in_order_of_writing(list(found.values()))]


def count_common(session: Session, keys: Sequence[bytes], limit: int | None) -> Steps[int]:
    """Return the number of members that all the sets have, or `limit` if that is less.

    Raises:
        CommandError: A key has another type, or a read failed.
    """
    total = 0

    def collect(some: list[Member]) -> bool:
        nonlocal total
        total += len(some)
        return limit is not None and total >= limit

    yield from _intersect(session, keys, collect)
    return total if limit is None else min(total, limit)


def _intersect(session: Session, keys: Sequence[bytes], collect: Collector) -> Steps[None]:
    operands = yield from _open(session, list(dict.fromkeys(keys)))
    base, *others = sorted(operands, key=_Operand.smallness, reverse=True)
    yield from _filter(base, others, collect, keeps_common=True)


def _open(session: Session, names: Sequence[bytes]) -> Steps[list[_Operand]]:
    keys = [TypedKey(session, each, KeyType.SET) for each in names]
    operands, count = [], 0
    for start in range(0, len(keys), PROBES_AT_ONCE):
        some = keys[start : start + PROBES_AT_ONCE]
        pages = yield from together([key.open_page(_ALL, MEMBERS_PER_STEP) for key in some])
        for key, page in zip(some, pages, strict=True):
            operands.append(_Operand(key, [each.name for each in page.members], not page.cursor))
            key.require_fits(count := count + len(page.members), 0, "name fewer keys")
    return operands


def _filter(
    base: _Operand, others: Sequence[_Operand], collect: Collector, *, keeps_common: bool
) -> Steps[None]:
    """Collect the members of `base` that are in all of the other sets, or else in none."""
    cursor, has_more = b"", bool(base.names) or not base.is_complete
    while has_more:
        kept, cursor = yield from base.key.page(_ALL, cursor=cursor)
        for count, other in enumerate(others, 1):
            if not count % PROBES_AT_ONCE:
                yield from sleep(0)
            names = other.names
            if not other.is_complete:
                found = yield from other.key.get([each.name for each in kept])
                names = [each.name for each in found if each is not None]
            present = set(names)
            kept = [each for each in kept if (each.name in present) == keeps_common]
        has_more = not collect(kept) and bool(cursor)
