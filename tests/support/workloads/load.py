"""Generates write load and records each write's outcome, for tests that kill nodes under load.

Invariants:
- Every key is written once.
- An acknowledgement, with the replicas that gave it, is recorded as soon as the client receives it.
- A failed write is recorded with its error.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

import kvclient
from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.versions.record import decode
from kvnode.storage.engine import open_read_only
from tests.support.processes.nodes import until

_THREADS = 12
_SMALL = (100, 0, 1_000, 30) * 5
_SIZES = (*_SMALL, 100_000, *_SMALL, 300_000)
"""Value sizes, used in rotation. The large values travel on the bulk stream, and the largest are
staged in the store before their turn.
"""

_EXTRA_WRITES = 100
"""The writers run at full speed for this many writes beyond those that a test waits for, so that
the test's next step happens under load. Then they slow down, to keep slow tests cheap.
"""
_IDLE_S = 0.05


class Acked(NamedTuple):
    """One acknowledged write."""

    value: bytes
    by: tuple[str, ...]


class Writers:
    """Threads that write new keys until they are stopped."""

    def __init__(self, client: kvclient.Client, *, prefix: str = "w") -> None:
        """Prepare threads that write through `client`. A `with` block starts and stops them."""
        self._client = client
        self._prefix = prefix
        self._numbers = itertools.count()
        self._is_over = threading.Event()
        self._may_write = threading.Event()
        self._may_write.set()
        self._threads = [threading.Thread(target=self._write) for _ in range(_THREADS)]
        self._wanted = 0
        self.acked: dict[bytes, Acked] = {}
        self.failed: list[tuple[bytes, kvclient.KVError]] = []

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._is_over.set()
        self._may_write.set()
        for thread in self._threads:
            thread.join()

    def wait_for(self, more: int) -> None:
        """Wait until `more` additional writes are acknowledged."""
        self._wanted = wanted = len(self.acked) + more
        until(lambda: len(self.acked) >= wanted, what=f"the {wanted}th acknowledgement")

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the writers during the block, to free the CPU for other work."""
        self._may_write.clear()
        try:
            yield
        finally:
            self._may_write.set()

    def _write(self) -> None:
        while self._may_write.wait() and not self._is_over.is_set():
            number = next(self._numbers)
            key = f"{self._prefix}{number}".encode()
            value = key.ljust(_SIZES[number % len(_SIZES)], b".")
            try:
                self.acked[key] = Acked(value, self._client.put(key, value).acked_by)
            except kvclient.KVError as error:
                self.failed.append((key, error))
            if len(self.acked) >= self._wanted + _EXTRA_WRITES:
                self._is_over.wait(_IDLE_S)


def acked_by(node: str, acked: Mapping[bytes, Acked]) -> dict[bytes, bytes]:
    """Return the writes that a node has acknowledged, with their values."""
    return {key: write.value for key, write in dict(acked).items() if node in write.by}


def missing_on(store: Path, writes: Mapping[bytes, bytes]) -> list[bytes]:
    """Return the keys of the writes that are missing from a stopped node's store."""
    reader = open_read_only(store)
    try:
        keys = [encode_key("default", key) for key in writes]
        found = reader.multi_get(Family.RECORDS, keys)
    finally:
        reader.close()
    rows = zip(writes.items(), keys, found, strict=True)
    return [key for (key, value), place, data in rows if not _holds(data, place, value)]


def _holds(data: object, place: StorageKey, value: bytes) -> bool:
    if not isinstance(data, bytes):
        return False
    return any(version.value == value for version in decode(place, data).versions)
