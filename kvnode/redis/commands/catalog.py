"""Imports every module of commands, which fills the command table."""

from __future__ import annotations

from kvnode.redis.commands import (
    client,
    cluster,
    connection,
    counters,
    databases,
    diagnostics,
    expiry,
    hashes,
    hyperloglogs,
    introspection,
    keys,
    lists,
    pubsub,
    scans,
    scripts,
    sentinel,
    server,
    sets,
    sorted_sets,
    streams,
    strings,
    transactions,
)

GROUPS = {
    "Strings": strings,
    "Counters": counters,
    "Hashes": hashes,
    "Sets": sets,
    "Sorted sets": sorted_sets,
    "HyperLogLogs": hyperloglogs,
    "Lists": lists,
    "Streams": streams,
    "Expiry": expiry,
    "Keys": keys,
    "Databases": databases,
    "Listing keys": scans,
    "Transactions": transactions,
    "Scripts": scripts,
    "Publish and subscribe": pubsub,
    "Connections": connection,
    "Clients": client,
    "Server": server,
    "Diagnostics": diagnostics,
    "Command table": introspection,
    "Sentinel": sentinel,
    "Cluster": cluster,
}
"""The modules, by their heading on the compatibility page."""
