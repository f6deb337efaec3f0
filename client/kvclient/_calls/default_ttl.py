"""Checks that a `touch` without a TTL has one to set. A node would remove the key's expiry."""

from __future__ import annotations

from kvclient._transport.cluster_connection import ClusterConnection
from kvclient.errors import InvalidRequest, Unavailable, UnknownKeyspace

_REFRESH_SHARE = 0.25
"""The share of the timeout for which an unresponsive node can delay the check."""


class NoDefaultTTL(InvalidRequest):
    """The refusal of such a touch, which the CLI words in its own terms."""


def has_default_ttl(keyspace: str, cluster: ClusterConnection | None) -> bool:
    """Return whether the client knows of a default TTL of a keyspace."""
    settings = None if cluster is None else cluster.topology.keyspaces.get(keyspace)
    return settings is not None and settings.ttl_ms > 0


async def require_default_ttl(keyspace: str, cluster: ClusterConnection, timeout_s: float) -> None:
    """Raise KVError unless a keyspace has a default TTL, which it may have got just now."""
    is_fresh = has_default_ttl(keyspace, cluster) or await cluster.refresh(
        _REFRESH_SHARE * timeout_s
    )
    if has_default_ttl(keyspace, cluster):
        return
    if keyspace in cluster.topology.keyspaces:
        raise NoDefaultTTL(
            f"touch has no TTL to set, because keyspace {keyspace!r} has no default TTL: pass "
            "ttl=seconds, or ttl=math.inf for no expiry"
        )
    if is_fresh:
        raise UnknownKeyspace(f"keyspace {keyspace!r} does not exist")
    raise Unavailable(f"no node has sent the settings of keyspace {keyspace!r} in time")
