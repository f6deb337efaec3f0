"""The calls of `kvnode.v1.Cluster` that start and watch a compaction of this node's store."""

from __future__ import annotations

from kvnode.runtime.access.audit import note
from kvnode.runtime.admin.convergence import Context
from kvnode.runtime.grpc_wire import UnaryMethod, parsed
from kvnode.storage.compaction import CompactionProgress
from kvnode.storage.engine import RocksEngine
from kvnode.storage.memory_store import MemoryStore
from kvproto import kv_pb2


def reclaimable_bytes(engine: RocksEngine | MemoryStore) -> int:
    """Return about how many bytes a compaction would free. A store in memory frees them at once."""
    return engine.compactor.garbage.reclaimable if isinstance(engine, RocksEngine) else 0


class CompactionCalls:
    """Starts and reports the compactions that an operator requests."""

    def __init__(self, engine: RocksEngine | MemoryStore, *, node_id: str) -> None:
        self._engine = engine
        self._id = node_id

    def unary(self) -> dict[str, UnaryMethod]:
        """Return the handlers by method name."""
        return {"StartCompaction": self._start, "GetCompaction": self._get}

    async def _start(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.StartCompactionRequest, data, context)
        if isinstance(self._engine, RocksEngine):
            self._engine.compactor.request()
        note("compact", "begun")
        return self._response()

    async def _get(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.GetCompactionRequest, data, context)
        return self._response()

    def _response(self) -> bytes:
        engine = self._engine
        progress = CompactionProgress("in_memory")
        if isinstance(engine, RocksEngine):
            progress = engine.compactor.progress()
        return kv_pb2.Compaction(
            node=self._id,
            state=progress.state,
            done_bytes=progress.done_bytes,
            total_bytes=progress.total_bytes,
            store_bytes=engine.size_bytes(),
            why=progress.why,
        ).SerializeToString()
