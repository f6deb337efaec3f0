"""Decides which of a key's siblings a reader may show or merge.

A put that arrives after a newer delete, as a hint can, is stored beside the tombstone. No reader
may bring that value back, so nodes, backups, the client and the tools all apply this one rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol, TypeVar

from kvproto.formats.mergeable import awaits_merge

T = TypeVar("T")


class ReportedSibling(Protocol):
    """The message `Sibling` of kv.proto, which the core must not import."""

    actor: int
    counter: int
    timestamp: int
    value: bytes
    tombstone: bool
    expires_ms: int
    write_id: bytes


class SiblingFacts(NamedTuple):
    """The facts about a sibling that determine which siblings are visible."""

    order: tuple[int, ...]
    """The timestamp, followed by the numbers that break a tie."""
    is_absence: bool
    """Whether the sibling is a tombstone or has expired."""
    awaits_merge: bool
    """Whether the sibling is a mergeable write (kvproto.formats.mergeable) that has not expired."""


def visible_siblings(
    siblings: Iterable[T], facts_of: Callable[[T], SiblingFacts], *, is_absent: bool
) -> list[T]:
    """Return the visible siblings, newest first. `is_absent` says that a get finds no value.

    A delete or an expiry that is the newest sibling, and has won, hides all others. It hides none
    if `update` wrote one of them, because such a change never loses a conflict.
    """
    newest = sorted(siblings, key=facts_of, reverse=True)
    facts = [*map(facts_of, newest)]
    if is_absent and facts and facts[0].is_absence and not any(one.awaits_merge for one in facts):
        return newest[:1]
    return newest


def facts_of_message(one: ReportedSibling) -> SiblingFacts:
    """Describe a sibling that a node has reported."""
    is_kept = awaits_merge(one.write_id, one.tombstone, one.expires_ms)
    return SiblingFacts((one.timestamp, one.actor, one.counter), one.tombstone, is_kept)


def visible_values(siblings: Iterable[ReportedSibling], *, is_absent: bool) -> tuple[bytes, ...]:
    """Return the distinct values of the visible siblings, newest first."""
    visible = visible_siblings(siblings, facts_of_message, is_absent=is_absent)
    return tuple(dict.fromkeys(one.value for one in visible if not one.tombstone))
