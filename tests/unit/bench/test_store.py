"""Tests of the load generator's kvnode adapter, with a fake client that records its calls."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

import kvclient
from kvnode.bench import store
from kvnode.bench.store import KvnodeDriver


class NotedKeyspace:
    """A fake keyspace that has one value and records its calls."""

    def __init__(self) -> None:
        self.asked: list[tuple[Any, ...]] = []
        self.record: object = SimpleNamespace(value=b"old", context=b"seen")

    async def put(self, key: bytes, value: bytes, **options: Any) -> None:
        self.asked.append(("put", key, value, options))

    async def get(self, key: bytes, **options: Any) -> bytes:
        self.asked.append(("get", key, options))
        return b"old"

    async def get_record(self, key: bytes, **options: Any) -> object:
        self.asked.append(("get_record", key, options))
        return self.record

    async def get_many(self, keys: Sequence[bytes], **options: Any) -> list[bytes]:
        self.asked.append(("get_many", keys, options))
        return [b"old"] * len(keys)

    async def put_many(self, items: Sequence[tuple[bytes, bytes]], **options: Any) -> None:
        self.asked.append(("put_many", items, options))


def adapter(args: NotedKeyspace, **options: Any) -> KvnodeDriver:
    names: list[str] = []

    def named(name: str) -> NotedKeyspace:
        names.append(name)
        return args

    made = KvnodeDriver(cast("kvclient.AsyncClient", SimpleNamespace(keyspace=named)), options)
    assert names == [options.get("keyspace", "default")]
    return made


def test_read_modify_write_passes_the_context_that_it_read() -> None:
    keyspace = NotedKeyspace()
    assert asyncio.run(adapter(keyspace, r=1, w=3).modify(b"k", b"new"))
    assert keyspace.asked == [
        ("get_record", b"k", {"r": 1}),
        ("put", b"k", b"new", {"w": 3, "context": b"seen"}),
    ]


def test_read_modify_write_of_a_missing_key_returns_false() -> None:
    keyspace = NotedKeyspace()
    keyspace.record = None
    assert not asyncio.run(adapter(keyspace).modify(b"k", b"new"))


def test_put_and_get_are_not_wrapped_unless_r_or_w_is_set() -> None:
    keyspace = NotedKeyspace()
    plain: Any = adapter(keyspace, keyspace="carts")
    assert plain.put == keyspace.put
    assert plain.get == keyspace.get
    asyncio.run(cast("Any", adapter(keyspace, r=1).get(b"k")))
    assert keyspace.asked == [("get", b"k", {"r": 1})]


def test_batches_use_one_call_with_the_configured_quorums() -> None:
    keyspace = NotedKeyspace()
    made = adapter(keyspace, r=1, w=3)
    asyncio.run(made.put_many([(b"a", b"1"), (b"b", b"2")]))
    assert asyncio.run(made.get_many([b"a", b"b"])) == [b"old", b"old"]
    assert keyspace.asked == [
        ("put_many", [(b"a", b"1"), (b"b", b"2")], {"w": 3}),
        ("get_many", [b"a", b"b"], {"r": 1}),
    ]


def test_an_adapter_is_found_by_its_name() -> None:
    assert store.named(store.OURS) is store.connect
    with pytest.raises(AttributeError):
        store.named("kvnode.bench.store:nothing")
