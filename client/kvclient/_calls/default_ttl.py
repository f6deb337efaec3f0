"""Checks that a call which implies an expiry, but names no TTL, gets one from its keyspace.

Otherwise a `touch` would remove the key's expiry, and a `get_or_set` with a `timeout`, which is
Django's name for the TTL, would cache its value permanently.
"""

from __future__ import annotations

from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import InvalidRequest, Unavailable, UnknownKeyspace

_REFRESH_SHARE = 0.25
"""The share of the timeout for which an unresponsive node can delay the check."""


class NoDefaultTTL(InvalidRequest):
    """The refusal of such a call, which the CLI words in its own terms."""


def has_default_ttl(keyspace: str, cluster: ClusterConnection | None) -> bool:
    """Return whether the client knows of a default TTL of a keyspace."""
    settings = None if cluster is None else cluster.topology.keyspaces.get(keyspace)
    return settings is not None and settings.ttl_ms > 0


async def require_default_ttl(
    keyspace: str, problem: str, cluster: ClusterConnection, timeout_s: float
) -> None:
    """Raise KVError unless a keyspace has a default TTL, which it may have got just now."""
    is_fresh = has_default_ttl(keyspace, cluster) or await cluster.refresh(
        _REFRESH_SHARE * timeout_s
    )
    if has_default_ttl(keyspace, cluster):
        return
    if keyspace in cluster.topology.keyspaces:
        raise NoDefaultTTL(
            f"{problem}, and keyspace {keyspace!r} has no default TTL: pass "
            "ttl=seconds, or ttl=math.inf for no expiry"
        )
    if is_fresh:
        raise UnknownKeyspace(f"keyspace {keyspace!r} does not exist")
    raise Unavailable(f"no node has sent the settings of keyspace {keyspace!r} in time")
