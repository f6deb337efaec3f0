"""Lets conditional calls treat a typed key whose last member was removed as absent.

Such a key keeps its type until a node looks for its members. Paxos cannot do that, but every Redis
command for strings does.
"""

from __future__ import annotations

from kvclient._base.key_names import Name
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.commands import request_of
from kvclient._calls.pipeline import Pipeline
from kvclient.errors import KVError


async def retire_if_empty(
    connection: AsyncConnection, keyspace: str, key: Name, timeout_s: float
) -> bool:
    """Have a node remove the type of an empty key. Return whether the key is known to have none."""
    if not isinstance(key, bytes):
        return False
    pipeline = Pipeline(request_of(keyspace, [("STRLEN", key)]), repeat_writes=True)
    try:
        (reply,) = await connection.run_pipeline(pipeline, timeout_s)
    except KVError:
        return False  # The caller raises its own error, which has the right outcome.
    return not isinstance(reply, KVError)
