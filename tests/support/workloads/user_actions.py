"""Everything that a user can do with data, as actions that check their own results.

An action in `CALLS` works on keys with the name that it is given, so it can be repeated under other
names, which have other replicas. An action in `COMMANDS` runs one CLI command. All actions can run
concurrently. Their timeouts are `TIMEOUT_S` wherever a user can choose one.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import grpc

import kvclient
from kvclient.merges import add_members, members_of, merge_sets
from kvclient.testing import Cluster
from kvnode.cli.errors import MAY_LACK_WRITES
from kvproto import kv_pb2 as pb
from tests.support.clients import wire
from tests.support.clients.resp import RespClient, packed
from tests.support.processes.commands import run, start
from tests.support.processes.nodes import finished, until, wait_for_topology

TIMEOUT_S = 600
KEYSPACES = """
[keyspace.default]
feed = 3600
[keyspace.archive]
feed = 3600
[keyspace.restored]
[keyspace.large]
[keyspace.strict]
sloppy = false
[keyspace.siblings]
resolve = "siblings"
"""
_OLD = {f"old{number:02}".encode(): b"%d" % number for number in range(40)}
"""The contents of the keyspace `archive` and of its collection `room`, which no action changes."""
_LARGE = random.Random(1).randbytes(2_500_000)


class User(NamedTuple):
    """What the actions work with.

    Attributes:
        node: The address for Redis commands and unary gRPC calls, which name no other node.
        cursor: A position in the feed of the keys that begin with "feed", from before all actions.
    """

    cluster: Cluster
    db: kvclient.Client
    node: str
    directory: Path
    cursor: str

    @classmethod
    def prepare(cls, cluster: Cluster, db: kvclient.Client, node: str, directory: Path) -> User:
        """Write the data that the actions expect, to all of its replicas."""
        db.get_latest("first")  # The first conditional call changes the topology.
        db.keyspace("archive").put_many(_OLD, w=3)
        db.keyspace("archive").collection("room").put_many(_OLD, w=3)
        (directory / "files").mkdir()
        for key, value in _OLD.items():
            (directory / "files" / key.decode()).write_bytes(value)
        (directory / "large").mkdir()
        (directory / "large" / "file").write_bytes(_LARGE)
        rows = (f"{key.decode()},{value.decode()}\n" for key, value in _OLD.items())
        (directory / "rows.csv").write_text("".join(["key,value\n", *rows]))
        wait_for_topology(db)
        run(cluster, "load", directory / "large", "--keyspace", "large")
        run(cluster, "backup", directory / "earlier", "--keyspace", "archive")
        return cls(
            cluster, db, cluster.node(node).address, directory, db.changes(prefix="feed").cursor
        )

    def redis(self) -> RespClient:
        """Open a Redis connection."""
        return RespClient(self.node, timeout=TIMEOUT_S)

    def run(self, *words: object) -> str:
        """Run a command on the default keyspace, and return its output."""
        return run(self.cluster, *words, "--timeout", TIMEOUT_S).strip()

    def read(self, *words: object) -> str:
        """Run a command on the keyspace `archive`, and return its output."""
        return self.run(*words, "--keyspace", "archive")

    def copy(self, *words: object) -> str:
        """Do as `read` for a command that makes a copy, which may say that it may lack writes."""
        words += ("--keyspace", "archive", "--timeout", TIMEOUT_S)
        with finished(start(self.cluster, *words)) as process:
            output, _ = process.communicate(timeout=300)
        assert process.returncode == (MAY_LACK_WRITES if "may be left out" in output else 0), output
        return output


# ---- the Python client ----


def _puts_and_gets(user: User, key: str) -> None:
    for db in (user.db, user.db.keyspace("strict")):
        db.put(key, b"1")
        assert db.get(key) == b"1"
        db.put(key, b"2", context=db.get_record(key, explain=True).context)
        assert db.get(key) == b"2"
        db.delete(key)
        assert db.get(key) is None


def _expiry(user: User, key: str) -> None:
    user.db.put(key, b"v", ttl=3_600)
    assert user.db.touch(key, ttl=7_200)
    assert 3_600 < (user.db.ttl(key) or 0) <= 7_201


def _batches(user: User, key: str) -> None:
    batch = {f"{key}:{number}": b"v" for number in range(30)}
    user.db.put_many(batch)
    assert user.db.get_many(batch) == [*batch.values()]
    user.db.delete_many(batch)
    assert user.db.keyspace("archive").get_many(_OLD) == [*_OLD.values()]


def _large_values(user: User, key: str) -> None:
    user.db.put(key, _LARGE[:300_000])
    assert user.db.get(key) == _LARGE[:300_000]
    user.db.delete(key)
    assert b"".join(user.db.keyspace("large").get_pieces("file") or ()) == _LARGE


def _counters(user: User, key: str) -> None:
    assert (user.db.incr(key, 3), user.db.decr(key), user.db.get_count(key)) == (3, 2, 2)


def _updates(user: User, key: str) -> None:
    carts = user.db.keyspace("siblings").as_json()
    carts.update(key, add_members("milk"), merge=merge_sets)
    assert members_of(carts.update(key, add_members("tea"), merge=merge_sets)) == {"milk", "tea"}


def _conditional_calls(user: User, key: str) -> None:
    user.db.put_if(key, b"v", absent=True)
    user.db.delete_if(key, version=user.db.get_latest(key).version)
    assert user.db.next_number(f"{key}:sequence") < user.db.next_number(f"{key}:sequence")


def _locks(user: User, key: str) -> None:
    with user.db.lock(key, ttl=TIMEOUT_S):
        assert user.db.get_or_set(f"{key}:cached", lambda: b"v", ttl=TIMEOUT_S) == b"v"


def _sessions(user: User, key: str) -> None:
    first = user.db.start_session()
    first.put(key, b"v", w=1)
    assert user.db.start_session(first.session.export()).get(key, r=1) == b"v"


def _new_clients(user: User, key: str) -> None:
    with user.cluster.client(timeout=TIMEOUT_S) as db:
        db.put(key, b"v")
        assert db.get(key) == b"v"


def _ranges(user: User, key: str) -> None:
    room = user.db.collection(key)
    room.put_many(dict.fromkeys("abcde", b"v"))
    assert [entry for entry, _ in room.range(reverse=True, limit=2)] == [b"e", b"d"]
    assert room.claim()
    assert room.delete_range() == 4


def _listings(user: User, key: str) -> None:
    archive = user.db.keyspace("archive")
    assert dict(archive.items()) == _OLD
    assert [*archive.collections()] == [b"room"]
    user.db.put(key, b"v")
    assert user.db.count(key) == 1


def _typed_keys(user: User, key: str) -> None:
    fields, items = user.db.hash(f"{key}:hash"), user.db.list(f"{key}:list")
    fields.put("a", b"1")
    assert fields.get("a") == b"1"
    items.append(b"a")
    assert items.popleft() == b"a"
    # The client repeats an SADD whose node is given up, and the repetition may find the member.
    assert user.db.run_commands([("SADD", key, "a"), ("SCARD", key)]) in ([1, 1], [0, 1])


def _feed(user: User, key: str) -> None:
    user.db.put(key := f"feed:{key}", b"v")
    cursor, changed = user.cursor, set()

    def has_delivered() -> bool:
        nonlocal cursor
        page = user.db.changes(cursor, prefix="feed")
        cursor = page.cursor
        changed.update(change.key for change in page.changes)
        return page.caught_up and key.encode() in changed

    until(has_delivered, what="the delivery of a change")


# ---- other clients, on one node ----


def _unary_grpc(user: User, key: str) -> None:
    with grpc.insecure_channel(user.node) as channel:
        name = key.encode()
        put = wire.call(channel, "KV/Put", pb.PutRequest(key=name, value=b"1"), timeout=TIMEOUT_S)
        assert not isinstance(put, wire.Refusal), put
        added = wire.call(
            channel, "KV/Increment", pb.IncrementRequest(key=name, by=1), timeout=TIMEOUT_S
        )
        assert getattr(added, "value", added) == 2
        found = wire.call(channel, "KV/Get", pb.GetRequest(key=name), timeout=TIMEOUT_S)
        assert getattr(found, "value", found) == b"2"


def _redis_script(*steps: tuple[str, object]) -> Callable[[User, str], None]:
    """Return an action that sends commands and checks the replies. @ stands for the key."""

    def action(user: User, key: str) -> None:
        with user.redis() as redis:
            for command, expected in steps:
                reply = redis(command.replace("@", key))
                assert reply == expected, f"{command}: {reply}"

    return action


_redis_strings = _redis_script(
    ("SET @ 1 EX 3600", b"OK"), ("GET @", b"1"), ("APPEND @ 0", 2), ("SET @ 2 NX", None),
    ("INCR @:n", 1), ("MSET @:a 1 @:b 2", b"OK"), ("RENAME @:a @:c", b"OK"),
    ("MGET @:a @:b @:c", [None, b"2", b"1"]), ("EXPIRE @:b 3600", 1), ("DEL @ @:b @:c", 3),
)  # fmt: skip
_redis_types = _redis_script(
    ("HSET @:h a 1", 1), ("HINCRBY @:h a 1", 2), ("HGETALL @:h", [b"a", b"2"]),
    ("SADD @:s a", 1), ("SPOP @:s", b"a"), ("ZADD @:z 1 a 2 b", 2), ("ZRANK @:z b", 1),
    ("ZPOPMIN @:z", [b"a", b"1"]), ("PFADD @:p a b", 1), ("PFCOUNT @:p", 2),
    ("XADD @:x 1-1 f v", b"1-1"), ("XLEN @:x", 1),
)  # fmt: skip
_redis_lists = _redis_script(
    ("RPUSH @ a b c", 3), ("LPOP @", b"a"), ("LMOVE @ @:other LEFT RIGHT", b"b"),
    ("LRANGE @ 0 -1", [b"c"]), ("LLEN @:other", 1),
)  # fmt: skip
_redis_transactions = _redis_script(
    ("WATCH @", b"OK"), ("MULTI", b"OK"), ("SET @ 1", b"QUEUED"), ("INCR @", b"QUEUED"),
    ("RPUSH @:list a", b"QUEUED"), ("EXEC", [b"OK", 2, 1]),
)  # fmt: skip


def _redis_scans(user: User, key: str) -> None:
    with user.redis() as redis:
        assert redis("SET", key, "v") == b"OK"
        assert redis("KEYS", f"{key}*") == [key.encode()]
        assert isinstance(redis("DBSIZE"), int)
        assert b"redis_version" in redis("INFO")


def _scripts(user: User, key: str) -> None:
    script = "redis.call('HSET', KEYS[1], 'a', 1) return redis.call('INCR', KEYS[2])"
    with user.redis() as redis:
        assert redis("EVAL", script, 2, key, f"{key}:count") == 1
        assert redis("EVALSHA", redis("SCRIPT", "LOAD", script), 2, key, f"{key}:count") == 2


def _subscriptions(user: User, key: str) -> None:
    with user.redis() as subscriber, user.redis() as publisher:
        subscriber("SUBSCRIBE", key)
        assert publisher("PUBLISH", key, "message") == 1
        assert subscriber.receive()[-1] == b"message"
        assert publisher("PUBSUB", "NUMSUB", key) == [key.encode(), 1]


def _blocking_pops(user: User, key: str) -> None:
    with user.redis() as consumer, user.redis() as producer:
        consumer.socket.sendall(packed("BLPOP", key, 0))
        assert (length := producer("RPUSH", key, "job")) == 1, length
        assert consumer.receive() == [key.encode(), b"job"]


CALLS: dict[str, Callable[[User, str], None]] = {
    "puts and gets": _puts_and_gets,
    "expiry": _expiry,
    "batches": _batches,
    "large values": _large_values,
    "counters": _counters,
    "updates": _updates,
    "conditional calls": _conditional_calls,
    "locks": _locks,
    "sessions": _sessions,
    "new clients": _new_clients,
    "ranges": _ranges,
    "listings": _listings,
    "typed keys": _typed_keys,
    "feed": _feed,
    "unary gRPC": _unary_grpc,
    "Redis strings": _redis_strings,
    "Redis types": _redis_types,
    "Redis lists": _redis_lists,
    "Redis transactions": _redis_transactions,
    "Redis scans": _redis_scans,
    "Redis scripts": _scripts,
    "Redis pub/sub": _subscriptions,
    "Redis blocking pops": _blocking_pops,
}


# ---- the CLI ----


def _lines(text: str) -> int:
    return len(text.splitlines())


def _export(user: User) -> bool:
    user.copy("export", "--out", user.directory / "export.jsonl")
    return _lines((user.directory / "export.jsonl").read_text()) == 2 * len(_OLD)


def _save(user: User) -> bool:
    user.copy("save", "", user.directory / "saved")
    return {
        each.name.encode(): each.read_bytes() for each in user.directory.glob("saved/*")
    } == _OLD


def _copies(prefix: str, command: str, source: str) -> Callable[[User], bool]:
    def action(user: User) -> bool:
        user.run(command, user.directory / source, "--prefix", prefix)
        return user.db.get_many([prefix.encode() + key for key in _OLD]) == [*_OLD.values()]

    return action


def _load_large(user: User) -> bool:
    user.run("load", user.directory / "large", "--prefix", "large:")
    return user.db.get("large:file") == _LARGE


def _restore(user: User) -> bool:
    user.read("restore", user.directory / "earlier", "--into", "restored", "--keep-settings")
    return dict(user.db.keyspace("restored").items()) == _OLD


def _watch(user: User) -> bool:
    lines = user.read("watch", "old", "--snapshot", "--until-caught-up").splitlines()
    return {json.loads(line)["key"].encode() for line in lines} == _OLD.keys()


def _changes_key(*words: str, leaves: bytes | None) -> Callable[[User], bool]:
    def action(user: User) -> bool:
        user.db.put(key := f"cli {words[0]}", b"1")
        user.run(words[0], key, *words[1:])
        return user.db.get(key) == leaves

    return action


COMMANDS: dict[str, Callable[[User], bool]] = {
    "get": lambda user: user.read("get", "old07") == "7",
    "get --explain": lambda user: "7" in user.read("get", "old07", "--explain"),
    "ttl": lambda user: bool(user.read("ttl", "old07")),
    "put": _changes_key("put", "2", "--ttl", "never", leaves=b"2"),
    "incr": _changes_key("incr", leaves=b"2"),
    "touch": _changes_key("touch", "--ttl", "3600", leaves=b"1"),
    "delete": _changes_key("delete", leaves=None),
    "next": lambda user: user.run("next", "cli next") == "1",
    "keys": lambda user: _lines(user.read("keys", "old")) == len(_OLD),
    "count": lambda user: user.read("count", "old") == str(len(_OLD)),
    "collections": lambda user: user.read("collections") == "room",
    "range": lambda user: _lines(user.read("range", "room")) == len(_OLD),
    "watch": _watch,
    "export": _export,
    "import": _copies("imported:", "import", "rows.csv"),
    "load": _copies("loaded:", "load", "files"),
    "load of a large file": _load_large,
    "save": _save,
    "verify": lambda user: bool(user.read("verify", user.directory / "files")),
    "backup": lambda user: f"{2 * len(_OLD)} " in user.copy("backup", user.directory / "backup"),
    "restore": _restore,
    "ring": lambda user: bool(run(user.cluster, "ring")),
    "keyspace list": lambda user: "archive" in run(user.cluster, "keyspace", "list"),
}
"""Each action returns whether the command had the right result."""
