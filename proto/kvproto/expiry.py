"""How a write says "never expires" on the wire.

In a request, an expiry or TTL of 0 means "use the keyspace's default TTL". In a stored version and
in a response, an expiry of 0 means "never". A request therefore says "never" with `NEVER`, which
the node that receives it stores as 0.

Nodes of version 0.2.0 and older store `NEVER` as it is. It is later than any clock will show, so
the value does not expire there either, and readers convert it with `stored_expiry`.
"""

from __future__ import annotations

NEVER = (1 << 64) - 1
"""As `expires_ms` or `ttl_ms` of a write: no expiry, whatever the keyspace's default TTL is."""


def requested_expiry(expires_ms: int) -> int:
    """Return the `expires_ms` of a request that stores exactly this expiry (0: never)."""
    return expires_ms or NEVER


def stored_expiry(expires_ms: int) -> int:
    """Return an expiry in its stored form, in which 0 means never."""
    return 0 if expires_ms == NEVER else expires_ms
