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
_DAY_S = 86_400
_ABOUT_TODAY_S = 400 * _DAY_S
"""The distance from now within which a number is taken for a time. It covers "in a year"."""
_INT32_LIMITS = (2**31 - 1, 2**31)
_ROUND_S = (10**9, 365 * _DAY_S, 365.25 * _DAY_S)


def is_unix_time(ttl: float, now_s: float) -> bool:
    """Return whether a TTL is rather a Unix time of about today, in seconds or in milliseconds.

    As seconds of a TTL, such a time exceeds 50 years. The constants that programs write for so long
    a TTL are never taken for a time, or they would begin to fail when the calendar reaches them.
    """
    first, last = now_s - _ABOUT_TODAY_S, now_s + _ABOUT_TODAY_S
    if first <= ttl <= last:
        return ttl not in _INT32_LIMITS and all(ttl % unit for unit in _ROUND_S)
    return 1000 * first <= ttl <= 1000 * last


def requested_expiry(expires_ms: int) -> int:
    """Convert a stored expiry time, in which 0 means never, to the `expires_ms` of a write
    request.
    """
    return expires_ms or NEVER


def stored_expiry(expires_ms: int) -> int:
    """Return an expiry in its stored form, in which 0 means never."""
    return 0 if expires_ms == NEVER else expires_ms
