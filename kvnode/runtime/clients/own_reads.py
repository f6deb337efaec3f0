"""Serves the reads of commands from this node's store, if their matches hold.

They need no message and no turn (kvnode.core.requests.quorum.own_copy). A read that cannot be
served here goes on to the core as an ordinary quorum read.

Invariants:
- A record is read only if it is in memory. A scan reads one short step, as a turn would.
- The reads of one batch take a bounded time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from kvnode.core.base.batch import Family, is_end
from kvnode.core.constants import SLICE_STEP, TURN_BYTES
from kvnode.core.messages.events import ClientGet, GetResult, Result, SessionId
from kvnode.core.messages.scans import ClientList, ListResult
from kvnode.core.node import Node
from kvnode.core.requests.quorum.own_results import is_member_scan, own_page, own_result
from kvnode.runtime.pump import Pump
from kvnode.storage.port import Engine, ReadFailure, StorageError

Op = TypeVar("Op", ClientGet, ClientList)
T = TypeVar("T")

_RECORDS = Family.RECORDS  # Access to enum members is slow.
_RECORD_COST = 512
"""Handling a record takes about as long as reading this many bytes."""


class OwnReads:
    """Takes those reads out of the executor's batches that this node can answer alone."""

    def __init__(self, node: Node, pump: Pump) -> None:
        self._node, self._pump = node, pump
        self._left = 0
        """What remains of the current batch's budget, in bytes."""

    def get(
        self, session: SessionId, gets: Sequence[ClientGet]
    ) -> tuple[list[Result], list[ClientGet]]:
        """Return the results of some reads, and the other reads."""
        return self._serve(gets, partial(self._get, session))

    def scan(self, scans: Sequence[ClientList]) -> tuple[list[ListResult], list[ClientList]]:
        """Return the pages of some scans, and the other scans."""
        return self._serve(scans, self._page)

    def _serve(
        self, ops: Sequence[Op], read: Callable[[Engine, Op], T | None]
    ) -> tuple[list[T], list[Op]]:
        pump, results, others = self._pump, list[T](), list[Op]()
        store = None if self._node.why_clock_is_off else pump.current_store
        self._left = TURN_BYTES
        for op in ops:
            if op.match and store and self._left > 0 and (result := read(store, op)):
                results.append(result)
            else:
                others.append(op)
        if results:
            self._node.on_own_reads(len(results), pump.clock.now_us())
            if self._node.coordinator.usage.unreported:
                pump.scheduler.rearm()
        return results, others

    def _get(self, session: SessionId, store: Engine, get: ClientGet) -> Result | None:
        node, key = self._node, get.key
        if not node.latches.own_copy.serves(get, key, key + b"\x00") or store.cold(_RECORDS, [key]):
            return None
        (data,) = store.multi_get(_RECORDS, [key])
        if isinstance(data, ReadFailure):
            return None  # The quorum read reports it.
        self._left -= _RECORD_COST + len(data or b"")
        result = own_result(get, data or b"", node.cluster_key, self._pump.clock.wall_ms())
        if get.keyspace.max_bytes and type(result) is GetResult:
            node.coordinator.usage.on_read(session, get, is_hit=result.value is not None)
        return result

    def _page(self, store: Engine, scan: ClientList) -> ListResult | None:
        span, limit = scan.span, min(scan.limit, SLICE_STEP)
        if not (is_member_scan(scan) and self._node.latches.own_copy.serves(scan, *span[:2])):
            return None
        try:
            pairs = store.scan(_RECORDS, span.start, span.end, limit, is_reverse=span.is_reverse)
        except StorageError:
            return None  # The quorum read reports it.
        self._left -= _RECORD_COST * (1 + len(pairs)) + sum([len(data) for _, data in pairs])
        return own_page(scan, pairs, self._pump.clock.wall_ms(), is_last=is_end(pairs, limit))
