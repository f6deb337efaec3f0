"""The values that a write accepts as its `ttl` argument.

None            the keyspace's default TTL, if it has one
seconds         counted from when the write is sent
timedelta       the same as its number of seconds
math.inf        no expiry, even in a keyspace with a default TTL
ExpiresAt(ms)   exactly this expiry time, however long the write takes
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TypeAlias

from kvclient.errors import InvalidRequest
from kvproto.formats.expiry import NEVER


@dataclass(frozen=True, slots=True)
class ExpiresAt:
    """An absolute expiry time, to be passed as the `ttl` of a write.

    The time is stored unchanged, and the keyspace's default TTL does not apply. A time in the past
    writes a value that has already expired, so the key then reads as absent.

    Attributes:
        expires_ms: Milliseconds since 1970 by the cluster's clock, in the form that `Row` and
            `Sibling` report: 0 means that the value never expires.

    Raises:
        TypeError: `expires_ms` is not an int.
        InvalidRequest: `expires_ms` is negative or does not fit in 64 bits.
    """

    expires_ms: int

    def __post_init__(self) -> None:
        if isinstance(self.expires_ms, bool) or not isinstance(self.expires_ms, int):
            raise TypeError(f"expires_ms must be an int, got {type(self.expires_ms).__name__}")
        if not 0 <= self.expires_ms <= NEVER:
            raise InvalidRequest(f"expires_ms must be 0 to {NEVER:,}, got {self.expires_ms:,}")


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
    """
    if isinstance(ttl, timedelta):
        return ttl.total_seconds()
    if isinstance(ttl, bool) or not isinstance(ttl, int | float):
        raise TypeError(
            f"{name} must be a number of seconds or a timedelta, got {type(ttl).__name__}"
        )
    return ttl
