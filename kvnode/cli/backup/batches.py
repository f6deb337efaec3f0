"""Groups the records of a backup into restore requests, and sends those concurrently."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.core.versions.saved import SavedVersion, is_saved_typed, packed, saved_versions

_AT_ONCE = 8
"""The number of concurrent requests."""
_KEYS, BATCH_BYTES = 256, 256 << 10
"""The maximum keys and bytes in one restore request. A single key may exceed the byte limit."""
_EXPIRED_SIBLING = SavedVersion(1, bytes(16), 1, is_deleted=False, value=b"")
"""A dummy, already expired version. It is added to a request that carries only one of a key's
siblings, so that the node treats that version as one of several. It is never stored.
"""


def requests_of(
    keys: Iterable[SavedRecord], owner_of: Callable[[SavedRecord], int]
) -> Iterator[list[SavedRecord]]:
    """Group records into batches that share a coordinator. A record that exceeds the batch size is
    yielded alone.
    """
    batches, sizes = defaultdict[int, list[SavedRecord]](list), Counter[int]()
    for key in keys:
        if len(key.versions) > BATCH_BYTES:
            yield [key]
            continue
        owner = owner_of(key)
        batches[owner].append(key)
        sizes[owner] += len(key.versions)
        if len(batches[owner]) == _KEYS or sizes[owner] >= BATCH_BYTES:
            del sizes[owner]
            yield batches.pop(owner)
    yield from batches.values()


def within_limit(batch: list[SavedRecord]) -> list[list[SavedRecord]]:
    """Split a batch into requests that fit the size limit: normally one, but one per sibling for an
    oversized key.
    """
    key = batch[0]
    if len(key.versions) <= BATCH_BYTES or is_saved_typed(key.versions):
        return [batch]
    if len(versions := saved_versions(key.versions)) == 1:
        return [batch]
    return [[key._replace(versions=packed([one, _EXPIRED_SIBLING]))] for one in versions]


async def send_all(
    batches: Iterator[list[SavedRecord]], send: Callable[[list[SavedRecord]], Awaitable[None]]
) -> None:
    """Send batches concurrently. The first failure cancels the others, and is raised."""

    async def work() -> None:
        for batch in batches:
            await send(batch)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(_AT_ONCE):
                group.create_task(work())
    except ExceptionGroup as several:
        raise several.exceptions[0] from None
