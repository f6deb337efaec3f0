"""A keyspace in the form in which it is stored: for what stores large values in parts, and for
backups.

Everybody else gets and puts whole values. Laws: memory is that of two pages; what is restored is
written once, however often it is sent. Tests: tests/unit/client/test_large_values.py,
tests/cluster/test_backup.py. Source: docs/other-languages.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from typing import NamedTuple

from kvclient._base.ttl import TTL
from kvclient._calls import responses as answers
from kvclient._calls import validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.scan_pages import brought_back
from kvclient._routing.router import KeyspaceSettings
from kvclient._transport.conflict_merge import message_of
from kvclient.errors import Reply, Unavailable
from kvclient.results import Conflict
from kvproto import kv_pb2 as pb

_REFRESH_S = 2.0
"""How long a node that does not respond can delay `RawKeyspace.settings`."""


class SavedRecord(NamedTuple):
    """All that is stored under a key: its versions, as nodes take them back."""

    collection: bytes
    key: bytes
    versions: bytes


class RawKeyspace:
    """Gets and puts what stands under the very key.

    All writes through one instance go to one generation of the keyspace. If it is dropped and
    created again they raise UnknownKeyspace, so that a load or a restore cannot succeed with half
    of its data.
    """

    def __init__(self, connection: AsyncConnection, name: str) -> None:
        self._connection = connection
        self._name = name
        self._pinned = 0

    async def _generation(self) -> int:
        """Return the generation that the keyspace had at the first write; 0 while it is unknown."""
        if not self._pinned:
            cluster, _ = await self._connection.connected(self._connection.timeout_s)
            self._pinned = cluster.topology.generations.get(self._name, 0)
        return self._pinned

    async def settings(self) -> KeyspaceSettings | None:
        """Ask the nodes for the keyspace's current settings; return None if it does not exist."""
        cluster, left_s = await self._connection.connected(self._connection.timeout_s)
        await cluster.refresh(min(left_s, _REFRESH_S))
        return cluster.topology.keyspaces.get(self._name)

    async def get(self, key: bytes, /) -> bytes | None:
        """Return what is stored, or None."""
        operation = validation.get(self._name, key, None)
        await self._connection.finish(operation, None, None, as_stored=True)
        return answers.value_of(operation)

    async def put(self, key: bytes, value: bytes, /, *, ttl: TTL = None) -> None:
        """Store a value as it is."""
        operation = validation.put(self._name, key, value, None, ttl=ttl)
        operation.generation = await self._generation()
        await self._connection.finish(operation, None, None, as_stored=True)
        answers.write_of(operation, self._connection.names)

    async def saved(self) -> AsyncGenerator[SavedRecord, None]:
        """Yield all that is stored, deleted keys included, as r owners tell it, in an order that is
        the same each time. The next page is on its way meanwhile. Raises: KVError."""
        asked = validation.listing(self._name, pb.LIST_RECORDS, None)
        coming = asyncio.create_task(self._connection.page(asked, None))
        try:
            while True:
                page = await coming
                if page.next:
                    asked.cursor = page.next
                    coming = asyncio.create_task(self._connection.page(asked, None))
                for row in page.entries:
                    yield SavedRecord(row.collection, row.key, row.value)
                if not page.next:
                    return
        finally:
            coming.cancel()
            await asyncio.gather(coming, return_exceptions=True)

    def first_owner(self, key: SavedRecord) -> int:
        """Return the number of a key's first replica. The client must be connected.

        `restore` sends a batch to the first replica of its first key, and that node has to forward
        the keys that it does not replicate. Batches of keys with the same number avoid that.
        """
        assert self._connection.cluster is not None
        router = self._connection.cluster.engine.router
        partition = router.partition(self._name, key.collection or key.key)
        return router.owners_of[partition][0].number

    async def restore(self, several: Iterable[SavedRecord]) -> int:
        """Write what `saved` told, of whatever keyspace and cluster, as it was; return how many of
        these keys were left out, as they have expired. Raises: KVError: send them again."""
        rows = [pb.ListEntry(collection=one[0], key=one[1], value=one[2]) for one in several]
        asked = pb.RestoreRequest(
            keyspace=self._name, entries=rows, generation=await self._generation()
        )
        cluster, left_s = await self._connection.connected(self._connection.timeout_s)
        return await brought_back(cluster, asked, left_s)

    async def restore_conflicts(self, settled: Iterable[Conflict]) -> None:
        """Put settled conflicts into the logs of their keys' owners, under this keyspace's name.
        Raises: Unavailable, if fewer than w owners of any key may have them."""
        messages = [message_of(conflict, self._name) for conflict in settled]
        asked = pb.RestoreConflictsRequest(conflicts=messages)
        cluster, left_s = await self._connection.connected(self._connection.timeout_s)
        kind = pb.RestoreConflictsResponse
        answers = await cluster.ask_members("RestoreConflicts", asked, kind, left_s)
        away = tuple(Reply(node, "unreached", 0) for node, said in answers.items() if said is None)
        space = cluster.topology.keyspaces[self._name]
        if len(away) > space.n - space.w:
            missing = ", ".join(reply.node for reply in away)
            text = f"the conflict log was not taken by {missing}: unreached, or without room for it"
            raise Unavailable(text, replies=away)
