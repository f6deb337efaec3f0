"""`kvnode restore --missing` brings back absent keys, and changes no other key."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import kvclient
from kvclient.testing import Cluster
from tests.support.processes.commands import run, start, suspended
from tests.support.processes.nodes import finished, until, wait_for_topology

pytestmark = pytest.mark.slow

LARGE = os.urandom(3_000_000)
KINDS = {
    "string": (("SET", "v", "EX", 3_600), ("GET",)),
    "large": (("SET", LARGE), ("GET",)),
    "counter": (("INCRBY", 7), ("GET",)),
    "hash": (("HSET", "a", 1, "b", 2), ("HGETALL",)),
    "counts": (("HINCRBY", "a", 5), ("HGETALL",)),
    "set": (("SADD", "a", "b"), ("SMEMBERS",)),
    "list": (("RPUSH", *range(300)), ("LRANGE", 0, -1)),
    "zset": (("ZADD", *range(600)), ("ZRANGE", 0, -1)),
    "stream": (("XADD", "1-1", "a", "b"), ("XRANGE", "-", "+")),
    "sketch": (("PFADD", *range(100)), ("PFCOUNT",)),
}
"""For each kind of key, the commands that write and read it, without the key."""


@pytest.fixture(scope="module")
def nodes():
    with Cluster(3, links=False) as cluster:
        yield cluster


def redis_at(nodes, name="n1"):
    host, port = nodes.node(name).address.split(":")
    return redis.Redis(host, int(port), socket_timeout=60)


def write_kinds(node, prefix):
    for kind, ((command, *words), _) in KINDS.items():
        node.execute_command(command, prefix + kind, *words)
    node.expire(prefix + "hash", 3_600)


def read_kinds(node, prefix):
    return {
        kind: (
            node.execute_command(command, prefix + kind, *words),
            node.pexpiretime(prefix + kind),
        )
        for kind, (_, (command, *words)) in KINDS.items()
    }


def test_every_kind_of_key_returns_however_it_was_removed(nodes, tmp_path):
    restore = ("restore", tmp_path, "--missing", "--prefix", "kind:")
    keys = [f"kind:{kind}" for kind in KINDS]
    with redis_at(nodes) as node:
        write_kinds(node, "kind:")
        saved = read_kinds(node, "kind:")
        node.rpush("kind:emptied", "a")  # This key is absent, but its header is in the backup.
        node.lpop("kind:emptied")
        run(nodes, "backup", tmp_path)

        node.delete(*keys)
        listed = run(nodes, *restore, "--dry-run").splitlines()
        assert {f"default\t{key}" for key in keys} < {*listed}
        assert node.exists(*keys) == 0
        assert "restored 10 missing keys" in run(nodes, *restore)
        assert read_kinds(node, "kind:") == saved

        for key in keys:
            node.pexpire(key, 1)
        assert "restored 10 missing keys" in run(nodes, *restore)
        assert read_kinds(node, "kind:") == saved

        node.hdel("kind:hash", "a", "b")
        node.hdel("kind:counts", "a")
        node.spop("kind:set", 2)
        for _ in range(3):
            node.lpop("kind:list", 100)
            node.zpopmin("kind:zset", 100)
        assert "restored 5 missing keys" in run(nodes, *restore)
        assert read_kinds(node, "kind:") == saved

        assert (node.incr("kind:counter"), node.hincrby("kind:counts", "a")) == (8, 6)
        assert (node.lpop("kind:list"), node.hdel("kind:hash", "a")) == (b"0", 1)
        node.set("kind:large", "small")
        changed = read_kinds(node, "kind:")
        assert "restored 0 missing keys" in run(nodes, *restore)
        assert read_kinds(node, "kind:") == changed


def test_entries_siblings_and_sequences_return_but_locks_and_other_prefixes_do_not(nodes, tmp_path):
    siblings = {bytes([letter]) * 200_000 for letter in b"ab"}
    with nodes.client(timeout=60) as db:
        db.create_keyspace("app", resolve="siblings")
        wait_for_topology(db)
        app = db.keyspace("app")
        context = app.get_record("a:cart", explain=True).context
        for value in siblings:
            db.start_session().keyspace("app").put("a:cart", value, context=context)
        entries = app.collection("a:entries")
        entries.put_many([("gone", b"old"), ("kept", b"old")])
        app.put("other", b"old")
        assert app.next_number("a:gone") == app.next_number("a:kept") == 1
        with app.lock("a:lock", ttl=600):
            run(nodes, "backup", tmp_path, "--keyspace", "app")
        app.delete_many(["a:cart", "a:gone", "other"])
        entries.delete("gone")
        entries.put("kept", b"new")
        assert (app.next_number("a:kept"), app.get_latest("a:gone")) == (2, None)

        assert "1 lock skipped" in run(nodes, "restore", tmp_path, "--missing", "--prefix", "a:")

        assert entries.get_many(["gone", "kept"]) == [b"old", b"new"]
        assert app.get_many(["a:lock", "other"]) == [None, None]
        assert (app.next_number("a:gone"), app.next_number("a:kept")) == (2, 3)
        with pytest.raises(kvclient.MultipleValues) as conflict:
            app.get("a:cart")
        assert {*conflict.value.values} == siblings
        db.drop_keyspace("app")
        wait_for_topology(db)
    assert "would restore 6 " in run(nodes, "restore", tmp_path, "--missing", "--dry-run")
    assert "restored 6 " in run(nodes, "restore", tmp_path, "--missing")
    assert "need --missing" in run(nodes, "restore", tmp_path, "--dry-run", status=2)


@pytest.mark.long
def test_concurrent_writes_win_while_a_node_is_killed(nodes, tmp_path):
    keys, expected = [f"race:{number}" for number in range(20_000)], {}

    def write(share):
        with nodes.client(timeout=60) as db:
            for key in keys[share::4]:
                if restore.poll() is not None:
                    return
                if share:
                    db.put(key, b"new")
                else:
                    try:
                        db.put_if(key, b"new", absent=True)
                    except kvclient.ConditionFailed:
                        continue
                expected[key] = b"new"

    with nodes.client(timeout=60) as db, ThreadPoolExecutor() as pool:
        db.put_many((key, b"old") for key in keys)
        run(nodes, "backup", tmp_path, "--keyspace", "default")
        db.delete_many(keys)
        with finished(
            start(nodes, "restore", tmp_path, "--missing", "--prefix", "race:")
        ) as restore:
            writers = pool.map(write, range(4))
            until(lambda: b"old" in db.get_many(keys[-100:]), what="the first restored key")
            nodes.kill("n2")
            output, _ = restore.communicate(timeout=300)
            list(writers)
        nodes.start("n2")
        assert restore.returncode == 0, output
        db.wait_converged(timeout=120)
        assert expected
        assert db.get_many(keys) == [expected.get(key, b"old") for key in keys]


@pytest.mark.long
def test_a_second_run_completes_a_typed_key_and_keeps_its_newer_members(nodes, tmp_path):
    fields = {b"%d" % number: bytes(4_000) for number in range(1_000)}
    with nodes.client(timeout=60) as db:
        db.create_keyspace("cut")
        wait_for_topology(db)
        for field, value in fields.items():
            db.keyspace("cut").run_commands([("HSET", "big", field, value)])
        run(nodes, "backup", tmp_path, "--keyspace", "cut")

        def command(*words):
            return db.keyspace("cut").run_commands([words])[0]

        command("DEL", "big")
        with suspended(nodes, "restore", tmp_path, "--missing"):
            assert 0 < command("HLEN", "big") < len(fields)
        for field in range(20):
            command("HSET", "big", field, "new")

        assert "restored 1 missing key" in run(nodes, "restore", tmp_path, "--missing")

        assert command("HLEN", "big") == len(fields)
        assert command("HMGET", "big", *range(21)) == [b"new"] * 20 + [fields[b"20"]]
        command("DEL", "big")
        with suspended(nodes, "restore", tmp_path, "--missing") as restore:
            command("DEL", "big")
            restore.send_signal(signal.SIGCONT)
            assert "restored 0 missing keys" in restore.communicate(timeout=60)[0]
        assert command("HLEN", "big") == 0


@pytest.mark.long
def test_the_keys_of_a_lost_group_return_and_newer_values_stay(tmp_path):
    keys, prefixes = [f"key{number}" for number in range(1_000)], "abcd"
    with Cluster(6, links=False) as nodes, nodes.client(timeout=60, session=False) as db:
        db.put_many((key, b"old") for key in keys)
        with redis_at(nodes) as node:
            for prefix in prefixes:
                write_kinds(node, prefix)
            saved = [read_kinds(node, prefix) for prefix in prefixes]
        run(nodes, "backup", tmp_path)
        db.put_many((key, b"new") for key in keys)
        db.wait_converged(timeout=60)
        group = [each.id for each in db.topology.members if each.number in db.topology.walks[0][:3]]
        nodes.kill(*group)
        refusal = run(nodes, "restore", tmp_path, "--missing", "--timeout", 2, status=1)
        assert "nothing was changed" in refusal
        nodes.wipe(*group)
        nodes.start(*group)
        run(nodes, "wait-converged")
        left = db.get_many(keys)
        assert {*left} == {b"new", None}

        run(nodes, "restore", tmp_path, "--missing")

        assert db.get_many(keys) == [value or b"old" for value in left]
        with redis_at(nodes) as node:
            assert [read_kinds(node, prefix) for prefix in prefixes] == saved


def test_a_reader_may_only_make_a_dry_run(secured, tmp_path, monkeypatch):
    with secured.client(timeout=60) as db:
        db.put("key", b"old")
        for name, roles in {"reader": ["read"], "owner": ["read", "write"]}.items():
            db.create_user(name, password="p", rights=[kvclient.Right(x, "default") for x in roles])
        wait_for_topology(db)
        run(secured, "backup", tmp_path)
        db.delete("key")
    monkeypatch.setenv("KVNODE_PASSWORD", "p")
    restore = ("restore", tmp_path, "--missing", "--user")

    assert "would restore 1 " in run(secured, *restore, "reader", "--dry-run")
    assert "permission denied" in run(secured, *restore, "reader", status=1)
    assert "restored 1 " in run(secured, *restore, "owner")


@pytest.mark.long
def test_keys_return_and_stay_at_every_stage_of_the_removal_of_their_tombstones(tmp_path):
    settings = "[limits]\nmax_skew_ms = 1000\ncleanup_grace_ms = 0\n"
    prefixes = [f"{number}:" for number in range(6)]
    keys = [f"key{number}" for number in range(1_200)]
    with (
        Cluster(3, links=False, settings=settings) as nodes,
        nodes.client(timeout=60, session=False) as db,
        redis_at(nodes) as node,
    ):
        db.put_many((key, b"old") for key in keys)
        for prefix in prefixes:
            write_kinds(node, prefix)
        saved = [read_kinds(node, prefix) for prefix in prefixes]
        run(nodes, "backup", tmp_path)
        for at, prefix in enumerate(prefixes):
            time.sleep(4)  # The tombstones must differ in age.
            db.delete_many(keys[at::6])
            node.delete(*[prefix + kind for kind in KINDS])
        assert nodes.metric("n1", "reaped") > 0

        assert "restored 1,260 " in run(nodes, "restore", tmp_path, "--missing")

        time.sleep(10)  # The sweeps of the last deletes must leave the restored members.
        db.wait_converged(timeout=60)
        assert db.get_many(keys) == [b"old"] * len(keys)
        assert [read_kinds(node, prefix) for prefix in prefixes] == saved
