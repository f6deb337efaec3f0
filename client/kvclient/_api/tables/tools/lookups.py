"""Finds out which tables a keyspace has."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from kvclient._api.tables.async_store import AsyncScannedKeys
from kvclient._api.tables.tools.recognition import DECLARATIONS, DECLARATIONS_KEY, declared_table
from kvclient._calls import validation
from kvclient._routing.kinds import TOUCH
from kvclient._routing.operation import Operation
from kvclient._sessions.forgetful import FORGETFUL
from kvclient.errors import CorruptData, KVError, PermissionDenied, Timeout, Unavailable

_ABSENT = b"0"
"""The response to the touch of an absent key."""


async def all_tables(db: AsyncScannedKeys, prefix: bytes = b"") -> set[str]:
    """Scan the keyspace for the tables whose names have a prefix."""
    collections = db.collections(prefix=prefix).read_ahead()  # type: ignore[attr-defined]
    return {name async for each in collections if (name := declared_table(each))}


async def are_tables(db: AsyncScannedKeys, names: Sequence[str]) -> list[bool | KVError]:
    """Return for each name whether it has declarations, or else why that is unknown.

    This works for every user and in every outage in which a plain write of the name's keys does:
    - If too few replicas respond, one is enough.
    - A user who may not read learns it from a touch, which leaves the declarations as they are.
    - A user with no right for them, and declarations that disk damage has destroyed, give False.
    """
    connection = db._connection  # noqa: SLF001 -- its own tables
    found: dict[str, bool | KVError] = {}

    async def ask(names: Sequence[str], request: Callable[[bytes], Operation]) -> None:
        operations = [request(name.encode() + DECLARATIONS) for name in names]
        await connection.finish_all_stored(operations, connection.timeout_s / 2, FORGETFUL)
        for name, each in zip(names, operations, strict=True):
            is_found = each.shown != _ABSENT if each.kind is TOUCH else each.value is not None
            found[name] = each.error or is_found

    def failed(*kinds: type[KVError]) -> list[str]:
        return [name for name, each in found.items() if isinstance(each, kinds)]

    key = DECLARATIONS_KEY
    await ask(names, lambda x: validation.get(db.name, key, None, collection=x))
    if again := failed(Unavailable, Timeout):
        await ask(again, lambda x: validation.get(db.name, key, 1, collection=x))
    if again := failed(PermissionDenied):
        await ask(again, lambda x: validation.touch(db.name, key, None, ttl=math.inf, collection=x))
    found |= dict.fromkeys(failed(PermissionDenied, CorruptData), False)
    return [found[name] for name in names]
