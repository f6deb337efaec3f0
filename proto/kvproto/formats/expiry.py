"""How a write request encodes "never expires" on the wire, and which TTLs are mistaken times.

In a request, an expiry or TTL of 0 means "use the keyspace's default TTL". In a stored version and
in a response, an expiry of 0 means "never". A request therefore encodes "never" as `NEVER`, which
the receiving node stores as 0.

Stores of 0.2.0 and earlier can hold `NEVER` itself. It is later than any clock will show, so such a
value does not expire either, and readers convert it with `stored_expiry`.
"""

from __future__ import annotations

NEVER = (1 << 64) - 1
"""The `expires_ms` or `ttl_ms` of a write that never expires, even if the keyspace has a default
TTL.
"""
_YEAR_S = 365 * 86_400


def is_unix_time(ttl: float, now_s: float) -> bool:
    """Return whether a TTL is rather a Unix time, in seconds or in milliseconds.

    That is a time from a year ago to ten years ahead. As seconds of a TTL it exceeds 50 years.
    """
    first, last = now_s - _YEAR_S, now_s + 10.1 * _YEAR_S
    return ttl >= first and (ttl <= last or 1000 * first <= ttl <= 1000 * last)


def requested_expiry(expires_ms: int) -> int:
    """Convert a stored expiry time, in which 0 means never, to the `expires_ms` of a write
    request.
    """
    return expires_ms or NEVER


def stored_expiry(expires_ms: int) -> int:
    """Return an expiry in its stored form, in which 0 means never."""
    return 0 if expires_ms == NEVER else expires_ms
