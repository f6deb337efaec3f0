"""The values that a write accepts as its `ttl` argument.

None            the keyspace's default TTL, if it has one
seconds         counted from when the write is sent
timedelta       the same as its number of seconds
math.inf        no expiry, even in a keyspace with a default TTL
ExpiresAt(at)   exactly this expiry time, however long the write takes
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

from kvclient.errors import InvalidRequest
from kvproto.formats.expiry import NEVER, is_unix_time

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_OTHER_UNITS = {
    "seconds": range(10**9, 10**11),
    "microseconds": range(10**15, 5 * 10**15),
    "nanoseconds": range(10**18, 5 * 10**18),
}
"""This century in other units. Read as milliseconds, it is before 1974 or after the year 30000."""
_DURATIONS = range(60, _OTHER_UNITS["seconds"].start)
"""Numbers that are meant as a TTL. A smaller one is a deliberate time in the past."""


@dataclass(frozen=True, slots=True, init=False)
class ExpiresAt:
    """An absolute expiry time, to be passed as the `ttl` of a write.

    Give it a `datetime` with a time zone, or milliseconds since 1970.

    The time is stored unchanged, and the keyspace's default TTL does not apply. A time in the past
    writes a value that has already expired, so the key then reads as absent.

    Attributes:
        expires_ms: Milliseconds since 1970 by the cluster's clock, in the form that `Row` and
            `Sibling` report: 0 means that the value never expires.

    Raises:
        TypeError: The time is neither an int nor a datetime.
        InvalidRequest: The datetime has no time zone. Or the number is negative, does not fit in 64
            bits, or is plausible only as a duration (from 60 on), or as seconds, microseconds or
            nanoseconds since 1970.
    """

    expires_ms: int

    def __init__(self, expires_ms: int | datetime) -> None:
        object.__setattr__(self, "expires_ms", _milliseconds(expires_ms))


def exact_expiry(expires_ms: int) -> ExpiresAt:
    """Return an expiry time that is known to be in milliseconds, as a stored one is."""
    expiry = object.__new__(ExpiresAt)
    object.__setattr__(expiry, "expires_ms", expires_ms)
    return expiry


def _milliseconds(when: int | datetime) -> int:
    """Validate the argument of `ExpiresAt`, and return it in milliseconds since 1970."""
    if isinstance(when, datetime):
        if when.utcoffset() is None:
            raise InvalidRequest(
                f"the expiry time {when} has no time zone: use datetime.now(UTC), or "
                "when.astimezone() for a local time"
            )
        return max(1, (when - _EPOCH) // timedelta(milliseconds=1))  # 0 would mean never.
    if isinstance(when, bool) or not isinstance(when, int):
        raise TypeError(
            f"ExpiresAt takes a datetime, or milliseconds as an int, got {type(when).__name__}"
        )
    if not 0 <= when <= NEVER:
        raise InvalidRequest(f"expires_ms must be 0 to {NEVER:,}, got {when:,}")
    if _DURATIONS.start <= when < _DURATIONS.stop:
        raise InvalidRequest(
            f"ExpiresAt takes milliseconds since 1970, but {when} looks like a duration: pass "
            "ttl=seconds without ExpiresAt"
        )
    for unit, times in _OTHER_UNITS.items():
        if times.start <= when < times.stop:
            raise InvalidRequest(
                f"ExpiresAt takes milliseconds since 1970, but {when} looks like {unit}: pass a "
                "datetime with a time zone, or milliseconds"
            )
    return when


NO_EXPIRY = ExpiresAt(0)

TTL: TypeAlias = float | timedelta | ExpiresAt | None
"""The `ttl` argument of a write."""

Lifetime: TypeAlias = int | ExpiresAt
"""A validated `ttl` argument: a duration in milliseconds (0 for the keyspace's default), or an
absolute expiry time.
"""


def ttl_seconds(ttl: float | timedelta, name: str = "ttl") -> float:
    """Convert a TTL given as a number or a timedelta to seconds. The caller checks the range.

    Raises:
        TypeError: `ttl` is neither a number nor a timedelta.
        InvalidRequest: `ttl` is a Unix time of about today.
    """
    if isinstance(ttl, timedelta):
        return ttl.total_seconds()
    if isinstance(ttl, bool) or not isinstance(ttl, int | float):
        advice = ": a write takes it as kvclient.ExpiresAt(when)" * isinstance(ttl, datetime)
        raise TypeError(
            f"{name} must be a number of seconds or a timedelta, got {type(ttl).__name__}{advice}"
        )
    if ttl >= _OTHER_UNITS["seconds"].start and is_unix_time(ttl, time.time()):
        raise InvalidRequest(
            f"{name} is a duration, but {ttl:.0f} looks like a Unix time: pass the seconds that "
            "remain or a timedelta; a write also takes kvclient.ExpiresAt(when)"
        )
    return ttl
