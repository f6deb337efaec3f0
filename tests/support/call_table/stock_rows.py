"""The rows of clients that know nothing about kvnode: generated gRPC stubs, and redis-py.

Such a client has one node and makes one attempt. Each call has a row on a connection that is in
use, and a row in which it opens the connection.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import ANY

import grpc
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvproto import kv_pb2 as pb
from kvproto.kv_pb2_grpc import KVStub
from kvproto.text.address import split_address
from tests.support.call_table.plain_rows import COUNTER, EXPIRY, REGISTER, VALUES
from tests.support.call_table.rows import LONG_TTL_S, Row
from tests.support.call_table.typed_rows import HASH, LIST, SET, SORTED_SET

_TIMEOUT_S = 8
"""Much longer than any pause. A call at a node that stays silent waits for all of it."""
_CHANNEL_OPTIONS = [
    ("grpc.enable_retries", 0),  # By default, gRPC repeats a call that the server has not begun.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
]
_OLD, _NEW = {"": b"old"}, {"": b"new"}


@contextmanager
def _stub(address: str, *, is_lazy: bool) -> Iterator[KVStub]:
    with grpc.insecure_channel(address, _CHANNEL_OPTIONS) as channel:
        stub = KVStub(channel)
        if not is_lazy:
            stub.Get(pb.GetRequest(key=b"absent"), _TIMEOUT_S)
        yield stub


@contextmanager
def _redis(address: str, *, is_lazy: bool) -> Iterator[redis.Redis]:
    """Open a client without retries, which would hide an error or repeat a write."""
    host, port = split_address(address)
    with redis.Redis(host, port, socket_timeout=_TIMEOUT_S, retry=Retry(NoBackoff(), 0)) as client:
        if not is_lazy:
            client.ping()
        yield client


def _grpc_rows() -> Iterator[Row]:
    def row(name, subject, before, fields, result, returns, *after):
        method = name.split()[0]

        def call(stub, key):
            request = getattr(pb, f"{method}Request")(key=key.encode(), **fields)
            return getattr(getattr(stub, method)(request, _TIMEOUT_S), result)

        return Row(f"gRPC.{name}", subject, before, call, returns, *after, connect=_stub)

    yield row("Get", VALUES, _OLD, {}, "value", b"old")
    yield row("Put", VALUES, _OLD, {"value": b"new"}, "context", ANY, _NEW)
    yield row("Delete", VALUES, _OLD, {}, "context", ANY, {})
    yield row("Increment", COUNTER, 3, {"by": 5}, "value", 8, 8)
    yield row("Touch", EXPIRY, False, {"ttl_ms": 1_000 * LONG_TTL_S}, "found", True, True)
    yield row("Conditional read", REGISTER, b"old", {}, "value", b"old")
    put = {"action": pb.ACTION_PUT, "condition": pb.IF_ABSENT, "value": b"new"}
    yield row("Conditional put", REGISTER, None, put, "verdict", pb.VERDICT_WON, b"new")
    yield row("Conditional add", REGISTER, None, {"action": pb.ACTION_ADD}, "value", b"1", b"1")

    def count(stub, key):
        page = stub.List(pb.ListRequest(collection=key.encode()), _TIMEOUT_S)
        found = len(page.entries)
        while page.next:
            page = stub.List(pb.ListRequest(collection=key.encode(), cursor=page.next), _TIMEOUT_S)
            found += len(page.entries)
        return found

    def push(stub, key):
        command = pb.Command(arguments=[b"RPUSH", key.encode(), b"2"])
        responses = stub.Commands(iter([pb.CommandsRequest(id=1, commands=[command])]), _TIMEOUT_S)
        response = next(each for each in responses if each.id == 1)
        if response.HasField("failure") or response.replies[0].HasField("error"):
            raise RuntimeError(" ".join(str(response).split()))
        return response.replies[0].integer

    entries = replace(VALUES, open=lambda db, key: db.collection(key))
    yield Row("gRPC.List", entries, _OLD, count, 1, connect=_stub)
    yield Row("gRPC.Commands", LIST, [1], push, 2, [1, 2], _pop, connect=_stub)


def _pop(items, _key):
    items.pop()


def _redis_rows() -> Iterator[Row]:
    def row(name, subject, before, call, *results, **more):
        return Row(f"redis-py.{name}", subject, before, call, *results, connect=_redis, **more)

    def transaction(client, key):
        return client.pipeline().hincrby(key, "a", 5).hset(key, "b", 2).execute()

    yield row("get", VALUES, _OLD, lambda x, k: x.get(k), b"old")
    yield row("set", VALUES, _OLD, lambda x, k: x.set(k, b"new"), True, _NEW)
    yield row("set nx", REGISTER, None, lambda x, k: x.set(k, b"new", nx=True), True, b"new")
    yield row("delete", VALUES, _OLD, lambda x, k: x.delete(k), 1, {})
    yield row("incrby", COUNTER, 3, lambda x, k: x.incrby(k, 5), 8, 8)
    yield row("expire", EXPIRY, False, lambda x, k: x.expire(k, LONG_TTL_S), True, True)
    yield row("sadd", SET, {"a"}, lambda x, k: x.sadd(k, "b"), 1, {"a", "b"})
    yield row("zincrby", SORTED_SET, {"a": 1}, lambda x, k: x.zincrby(k, 5, "a"), 6, {"a": 6})
    yield row("rpush", LIST, [1], lambda x, k: x.rpush(k, 2), 2, [1, 2], _pop)
    yield row(
        "lpop", LIST, [1, 2], lambda x, k: x.lpop(k), b"1", [2], lambda x, _k: x.appendleft(1),
    )  # fmt: skip
    row = partial(row, subject=HASH, before={"a": 1})
    script = "return redis.call('HINCRBY', KEYS[1], 'a', 5)"
    yield row("hgetall", call=lambda x, k: x.hgetall(k), returns={b"a": b"1"})
    yield row("hset", call=lambda x, k: x.hset(k, "b", 2), returns=1, after={"a": 1, "b": 2})
    yield row("hincrby", call=lambda x, k: x.hincrby(k, "a", 5), returns=6, after={"a": 6})
    yield row("eval", call=lambda x, k: x.eval(script, 1, k), returns=6, after={"a": 6})
    yield row("pipeline", call=transaction, returns=[6, 1], after={"a": 6, "b": 2})


STOCK_ROWS = [
    each
    for row in (*_grpc_rows(), *_redis_rows())
    for each in (row, replace(row, name=f"{row.name} on a new connection", is_first_call=True))
]
