"""A fake of the blocking client, which records the calls that a command makes."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import kvclient

STAMP = 1_700_000_000_000 << 16


class FakeClient:
    """A fake that acts as both the client and its keyspace."""

    def __init__(self) -> None:
        self.asked: list[tuple[Any, ...]] = []
        self.record: kvclient.Record | None = kvclient.Record(b"v\x1b\n", b"", STAMP)
        self.error: kvclient.KVError | None = None
        self.topology = SimpleNamespace(cluster_id=b"")

    def __call__(
        self,
        addresses: tuple[str, ...],
        *,
        timeout: float,
        region: str,
        consistency: str | None,
        bounds: object,
    ) -> FakeClient:
        self.region, self.consistency = region, consistency
        self.asked.append((addresses, timeout))
        return self

    def __enter__(self) -> FakeClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.asked.append(("closed",))

    def keyspace(self, name: str) -> FakeClient:
        self.asked.append((name,))
        return self

    def collection(self, key: bytes) -> FakeClient:
        self.asked.append(("in", key))
        return self

    def collections(self, prefix: bytes, **how: object) -> Iterator[bytes]:
        return iter(())

    def keys(self, **how: Any) -> Iterator[bytes]:
        return iter(())

    def run_commands(self, commands: list[tuple[Any, ...]], **how: object) -> list[Any]:
        return [b"none" for _ in commands]  # The reply to TYPE.

    def get_record(self, key: bytes, **how: object) -> kvclient.Record | None:
        self.asked.append((key, how))
        if self.error:
            raise self.error
        return self.record

    def get_pieces(self, key: bytes, **how: object) -> Iterator[bytes] | None:
        self.asked.append((key, how))
        if self.error:
            raise self.error
        if self.record is None:
            return None
        assert self.record.value is not None
        return iter([self.record.value[:1], self.record.value[1:]])

    def put(self, key: bytes, value: bytes, **how: object) -> kvclient.WriteResult:
        self.asked.append((key, value, how))
        return kvclient.WriteResult(b"", ("n2", "n1"), STAMP)

    def delete(self, key: bytes, **how: object) -> kvclient.WriteResult:
        self.asked.append((key, how))
        return kvclient.WriteResult(b"", ("n3",), STAMP)


SEEDS = ("--seeds", "a:1,b:2")
