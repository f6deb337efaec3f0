"""Says what becomes of each sibling of a key, for the CLI and the key browser.

A read always marks one sibling as the one that it returns. That makes it a winner only if the
others are going to be removed, which they are not while a client has to merge them.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from kvproto.formats.timestamps import are_votes_counted
from kvproto.policy.visible_siblings import SiblingFacts, visible_siblings


class Outcome(Enum):
    """The state of one sibling in an open conflict."""

    WINS = auto()
    LOSES = auto()
    OUTDATED = auto()
    """It loses, and is so much older than the newest sibling that its votes do not count."""
    EQUAL = auto()
    """It has the value that a read returns, so no value is lost."""
    AWAITS_MERGE = auto()
    """It is kept until a client merges the siblings."""


class Contender(NamedTuple):
    """The facts about a sibling that determine its outcome."""

    value: object
    """Compares equal for siblings with the same value. It is None if deleted or expired."""
    timestamp: int
    is_returned: bool
    is_mergeable: bool
    """Whether it is a mergeable write (kvproto.formats.mergeable) that has not expired."""


def outcomes(siblings: Sequence[Contender], resolve: str) -> list[Outcome]:
    """Return the outcome of each sibling, under a keyspace's setting `resolve`."""
    if all(one.value == siblings[0].value for one in siblings):
        return [Outcome.EQUAL] * len(siblings)
    winning = [one.value for one in siblings if one.is_returned]
    visible = visible_siblings(siblings, _facts_of, is_absent=winning == [None])
    if (resolve == "siblings" and len(visible) > 1) or any(one.is_mergeable for one in siblings):
        return [Outcome.AWAITS_MERGE] * len(siblings)
    newest = max(one.timestamp for one in siblings)

    def outcome(one: Contender) -> Outcome:
        if one.value in winning:
            return Outcome.WINS if one.is_returned else Outcome.EQUAL
        is_outdated = resolve == "majority" and not are_votes_counted(one.timestamp, newest)
        return Outcome.OUTDATED if is_outdated else Outcome.LOSES

    return [*map(outcome, siblings)]


def _facts_of(one: Contender) -> SiblingFacts:
    return SiblingFacts((one.timestamp, one.is_returned), one.value is None, one.is_mergeable)


def resolve_of(confidence: str) -> str:
    """Return the setting `resolve` under which a read of a conflict has this confidence."""
    if confidence == "siblings":
        return "siblings"
    return "majority" if confidence in ("voted", "provisional") else "newest"
