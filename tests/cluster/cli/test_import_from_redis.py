"""`kvnode import redis://` copies a real Redis server, which these tests start on loopback."""

from __future__ import annotations

import json
import math
import re
import shutil
from collections.abc import Iterator
from contextlib import closing

import pytest

import kvclient
from kvclient import Right
from kvclient.testing import Cluster
from kvclient.testing.ports import Ports
from kvnode.cli.exports.from_redis import connection, copying
from kvnode.cli.exports.from_redis.reading import FIRST_PAGE_MEMBERS, PIECE_BYTES
from kvnode.cli.main import main
from tests.differential.wire import redis_server
from tests.support.clients.callers import PASSWORD
from tests.support.clients.resp import RespClient
from tests.support.processes.nodes import wait_for_topology
from tests.support.processes.table_checks import INDEXES, assert_exact, job

needs_redis = pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
pytestmark = [pytest.mark.slow, needs_redis]

SECRET = "s3cr/et:@word"
ENCODED = "s3cr%2Fet%3A%40word"


@pytest.fixture(scope="module")
def secured(secured: Cluster) -> Cluster:
    with secured.client(timeout=30) as db:
        rights = [Right("read", "default", "ann:"), Right("write", "default", "ann:")]
        db.create_user("ann", password=PASSWORD, rights=rights)
        db.create_keyspace("cache", ttl=3_600)
        wait_for_topology(db)
    return secured


@pytest.fixture
def db(secured) -> Iterator[kvclient.Client]:
    with secured.client(timeout=30) as client:
        yield client


@pytest.fixture
def address(tmp_path) -> Iterator[str]:
    with redis_server(tmp_path) as found:
        yield found


@pytest.fixture
def redis(address) -> Iterator[RespClient]:
    with RespClient(address) as client:
        yield client


@pytest.fixture
def run(secured, capsys, monkeypatch):
    """Run the command in this process, and return its status and all its output."""
    monkeypatch.delenv("REDISCLI_AUTH", raising=False)

    def run(*words):
        certs = str(secured.directory / "certs")
        status = main(["import", *words, "--seeds", secured.seeds, "--certs", certs])
        return status, "".join(capsys.readouterr())

    return run


def writes_of(redis):
    return next(x for x in redis("INFO", "persistence").split() if b"changes_since" in x)


def test_all_types_are_copied_with_their_ttls_and_a_second_run_changes_nothing(
    run, redis, address, db, rng
):
    names = [b"%03d" % number for number in range(300)]
    strings = {
        b"empty": b"",
        b"\xff\0binary": b"\0kvnode.looks reserved",
        b"medium": rng.randbytes(copying.SMALL_STRING_BYTES),
        b"large": rng.randbytes(2 * PIECE_BYTES + 1),
    } | {b"many:%d" % number: b"v" for number in range(copying.KEYS_AT_ONCE + 1)}
    redis("MSET", *(each for pair in strings.items() for each in pair))
    redis("HSET", "hash", *(each for name in names for each in (name, name * 30)))
    redis("SADD", "set", *range(300))
    redis("ZADD", "zset", "-inf", "low", "0.1", "tenth", *(x for n in names for x in (int(n), n)))
    redis("RPUSH", "list", *names, *names[:4])
    redis("PFADD", "hll", *names)
    for number in range(1, FIRST_PAGE_MEMBERS + 5):
        redis("XADD", "stream", f"7-{number}", "n", number, "n", "again")
    redis("XDEL", "stream", f"7-{number}")
    redis("XADD", "drained", "MAXLEN", 0, "9-9", "f", "v")
    expiring = ("hash", "list", "large", "empty", "hll")
    for key in expiring:
        redis("EXPIRE", key, 7_200)
    estimate = redis("PFCOUNT", "hll")
    before = writes_of(redis)
    db.hash("all:list")["of another type"] = b"v"
    db.set("all:set").add("stale")

    for _ in range(2):
        status, output = run(f"redis://{address}", "--prefix", "all:")
        assert status == 0, output
        assert f"imported {len(strings) + 7} keys" in output and "0 failed" in output
        assert list(db.list("all:list")) == [*names, *names[:4]]
    assert db.get_many([b"all:" + key for key in strings]) == list(strings.values())
    assert db.hash("all:hash") == {name: name * 30 for name in names}
    assert sorted(map(int, db.set("all:set"))) == list(range(300))
    scores = {b"low": -math.inf, b"tenth": 0.1} | {name: int(name) for name in names}
    assert db.sorted_set("all:zset") == scores
    assert len(db.hyperloglog("all:hll")) == estimate
    assert dict(db.key_types("all:hll")) == {b"all:hll": "hyperloglog"}
    assert db.run_commands([("XRANGE", "all:stream", "-", "+")]) == [
        redis("XRANGE", "stream", "-", "+")
    ]
    for key, last in (("all:stream", f"7-{number}"), ("all:drained", "9-9")):
        with pytest.raises(kvclient.InvalidRequest, match="equal or smaller"):
            db.run_commands([("XADD", key, last, "f", "v")])
    ttls = db.run_commands([("TTL", f"all:{key}") for key in (*expiring, "set", "medium")])
    assert all(6_000 < ttl <= 7_201 for ttl in ttls[:-2]) and ttls[-2:] == [-1, -1]
    assert writes_of(redis) == before


def test_what_cannot_be_copied_is_reported_by_name_and_leaves_no_part(run, redis, address, db):
    redis("MSET", "", "no name", "fine", "v")
    redis("RPUSH", "huge item", *range(FIRST_PAGE_MEMBERS * 6), b"x" * (2 << 20))
    redis("XADD", "events", "1-1", "f", "v")
    redis("XGROUP", "CREATE", "events", "mailers", 0)
    redis("SELECT", 3)
    redis("SET", "elsewhere", "v")
    status, output = run(f"redis://{address}")
    assert status == 1
    assert "failed: : key must be 1 to" in output
    assert re.search("failed: huge item: .* must be at most .* got 2,097,152\n", output)
    assert "incomplete: events: copied without its consumer groups ('mailers')" in output
    assert "others with keys: 3" in output
    assert "imported 2 keys" in output and "2 failed, 1 incomplete" in output
    commands = [("EXISTS", "huge item", "elsewhere"), ("XLEN", "events"), ("GET", "fine")]
    assert db.run_commands(commands) == [0, 1, b"v"]
    assert run(f"redis://{address}/3")[0] == 0 and db.get("elsewhere") == b"v"


def test_a_user_with_prefix_rights_imports_only_its_keys(run, redis, address, db, monkeypatch):
    for key in ("ann:list", "bob:list"):
        redis("RPUSH", key, "a")
    redis("SET", "bob:string", "v")
    db.list("bob:list").append(b"kept")
    monkeypatch.setenv("KVNODE_PASSWORD", PASSWORD)
    status, output = run(f"redis://{address}", "--user", "ann")
    assert status == 1 and "imported 1 key " in output and "may be stored" not in output
    assert "failed: bob:list: ann may not" in output and "failed: bob:string: ann may" in output
    assert (list(db.list("ann:list")), list(db.list("bob:list"))) == ([b"a"], [b"kept"])


def test_keys_without_an_expiry_get_the_default_ttl_unless_ttl_is_given(run, redis, address, db):
    redis("SET", "string", "v")
    redis("SADD", "set", "a")
    ttls = [("TTL", "string"), ("TTL", "set")]
    assert "default TTL of 3,600 s" in run(f"redis://{address}", "--keyspace", "cache")[1]
    assert all(ttl > 0 for ttl in db.keyspace("cache").run_commands(ttls))
    assert run(f"redis://{address}", "--keyspace", "cache", "--ttl", "never")[0] == 0
    assert db.keyspace("cache").run_commands(ttls) == [-1, -1]


@pytest.mark.long
def test_strings_under_the_prefix_of_a_table_are_indexed(run, redis, address, db):
    table = db.table("jobs", indexes=INDEXES)
    table.put("j0", job(0))
    redis("SET", "j1", json.dumps(job(1)), "EX", 1_000)
    redis("SET", "j2", json.dumps(job(2) | {"text": "x" * 700_000}))
    redis("HSET", "counts", "a", 1)
    assert run(f"redis://{address}", "--prefix", "jobs:")[0] == 0
    assert_exact(db, "jobs", 3)
    assert 900 < table.ttl("j1") <= 1_001


def test_credentials_are_used_and_never_shown(run, redis, address, monkeypatch):
    redis("SET", "protected", "v")
    redis("ACL", "SETUSER", "reader", "on", f">{SECRET}", "~*", "+@read", "+select")
    redis("CONFIG", "SET", "requirepass", SECRET)
    for url, expected, text in (
        (f"redis://{address}", 1, "requires a password"),
        (f"redis://:{ENCODED}x@{address}", 1, "rejected the user or the password"),
        (f"redis://:{SECRET}@{address}", 2, "percent-encoded"),
        (f"redis://:{ENCODED}@{address}/99", 1, "refused to select database 99"),
        (f"redis://{address}?password={ENCODED}", 2, "can have options"),
        (f"redis://:{ENCODED}@{address}", 0, "imported 1 key"),
        (f"redis://reader:{ENCODED}@{address}/0", 0, "imported 1 key"),
    ):
        status, output = run(url)
        assert (status, text in output, "s3cr" in output) == (expected, True, False), output
    monkeypatch.setenv("REDISCLI_AUTH", SECRET)
    assert run(f"redis://reader@{address}")[0] == 0


def test_a_server_with_tls_is_verified(run, redis, secured, db):
    certs = secured.directory / "certs"
    with closing(Ports(1)) as ports:
        files = "tls-cert-file", certs / "n1.crt", "tls-key-file", certs / "n1.key"
        options = *map(str, files), "tls-auth-clients", "no", "tls-port", ports.numbers[0]
        if redis("CONFIG", "SET", *options) != b"OK":
            pytest.skip("this redis-server has no TLS")
        redis("SET", "over tls", "v")
        url = f"rediss://127.0.0.1:{ports.numbers[0]}"
        assert "?ssl_ca_certs=FILE" in run(url)[1]
        status, output = run(f"{url}?ssl_ca_certs={certs / 'ca.crt'}")
        assert status == 0 and db.get("over tls") == b"v", output


def test_a_kvnode_cluster_and_options_for_files_are_refused(run, secured, address):
    certs = secured.directory / "certs"
    options = f"ssl_ca_certs={certs / 'ca.crt'}"
    status, output = run(f"rediss://ann:{PASSWORD}@{secured.seeds.split(',')[0]}?{options}")
    assert status == 1 and "is a kvnode cluster" in output, output
    assert run(f"redis://{address}", "--key", "id") == (
        2, "kvnode: --key applies to files, not to Redis\n"
    )  # fmt: skip


def interfere(monkeypatch, action):
    """Call `action` with each command before it is sent to Redis. It may return the reply."""
    pipeline = connection.Connection.pipeline

    async def intercepted(self, commands):
        reply = action(commands[0]) if commands else None
        return await pipeline(self, commands) if reply is None else [reply]

    monkeypatch.setattr(connection.Connection, "pipeline", intercepted)


def test_keys_that_change_during_the_import_are_read_again_or_reported(
    run, redis, address, db, monkeypatch
):
    items = [b"%d" % number for number in range(FIRST_PAGE_MEMBERS * 8)]
    for key in ("once", "always", "vanishing"):
        redis("RPUSH", key, *items)
    redis("HSET", "field ttls", "f", "v")

    def change(command):
        if command[0] == "LRANGE" and command[2] > FIRST_PAGE_MEMBERS:
            if command[1] == b"vanishing":
                redis("DEL", "vanishing")
            elif command[1] == b"always":
                redis("LPOP", "always")
            elif redis("LLEN", "once") == len(items):
                redis("LPOP", "once")
                redis("CLIENT", "KILL", "TYPE", "normal")
        return [5_000] if command[0] == "HPTTL" else None

    interfere(monkeypatch, change)
    status, output = run(f"redis://{address}")
    assert status == 1 and "failed: always: it kept changing" in output, output
    assert "incomplete: field ttls: copied without the TTLs of 1 of its fields" in output
    assert "1 had expired or were deleted" in output
    assert list(db.list("once")) == items[1:]
    assert db.run_commands([("EXISTS", "always", "vanishing")]) == [0]


def test_lists_are_copied_exactly_although_a_node_is_killed(
    run, redis, address, secured, db, monkeypatch
):
    items, keys = [b"%d" % number for number in range(100)], [f"kill:{n}" for n in range(8)]
    for key in keys:
        redis("RPUSH", key, *items)

    def kill(command):
        if command[0] == "LRANGE" and command[2] > FIRST_PAGE_MEMBERS and "n1" in secured.running:
            secured.kill("n1")

    interfere(monkeypatch, kill)
    try:
        status, output = run(f"redis://{address}")
        assert status == 0, output
        assert [list(db.list(key)) for key in keys] == [items] * len(keys)
    finally:
        secured.start("n1")
        secured.wait_linked(60)
