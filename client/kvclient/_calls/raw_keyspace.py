"""Access to a keyspace in its stored form, for backups and for writing large values in parts.

A scan holds at most nine pages in memory. Restoring a record is idempotent.
docs/internals/storage-format.md describes the stored forms.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple

from kvclient._base.ttl import TTL
from kvclient._calls import large_values, validation
from kvclient._calls import responses as answers
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.commands import Argument, request_of
from kvclient._calls.listed_values import replacing_value
from kvclient._calls.own_records import OwnRecords
from kvclient._calls.pipeline import Pipeline
from kvclient._calls.read_ahead import ReadAhead
from kvclient._calls.scan_pages import restore_page
from kvclient._calls.update_loop import require_merged
from kvclient._routing.router import KeyspaceSettings
from kvclient._transport.conflict_merge import message_of
from kvclient.errors import KVError, Reply, Unavailable
from kvclient.results import Conflict
from kvproto import kv_pb2 as pb
from kvproto.formats.replica_answers import UNREACHED

_REFRESH_S = 2.0
"""The longest time, in seconds, that `RawKeyspace.settings` waits for an unresponsive node."""


class SavedRecord(NamedTuple):
    """A key with all its encoded versions, in the form that the Restore RPC accepts."""

    collection: bytes
    key: bytes
    versions: bytes


def _entries(records: Iterable[SavedRecord]) -> list[pb.ListEntry]:
    return [pb.ListEntry(collection=one[0], key=one[1], value=one[2]) for one in records]


class _Superseded(Pipeline):
    """A pipeline whose caller starts over after an uncertain outcome, so its attempts must end."""

    @property
    def can_resume(self) -> bool:
        return True


class RawKeyspace:
    """Reads and writes stored bytes directly, without escaping or assembling large values.

    All writes through one instance go to one generation of the keyspace. If it is dropped and
    created again they raise UnknownKeyspace, so that a load or a restore cannot succeed with half
    of its data.
    """

    def __init__(self, connection: AsyncConnection, name: str) -> None:
        self._connection = connection
        self._name = name
        self._pinned = 0
        self._own_records = OwnRecords(name)

    async def generation(self) -> int:
        """Return the keyspace's latest known generation, which changes if the keyspace is flushed,
        or dropped and recreated. It is 0 while the keyspace is unknown.
        """
        cluster, _ = await self._connection.connected(self._connection.timeout_s)
        return cluster.topology.generations.get(self._name, 0)

    async def _pinned_generation(self) -> int:
        """Return the generation that the keyspace had at the first write."""
        self._pinned = self._pinned or await self.generation()
        return self._pinned

    async def settings(self) -> KeyspaceSettings | None:
        """Ask the nodes for the keyspace's current settings; return None if it does not exist."""
        cluster, left_s = await self._connection.connected(self._connection.timeout_s)
        await cluster.refresh(min(left_s, _REFRESH_S))
        return cluster.topology.keyspaces.get(self._name)

    async def get(self, key: bytes, /) -> bytes | None:
        """Return the stored bytes of a key, or None if it is absent."""
        operation = validation.get(self._name, key, None)
        await self._connection.finish(operation, None, None, as_stored=True)
        return answers.value_of(operation)

    async def get_merged_pieces(self, key: bytes, /) -> AsyncIterator[bytes] | None:
        """Return a value in pieces for a copy of it, or None if the key is absent.

        Raises:
            MultipleValues: The key has siblings that clients must merge, such as those of `update`.
        """
        operation = validation.get(self._name, key, None)
        await self._connection.finish(operation, None, None, as_stored=True)
        steps = large_values.pieces_of(operation, self._connection.topology)
        require_merged(operation)
        if steps is not None:
            return self._connection.stream_pieces(steps, None)
        value = await self._connection.call(
            partial(replacing_value, self._name, key), None, name="get", keys=[key]
        )
        return None if value is None else _one_piece(value)

    async def put(self, key: bytes, value: bytes, /, *, ttl: TTL = None) -> None:
        """Store bytes as given, even if they begin with the prefix reserved for large values."""
        operation = validation.put(self._name, key, value, None, ttl=ttl)
        operation.generation = await self._pinned_generation()
        await self._connection.finish(operation, None, None, as_stored=True)
        answers.write_of(operation, self._connection.names)

    async def delete(self, key: bytes, /) -> None:
        """Delete a key, which may be that of a part."""
        operation = validation.delete(self._name, key, None)
        await self._connection.finish(operation, None, None, as_stored=True)
        answers.write_of(operation, self._connection.names)

    async def fill(self, commands: Iterable[Iterable[Argument]], /) -> list[Any]:
        """Run commands that fill a key, and return the reply or the KVError of each.

        Unlike with `run_commands`, even a push cannot take effect after this client's next write to
        the key. After an uncertain outcome, the caller can therefore delete the key and start over.
        """
        pipeline = _Superseded(request_of(self._name, commands), repeat_writes=True)
        return await self._connection.run_pipeline(pipeline, None)

    async def saved(self) -> AsyncGenerator[SavedRecord, None]:
        """Yield the records of `saved_pages` one by one."""
        async with aclosing(self.saved_pages()) as pages:
            async for page in pages:
                for record in page:
                    yield record

    async def saved_pages(self) -> AsyncGenerator[list[SavedRecord], None]:
        """Yield every record, including tombstones, from r replicas and in a stable order.

        Later pages are fetched while the caller consumes the current one.

        Raises:
            KVError: A page could not be read.
        """
        request = validation.listing(self._name, pb.LIST_RECORDS, None)
        ahead = ReadAhead()
        try:
            while True:
                page = await self._connection.page(request, None, ahead)
                # Let the requests for later pages leave before the caller occupies the loop.
                await asyncio.sleep(0)
                rows = page.entries
                yield [SavedRecord(row.collection, row.key, row.value) for row in rows]
                if not page.next:
                    return
                request.cursor = page.next
        finally:
            ahead.is_abandoned = True

    async def own_record(self, key: bytes, /) -> bytes | None:
        """Return the record that is stored under a key itself, as `OwnRecords.read` does."""
        return await self._connection.call(
            partial(self._own_records.read, key), None, name="get", keys=[key]
        )

    async def key_page(self, key: bytes, cursor: bytes, /) -> tuple[list[SavedRecord], bytes, bool]:
        """Return a page of one key's records, the next cursor, and whether the page was latched.

        This requires the right to read the whole keyspace.
        """
        request = self._own_records.request_for(key)
        request.cursor = cursor
        page = await self._connection.page(request, None)
        rows = [row for row in page.entries if (row.collection or row.key) == key]
        records = [SavedRecord(row.collection, row.key, row.value) for row in rows]
        return records, b"" if page.ends_token_range else page.next, page.latched

    async def await_commands(self, key: bytes, /) -> bool:
        """Wait for the Redis commands that are changing a key, and return whether that worked."""
        pipeline = Pipeline(request_of(self._name, [("EXISTS", key)]), repeat_writes=False)
        (reply,) = await self._connection.run_pipeline(pipeline, None)
        return not isinstance(reply, KVError)

    def first_owner(self, key: SavedRecord) -> int:
        """Return the numeric id of the node that is a key's first replica. The client must be
        connected.

        `restore` sends a batch to the first replica of the batch's first key, and that node has to
        forward the keys that it does not replicate. Grouping keys by this id avoids the forwarding.
        """
        assert self._connection.cluster is not None
        router = self._connection.cluster.engine.router
        partition = router.partition(self._name, key.collection or key.key)
        return router.owners_of[partition][0].number

    async def restore(self, records: Iterable[SavedRecord]) -> int:
        """Write records from `saved` unchanged. They may come from any keyspace or cluster.

        Returns:
            The number of keys that were skipped because they have expired.

        Raises:
            KVError: The write failed. It is safe to send the same records again.
        """
        return (await self._restore(pb.RestoreRequest(entries=_entries(records)))).expired

    async def restore_missing(
        self, records: Iterable[SavedRecord], options: pb.MissingKeys
    ) -> list[bool]:
        """Write those records from `saved` whose keys are absent, and return which ones they were.

        Raises:
            KVError: The call failed. It is safe to send the same records again.
        """
        request = pb.RestoreRequest(missing=options)
        request.missing.entries.extend(_entries(records))
        return [*(await self._restore(request)).restored]

    async def _restore(self, request: pb.RestoreRequest) -> pb.RestoreResponse:
        request.keyspace, request.generation = self._name, await self._pinned_generation()
        cluster, left_s = await self._connection.connected(self._connection.timeout_s)
        return await restore_page(cluster, request, left_s)

    async def now_ms(self) -> int:
        """Return the cluster's time, in ms since 1970."""
        cluster, _ = await self._connection.connected(self._connection.timeout_s)
        return cluster.engine.clock.wall_ms(asyncio.get_running_loop().time())

    async def restore_conflicts(self, settled: Iterable[Conflict]) -> None:
        """Restore resolved conflicts from a backup into the conflict logs of this keyspace's
        replicas.

        Raises:
            Unavailable: So many nodes failed that a key may have reached fewer than w replicas.
                The outcome is uncertain, and it is safe to send the same conflicts again.
        """
        messages = [message_of(conflict, self._name) for conflict in settled]
        request = pb.RestoreConflictsRequest(conflicts=messages)
        cluster, left_s = await self._connection.connected(self._connection.timeout_s)
        kind = pb.RestoreConflictsResponse
        answers = await cluster.call_members("RestoreConflicts", request, kind, left_s)
        failed = tuple(
            Reply(node, UNREACHED, 0) for node, response in answers.items() if response is None
        )
        space = cluster.topology.keyspaces[self._name]
        if len(failed) > space.n - space.w:
            missing = ", ".join(reply.node for reply in failed)
            text = f"could not restore the conflict log on {missing}: unreachable or out of space"
            raise Unavailable(text, outcome="uncertain", replies=failed)


async def _one_piece(value: bytes) -> AsyncIterator[bytes]:
    yield value
