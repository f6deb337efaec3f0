"""Reads a key that a scan has listed, but that the following get has found absent.

A get takes no latch, so it can come between the writes with which a transaction replaces a key.
The Redis command GET waits for that transaction.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvclient._calls.commands import request_of
from kvclient._calls.pipeline import Pipeline
from kvclient.errors import Overloaded, Timeout, Unavailable, WrongType

if TYPE_CHECKING:
    from kvclient._transport.cluster_connection import ClusterConnection


async def replacing_value(
    keyspace: str, key: bytes, cluster: ClusterConnection, timeout_s: float
) -> bytes | None:
    """Return the key's new value, or None if it is still absent.

    Raises:
        WrongType: The key is a typed key now.
        KVError: The cluster could not run the command in time.
    """
    pipeline = Pipeline(request_of(keyspace, [("GET", key)]), repeat_writes=False)
    (reply,) = await pipeline.run(cluster, timeout_s)
    if isinstance(reply, WrongType | Unavailable | Timeout | Overloaded):
        raise reply
    return reply if isinstance(reply, bytes) else None
