"""Retires an empty typed key for a request that is no Redis command, such as a unary gRPC call."""

from __future__ import annotations

import asyncio

from kvnode.redis.execution.latch_modes import modes_of_keys
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.state.session import Host, node_session
from kvnode.redis.values.headers import find_keys, retire_if_empty
from kvnode.redis.values.latching import release_latches, take_latches


async def is_emptied(host: Host, keyspace: str, key: bytes) -> bool:
    """Retire a key if it has no members. Return whether it is known to have no type now."""
    answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def retire() -> Steps[None]:
        session, is_gone = node_session(host, keyspace), False
        try:
            # No member may be added between the look and the header's write.
            modes = modes_of_keys(keyspace, [key], is_read_only=True)
            yield from take_latches(session, {keyspace: modes}, compares=False)
            is_gone = yield from retire_if_empty(session, key)
            if not is_gone:  # Another request may have retired it first.
                found = (yield from find_keys(session, [key])).get(key)
                is_gone = found is None or found.key_type is None
        finally:
            release_latches(session)
            if not answer.done():
                answer.set_result(is_gone)

    host.spawn(retire())
    return await answer
