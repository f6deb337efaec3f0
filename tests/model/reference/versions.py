"""The states that one key can be in.

The model often cannot know a key's state exactly: a write was uncertain, or a TTL ends at about the
time of a read. It therefore keeps every version that is possible, and a result is correct if one
of them explains it. All times are Unix times in seconds.
"""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from tests.model.reference.failure import brief

CLOCK_LAG_S = 5.0
"""A client learns the time from the nodes' replies, so on a busy machine its clock is behind."""
ROUNDING_S = 0.05


class Interval(NamedTuple):
    """A period of time, with both ends included."""

    start: float
    end: float

    def overlaps(self, other: Interval) -> bool:
        return self.start <= other.end and other.start <= self.end


NEVER = Interval(math.inf, math.inf)


def expiry_after(written: Interval, ttl: float | None) -> Interval:
    """Return the period in which a value expires that was written with a TTL."""
    if not ttl:
        return NEVER
    return Interval(written.start + ttl - CLOCK_LAG_S, written.end + ttl + ROUNDING_S)


def expiry_at(expires_ms: int) -> Interval:
    """Return the expiry that the product reports as milliseconds, where 0 means never."""
    return Interval(expires_ms / 1000, expires_ms / 1000) if expires_ms else NEVER


class Observation(NamedTuple):
    """What a read returned for one key.

    Attributes:
        value: None if the key was absent, or if the read returns no values.
        expiry: None if the read does not return it.
        siblings: the older concurrent values that were returned in addition.
    """

    is_present: bool
    value: bytes | None = None
    expiry: Interval | None = None
    siblings: tuple[bytes, ...] = ()

    @classmethod
    def of(cls, value: bytes | None, expiry: Interval | None = None) -> Observation:
        return cls(value is not None, value, expiry)

    def __str__(self) -> str:
        if not self.is_present:
            return "absent"
        values = [each for each in (self.value, *self.siblings) if each is not None]
        return (" and ".join(map(brief, values)) or "present") + _expiry_text(self.expiry)


MISSING = Observation(False)
PRESENT = Observation(True)


class Version(NamedTuple):
    """One possible state of a key.

    Attributes:
        value: None if the key is absent.
        is_any_number: the key is a counter whose state the guarantees leave open.
        session: the session that wrote this version with a plain put or delete.
        was_retried: the client sent the write to several nodes, so it may be stored twice.
        is_any_value: the value is unknown, because the client library has chosen it for a lock.
    """

    value: bytes | None
    expiry: Interval = NEVER
    is_any_number: bool = False
    session: int | None = None
    was_retried: bool = False
    is_any_value: bool = False

    def may_be_present(self, during: Interval) -> bool:
        return self.is_any_number or (
            self.value is not None and during.start <= self.expiry.end + ROUNDING_S
        )

    def may_be_absent(self, during: Interval) -> bool:
        return self.value is None or self.expiry.start - ROUNDING_S <= during.end

    def explains(self, seen: Observation, during: Interval) -> bool:
        """Return whether a read during this period can have returned `seen`."""
        if not seen.is_present:
            return self.may_be_absent(during)
        if self.is_any_number:
            return seen.value is None or re.fullmatch(rb"-?\d+", seen.value) is not None
        return (
            self.may_be_present(during)
            and (self.is_any_value or seen.value in (None, self.value))
            and (seen.expiry is None or seen.expiry.overlaps(self.expiry))
        )

    def __str__(self) -> str:
        if self.is_any_number:
            return "any number"
        return "absent" if self.value is None else brief(self.value) + _expiry_text(self.expiry)


ABSENT = Version(None)
ANY_NUMBER = Version(None, is_any_number=True)


class KeyState(NamedTuple):
    """Everything that the model knows about one key.

    Attributes:
        current: the possible results of the acknowledged writes. Usually there is one.
        pending: uncertain writes. They can take effect at any time until the cluster converges.
        rivals: replaced versions that may still be stored as losing siblings.
        past: replaced versions, each with the time by which it was replaced. Stale reads and
            long-running commands may return them.
        is_counter: the key has been incremented at some time.
        is_conditional: the key has had a conditional call at some time.
        has_plain_write: the key has had a plain write since the cluster last converged.
        version_number: the highest version that a conditional write has returned.
    """

    current: tuple[Version, ...] = (ABSENT,)
    pending: tuple[Version, ...] = ()
    rivals: tuple[Version, ...] = ()
    past: tuple[tuple[Version, float], ...] = ()
    is_counter: bool = False
    is_conditional: bool = False
    has_plain_write: bool = False
    version_number: int = 0

    @property
    def is_certain(self) -> bool:
        return len(self.current) == 1 and not self.pending and not self.current[0].is_any_number

    def versions_since(self, since: float) -> tuple[Version, ...]:
        """Return the versions that the key may have had at any time from `since` on."""
        replaced = (version for version, until in self.past if until >= since)
        return (*self.current, *self.pending, *replaced)

    def replaced_by(self, versions: tuple[Version, ...], at: float) -> KeyState:
        past = (*self.past, *((version, at) for version in self.current))
        return self._replace(current=distinct(versions), past=past)


def distinct(versions: tuple[Version, ...]) -> tuple[Version, ...]:
    return versions if len(versions) < 2 else tuple(dict.fromkeys(versions))


def _expiry_text(expiry: Interval | None) -> str:
    if expiry is None:
        return ""
    if expiry == NEVER:
        return " without expiry"
    return f" expiring {expiry.start:.3f}..{expiry.end:.3f}"
