"""The change feed on real nodes, through both clients, gRPC and the CLI."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import redis

import kvclient
from kvnode.runtime.clients.feeds import PAGE_CHANGES
from kvproto import kv_pb2 as pb
from kvproto.formats.parts import MARK
from kvproto.kv_pb2_grpc import KVStub
from tests.support.processes.nodes import finished, until, wait_for_topology
from tests.support.workloads.feed_consumer import Consumer, name_of

slow = pytest.mark.slow
NAMES = (f"feed{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def db(trio):
    with trio.client(timeout=30) as client:
        yield client


def new_keyspace(db, **settings):
    db.create_keyspace(name := next(NAMES), **{"feed": 600, **settings})
    wait_for_topology(db)
    return db.keyspace(name)


@pytest.fixture
def space(db):
    return new_keyspace(db)


def calls(nodes):
    return sum(nodes.metric(name, "feed_calls") for name in nodes.ids)


def run(nodes, *words, status=0):
    code, printed = nodes.run(*map(str, words))
    assert code == status, printed
    return printed


def test_a_consumer_gets_a_snapshot_and_then_every_kind_of_write(space):
    space.put_many({"a:old": b"1", "a:gone": b"2", "b:other": b"3"})
    space.collection("a:room").put("first", b"hi")
    consumer = Consumer(space, prefix="a:", snapshot=True)
    consumer.catch_up()
    assert consumer.view == {b"a:old": b"1", b"a:gone": b"2", (b"a:room", b"first"): b"hi"}
    space.delete("a:gone")
    space.incr("a:count", 5)
    space.put_if("a:name", b"", absent=True)
    space.collection("a:room").delete("first")
    space.collection("b:room").put("a:entry", b"no")
    space.hash("a:hash").put("field", b"v")
    last = consumer.catch_up()
    assert consumer.view == {b"a:old": b"1", b"a:count": b"5", b"a:name": b"", b"a:hash": "hash"}
    assert (last[b"a:gone"].value, last[b"a:gone"].expired) == (None, False)
    assert (last[b"a:hash"].kind, last[b"a:hash"].value) == ("changed", None)


@slow
def test_changes_carry_the_expiry_time_and_an_expiry_is_a_delete(space):
    consumer = Consumer(space)
    space.put("k", b"v", ttl=600)
    (row,) = space.rows()
    assert consumer.catch_up()[b"k"].expires_ms == row.expires_ms > 1_000 * time.time()
    assert Consumer(space, snapshot=True).catch_up()[b"k"].expires_ms == row.expires_ms
    space.touch("k", ttl=0.5)
    while consumer.view:
        page = consumer.read(wait=10)
    assert [(each.kind, each.expired) for each in page.changes] == [("delete", True)]


@slow
def test_typed_keys_are_reported_with_their_type_and_without_their_members(space):
    consumer = Consumer(space)
    space.hash("hash").put("f", b"v")
    space.set("set").add(b"m")
    space.sorted_set("sorted_set")[b"m"] = 1
    space.list("list").append(b"item")
    expected = {name.encode(): name for name in ("hash", "set", "sorted_set", "list")}
    for each in (consumer, Consumer(space, snapshot=True)):
        each.catch_up()
        assert each.view == expected
    space.hash("hash").put("g", b"w")
    space.set("set").clear()
    assert consumer.catch_up().keys() >= {b"hash", b"set"}
    space.put("hash", b"plain")
    consumer.catch_up()
    assert consumer.view[b"hash"] == b"plain"


@slow
def test_expired_counters_entries_and_typed_keys_are_deleted(space):
    consumer = Consumer(space)
    space.incr("counter")
    space.collection("room").put("entry", b"v")
    space.hash("hash").put("f", b"v")
    names = consumer.catch_up().keys()
    space.touch("counter", ttl=0.5)
    space.collection("room").touch("entry", ttl=0.5)
    space.run_commands([("PEXPIRE", "hash", "500")])
    expired = set()
    while consumer.view:
        expired |= {name_of(each) for each in consumer.read(wait=10).changes if each.expired}
    assert expired == names == {b"counter", (b"room", b"entry"), b"hash"}


@slow
def test_pages_keep_their_limit_and_shards_divide_the_keys(space):
    shards = [Consumer(space, shard=(index, 3), limit=100) for index in range(3)]
    whole = Consumer(space, limit=10**12)
    items = {b"%d" % number: b"v" for number in range(PAGE_CHANGES + 50)}
    space.put_many(items)
    first = whole.read()
    assert 0 < len(first.changes) <= PAGE_CHANGES and not first.caught_up
    assert 0 < len(shards[0].read().changes) <= 100
    for each in (whole, *shards):
        each.catch_up()
    assert whole.view == items
    assert sorted(key for each in shards for key in each.view) == sorted(items)


@slow
def test_large_values_are_assembled_within_the_clients_bound(trio, space, tmp_path):
    rng, bounds = random.Random(1), kvclient.Bounds(large_bytes=2_000_000)
    files = {b"a": rng.randbytes(1_200_000), b"b": rng.randbytes(1_200_000), b"c": bytes(2_100_000)}
    plain = {b"%d" % n: rng.randbytes(1 << 20) for n in range(6)} | {b"marked": MARK + b"x"}
    for name, value in files.items():
        (tmp_path / name.decode()).write_bytes(value)
    with kvclient.Client(trio.seeds, bounds=bounds, timeout=30) as limited:
        consumer, modest = Consumer(space), Consumer(limited.keyspace(space.name))
        run(trio, "load", tmp_path, "--keyspace", space.name)
        while len(modest.view) < len(files):
            assert len(modest.read().changes) <= 1
    assert "use get_pieces" in str(modest.view.pop(b"c"))
    assert modest.view == {b"a": files[b"a"], b"b": files[b"b"]}
    space.put_many(plain)
    for each in (consumer, Consumer(space, snapshot=True)):
        each.catch_up()
        assert each.view == files | plain


@slow
def test_a_view_decodes_changes_and_a_bad_value_fails_only_its_own_change(space):
    as_json, as_text = Consumer(space.as_json()), Consumer(space.as_text())
    space.put_many({"good": b"[1]", "bad": b"{", b"\xff": b"1"})
    space.collection("room").put("entry", b"2")
    last = as_json.catch_up()
    assert (last["good"].value, last["room", "entry"].value) == ([1], 2)
    assert repr(last["good"]) == "Change('put', key='good', value=[1])"
    for key in ("bad", "\udcff"):
        with pytest.raises(kvclient.DecodeError):
            _ = last[key].value
    assert as_text.catch_up()["bad"].value == "{"


@slow
def test_siblings_come_with_a_context_that_replaces_them(trio, db):
    space = new_keyspace(db, resolve="siblings").as_json()
    consumer, context = Consumer(space), space.put("k", 0).context
    for value in (1, 2):
        with trio.client() as other:
            other.keyspace(space.raw.name).as_json().put("k", value, context=context, w=3)
    for each in (Consumer(space, snapshot=True), consumer):
        change = each.catch_up()["k"]
        assert sorted(change.error.values) == [1, 2]
    printed = run(trio, "watch", "--keyspace", space.raw.name, "--snapshot", "--until-caught-up")
    assert {"value": "1"} in json.loads(printed.splitlines()[0])["siblings"]
    space.put("k", 3, context=change.context)
    assert consumer.catch_up()["k"].value == 3


@slow
def test_a_write_wakes_an_async_watcher_and_cancelling_frees_its_call(trio, space):
    async def until_calls(count):
        await asyncio.to_thread(until, lambda: calls(trio) == count, within_s=20)

    async def follow(view):
        pages = view.watch(wait=60)
        while not (await anext(pages)).caught_up:
            pass
        waiting = asyncio.ensure_future(anext(pages))
        await until_calls(1)
        await view.put("k", "v")
        assert [each.value for each in (await asyncio.wait_for(waiting, 20)).changes] == ["v"]
        await pages.aclose()
        cursor = (await view.changes(prefix="idle")).cursor
        waiting = asyncio.ensure_future(view.changes(cursor, prefix="idle", wait=60))
        await until_calls(1)
        waiting.cancel()
        await until_calls(0)

    async def main():
        async with kvclient.AsyncClient(trio.seeds, timeout=30) as client:
            await follow(client.keyspace(space.name).as_text())

    asyncio.run(main())


@slow
def test_closing_a_client_ends_its_waiting_call(trio, space):
    cursor = space.changes().cursor
    with ThreadPoolExecutor() as pool:
        with trio.client() as client:
            waiting = pool.submit(client.keyspace(space.name).changes, cursor, wait=60)
            until(lambda: calls(trio))
        with pytest.raises(RuntimeError, match="closed"):
            waiting.result(20)
    until(lambda: not calls(trio), within_s=20)


@slow
def test_an_invalid_call_names_its_cause(db, space):
    cursor, other = space.changes().cursor, new_keyspace(db)
    for keyspace, arguments, cause in (
        (new_keyspace(db, feed=0), {}, r"kvnode keyspace alter feed\d+ --feed"),
        (space, {"cursor": ""}, "malformed"),
        (space, {"cursor": "née"}, "malformed"),
        (space, {"cursor": cursor[:-8]}, "malformed"),
        (other, {"cursor": cursor}, "another keyspace"),
        (space, {"cursor": cursor, "prefix": "a"}, "another prefix"),
        (space, {"cursor": cursor, "shard": (0, 2)}, "another shard"),
        (space, {"shard": (2, 2)}, "i < m"),
        (space, {"shard": (0, 100_000)}, "number of partitions"),
        (space, {"limit": 0}, "limit must"),
        (space, {"wait": float("nan")}, "wait must"),
    ):
        with pytest.raises(kvclient.InvalidRequest, match=cause):
            keyspace.changes(**arguments)
    with pytest.raises(kvclient.UnknownKeyspace):
        db.keyspace("missing").changes()


@slow
@pytest.mark.parametrize("cause", ["dropped", "off"])
def test_a_keyspace_change_ends_a_waiting_call_and_expires_its_cursor(trio, db, space, cause):
    cursor = space.changes().cursor
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(space.changes, cursor, wait=40)
        until(lambda: calls(trio))
        if cause == "dropped":
            db.drop_keyspace(space.name)
        else:
            db.alter_keyspace(space.name, feed=0)
        with pytest.raises(kvclient.CursorExpired, match=cause):
            waiting.result(20)
    with pytest.raises(kvclient.CursorExpired, match=cause):
        space.changes(cursor)
    (db.create_keyspace if cause == "dropped" else db.alter_keyspace)(space.name, feed=600)
    with pytest.raises(kvclient.CursorExpired, match=cause):
        next(space.watch(cursor=cursor))
    assert sum(trio.metric(name, "feed_cursors_expired") for name in trio.ids) >= 3


@slow
def test_a_cursor_survives_other_settings_and_expires_with_a_flush(trio, db):
    db.alter_keyspace("default", feed=600)
    consumer = Consumer(db)
    db.put("before", b"1")
    db.alter_keyspace("default", feed=900, w=3)
    db.put("after", b"2")
    assert consumer.catch_up().keys() == {b"before", b"after"}
    with redis.Redis.from_url(f"redis://{trio.node('n1').address}") as connection:
        connection.flushdb()
    wait_for_topology(db)
    with pytest.raises(kvclient.CursorExpired, match="flushed"):
        consumer.read()


@slow
def test_a_restore_keeps_the_setting_and_appears_in_the_feed(trio, db, space, cluster, tmp_path):
    space.put("k", b"v")
    space.collection("room").put("entry", b"e")
    space.hash("h").put("f", b"v")
    folder, copy = tmp_path / "backup", Consumer(new_keyspace(db))
    run(trio, "backup", folder, "--keyspace", space.name)
    run(trio, "restore", folder, "--keyspace", space.name, "--into", copy.keyspace.name)
    copy.catch_up()
    assert copy.view == {b"k": b"v", (b"room", b"entry"): b"e", b"h": "hash"}
    run(rebuilt := cluster(), "restore", folder)
    with rebuilt.client() as client:
        restored = Consumer(client.keyspace(space.name), snapshot=True)
        restored.catch_up()
        assert restored.view == copy.view
        with pytest.raises(kvclient.InvalidRequest, match="another cluster"):
            restored.keyspace.changes(space.changes().cursor)


@slow
def test_the_unary_call_continues_at_any_node(trio, db, space):
    def call(node, **fields):
        with trio.channel(node) as channel:
            request = pb.ChangesRequest(keyspace=space.name, **fields)
            return KVStub(channel).Changes(request, timeout=30)

    cursor = call("n1").cursor
    space.put("k", b"v")
    (change,) = call("n2", cursor=cursor, wait_ms=10_000).changes
    assert (change.kind, change.key, change.value) == (pb.KEY_PUT, b"k", b"v")
    db.alter_keyspace(space.name, feed=0)
    wait_for_topology(db)
    with pytest.raises(grpc.RpcError) as failure:
        call("n3", cursor=cursor)
    assert failure.value.code() is grpc.StatusCode.OUT_OF_RANGE


@slow
def test_the_watch_command_prints_json_lines_and_continues_from_its_file(trio, db, space, tmp_path):
    file = tmp_path / "cursor"
    words = "watch", "a", "--keyspace", space.name, "--snapshot", "--cursor-file", str(file)
    space.put_many({"a1": b"\xff", "b": b"no"}, w=3)
    printed = run(trio, *words, "--until-caught-up")
    assert json.loads(printed) == {"kind": "put", "key": "a1", "value_base64": "/w=="}
    space.delete("a1")
    with finished(trio.command(*words, "--seeds", trio.seeds)) as process:
        assert json.loads(process.stdout.readline()) == {"kind": "delete", "key": "a1"}
        process.terminate()
        assert process.wait(30) == 143
    db.drop_keyspace(space.name)
    wait_for_topology(db)
    assert "dropped" in run(trio, *words, status=1)
    file.write_text("?")
    assert "cursor: the cursor is malformed" in run(trio, *words, status=2)
