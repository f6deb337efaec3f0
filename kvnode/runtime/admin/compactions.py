"""The calls of `kvnode.v1.Cluster` that start and watch a compaction of this node's store.

A requested compaction first waits for the parts of replaced large values to be removed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvnode.core.node import Node
from kvnode.core.tasks.failures import JobName
from kvnode.runtime.access.audit import note
from kvnode.runtime.admin.convergence import Context
from kvnode.runtime.grpc_wire import UnaryMethod, parsed
from kvnode.storage.compaction import CompactionProgress
from kvnode.storage.engine import RocksEngine
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import StorageError
from kvproto import kv_pb2

_POLL_MS = 100
_PARTS_WAIT_MS = 300_000
"""The longest wait for the removal of parts, in addition to `cleanup_grace_ms`."""


def reclaimable_bytes(node: Node, engine: RocksEngine | MemoryStore) -> int:
    """Return about how many bytes a compaction would free. A store in memory frees them at once."""
    if not isinstance(engine, RocksEngine):
        return 0
    parts_bytes = node.background.part_remover.removable_bytes
    return min(engine.size_bytes(), engine.compactor.garbage.reclaimable + parts_bytes)


class CompactionCalls:
    """Starts and reports the compactions that an operator requests."""

    def __init__(
        self,
        node: Node,
        engine: RocksEngine | MemoryStore,
        *,
        node_id: str,
        wake: Callable[[], None],
    ) -> None:
        self._node, self._engine = node, engine
        self._id, self._wake = node_id, wake
        self._waiting: asyncio.Task[None] | None = None
        """The compaction that waits for the removal of parts."""
        self._kept_bytes = 0
        """The size of the replaced large values that the latest compaction could not remove."""

    def unary(self) -> dict[str, UnaryMethod]:
        """Return the handlers by method name."""
        return {"StartCompaction": self._start, "GetCompaction": self._get}

    async def _start(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.StartCompactionRequest, data, context)
        self._node.background.part_remover.hurry()
        self._wake()
        if isinstance(self._engine, RocksEngine) and self._waiting is None:
            self._waiting = asyncio.create_task(self._compact(self._engine))
        note("compact", "begun")
        return self._response()

    async def _compact(self, engine: RocksEngine) -> None:
        node, remover = self._node, self._node.background.part_remover
        entries = node.replica.replaced.entries
        wanted = [*entries]
        for _ in range((node.limits.cleanup_grace_ms + _PARTS_WAIT_MS) // _POLL_MS):
            if not remover.hurried or node.jobs.is_paused(JobName.CLEANUP):
                break
            await asyncio.sleep(_POLL_MS / 1_000)
        self._kept_bytes = sum(entries[card].size for card in wanted if card in entries)
        self._waiting = None
        with suppress(StorageError):  # The node is stopping.
            engine.compactor.request()

    async def _get(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.GetCompactionRequest, data, context)
        return self._response()

    def _response(self) -> bytes:
        engine = self._engine
        progress = CompactionProgress("in_memory")
        if isinstance(engine, RocksEngine):
            is_waiting = self._waiting is not None
            progress = CompactionProgress("running") if is_waiting else engine.compactor.progress()
        return kv_pb2.Compaction(
            node=self._id,
            state=progress.state,
            done_bytes=progress.done_bytes,
            total_bytes=progress.total_bytes,
            store_bytes=engine.size_bytes(),
            why=progress.why,
            kept_bytes=self._kept_bytes,
        ).SerializeToString()
