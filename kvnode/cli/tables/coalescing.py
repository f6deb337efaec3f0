"""Combines the calls of many tasks, which each handle one key, into batched requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import Generic, TypeVar

import kvclient

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")

_ITEMS, _BYTES = 256, 2 << 20
_AT_ONCE = 4


class Coalescer(Generic[ItemT, ResultT]):
    """Runs the items that arrive together, or while earlier batches are in flight, as one batch.

    `run` returns the result or the error of each item.
    """

    def __init__(
        self, run: Callable[[list[ItemT]], Awaitable[Sequence[ResultT | kvclient.KVError]]]
    ) -> None:
        self._run = run
        self._waiting: list[tuple[ItemT, int, asyncio.Future[ResultT]]] = []
        self._workers: set[asyncio.Task[None]] = set()
        self._busy = 0

    def submit(self, item: ItemT, size: int = 0) -> asyncio.Future[ResultT]:
        """Add an item of `size` bytes to the next batch, and return its future result."""
        future: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, size, future))
        if self._busy < _AT_ONCE:
            self._busy += 1
            worker = asyncio.create_task(self._work())
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)
        return future

    async def _work(self) -> None:
        try:
            while batch := self._next_batch():
                results: Sequence[ResultT | Exception]
                try:
                    results = await self._run([item for item, _ in batch])
                except Exception as error:  # noqa: BLE001 (each caller raises it)
                    results = [copy(error) for _ in batch]
                for (_, future), result in zip(batch, results, strict=True):
                    if future.cancelled():
                        continue
                    if isinstance(result, Exception):
                        future.set_exception(result)
                    else:
                        future.set_result(result)
        finally:
            self._busy -= 1

    def _next_batch(self) -> list[tuple[ItemT, asyncio.Future[ResultT]]]:
        batch: list[tuple[ItemT, asyncio.Future[ResultT]]] = []
        taken = total = 0
        for item, size, future in self._waiting:
            if len(batch) == _ITEMS or total >= _BYTES:
                break
            taken += 1
            if not future.cancelled():
                batch.append((item, future))
                total += size
        del self._waiting[:taken]
        return batch
