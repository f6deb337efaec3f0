"""Waits until a cluster has converged, which means that all replicas of each key are equal.

If the nodes can report convergence, this uses `AsyncClient.wait_converged`. Otherwise it repeatedly
reads each key with an explanation, until all its replicas return the same versions. Those reads
also trigger read repair. They cannot see hints, or keys that the run did not use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

from kvclient._api.async_client import AsyncClient
from kvclient.errors import KVError
from kvclient.results import ReplicaReport
from kvproto.formats.replica_answers import ANSWERED

READERS = 64
_PAUSE_S = 0.2
_READ_S = 5.0

Key = tuple[str, str]
"""A (keyspace, key) pair."""


async def wait_converged(
    client: AsyncClient, keys: Iterable[Key], timeout_s: float
) -> float | None:
    """Wait until the cluster has converged.

    Args:
        client: A client of the cluster.
        keys: The keys to compare if the nodes cannot report convergence themselves.
        timeout_s: The maximum time to wait.

    Returns:
        The seconds that it took, or None if the timeout passed or a request failed.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    try:
        async with asyncio.timeout(timeout_s):
            if await _reports_convergence(client):
                await client.wait_converged(timeout_s)
            else:
                await _read_until_equal(client, list(keys))
    except (TimeoutError, KVError):
        return None
    return loop.time() - began


async def _reports_convergence(client: AsyncClient) -> bool:
    """Return whether the nodes can report convergence. Early versions cannot."""
    found = await client.convergence()
    return len(found.silent) < len(client.topology.members)


async def _read_until_equal(client: AsyncClient, keys: list[Key]) -> None:
    while keys := await _unequal(client, keys):  # noqa: ASYNC110 (there is no event to wait for)
        await asyncio.sleep(_PAUSE_S)


async def _unequal(client: AsyncClient, keys: Iterable[Key]) -> list[Key]:
    """Return the keys whose replicas differ or do not all respond."""
    found: list[Key] = []
    waiting: Iterator[Key] = iter(keys)

    async def reader() -> None:
        for keyspace, key in waiting:
            if not await _is_equal(client, keyspace, key):
                found.append((keyspace, key))

    async with asyncio.TaskGroup() as tasks:
        for _ in range(READERS):
            tasks.create_task(reader())
    return found


async def _is_equal(client: AsyncClient, keyspace: str, key: str) -> bool:
    n = client.topology.keyspaces[keyspace].n
    try:
        record = await client.keyspace(keyspace).get_record(key, r=n, explain=True, timeout=_READ_S)
    except KVError:
        return False
    return record is not None and record.explain is not None and agree(record.explain.replicas)


def agree(replicas: Iterable[ReplicaReport]) -> bool:
    """Return whether all primary replicas in `replicas` responded with the same versions."""
    owners = [each for each in replicas if each.is_primary]
    versions = {frozenset(each.versions) for each in owners}
    return len(versions) == 1 and all(each.answer in ANSWERED for each in owners)
