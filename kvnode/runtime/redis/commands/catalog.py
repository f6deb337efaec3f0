"""Imports every module of commands, which fills the command table."""

from __future__ import annotations

from kvnode.runtime.redis.commands import (
    client,
    cluster,
    connection,
    counters,
    databases,
    expiry,
    introspection,
    keys,
    pubsub,
    scans,
    sentinel,
    server,
    strings,
    transactions,
)

GROUPS = {
    "Strings": strings,
    "Counters": counters,
    "Expiry": expiry,
    "Keys": keys,
    "Databases": databases,
    "Listing keys": scans,
    "Transactions": transactions,
    "Publish and subscribe": pubsub,
    "Connections": connection,
    "Clients": client,
    "Server": server,
    "Command table": introspection,
    "Sentinel": sentinel,
    "Cluster": cluster,
}
"""The modules, by their heading on the compatibility page."""
