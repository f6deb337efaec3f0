"""A command needs the same rights directly, in MULTI, in a script and for `redis.acl_check_cmd`."""

from dataclasses import replace

import pytest

from kvnode.core.ring.rights import Right, Role, User
from kvnode.runtime.clients.rights.permits import AuthorizingValidator
from kvproto.formats.token import token
from tests.support.clients.resp import Error
from tests.unit.redis.builders import certificate, on_a_node

RIGHTS = (
    *(Right(Role.READ, "default", prefix) for prefix in (b"r:", b"rw:")),
    *(Right(Role.WRITE, "default", prefix) for prefix in (b"w:", b"rw:")),
    Right(Role.WRITE, "db1", b"far:"),
)
"""The prefix of a key in the default keyspace spells the user's roles for it."""
CHECK = "return redis.acl_check_cmd(unpack(ARGV))"
CALL = "return redis.call(unpack(ARGV))"
CREATIONS = {
    "string": "SET {} v", "large": "SET {} " + 5_000 * "v", "counter": "INCR {}",
    "hash": "HSET {} f v", "set": "SADD {} m", "zset": "ZADD {} 1 m", "list": "RPUSH {} m",
    "stream": "XADD {} 1-1 f v", "sketch": "PFADD {} m",
}  # fmt: skip
FOR_ANY_TYPE = (
    "COPY r:s w:d", "COPY r:s w:d REPLACE", "RENAME rw:s w:d", "RENAMENX rw:s w:d",
    "SET w:d v NX", "SET w:d v XX KEEPTTL", "EXPIRE w:d 900 NX", "EXPIRE w:d 900 GT",
)  # fmt: skip
BY_TYPE = {
    "string": (
        "SET w:d v EX 900 EX 900", "SET rw:d v GET", "SETNX w:d v", "MSETNX w:d v",
        "EXPIRE w:d 900", "PUBLISH w:d m", "SPUBLISH w:d m",
    ),
    "hash": ("HSETNX w:d f v", "HSETNX w:d g v"),
    "set": ("SUNIONSTORE w:d r:s", "SINTERSTORE w:d r:s", "SDIFFSTORE w:d r:s", "SMOVE rw:s w:d m"),
    "zset": (
        "ZUNIONSTORE w:d 1 r:s", "ZINTERSTORE w:d 1 r:s", "ZDIFFSTORE w:d 1 r:s",
        "ZRANGESTORE w:d r:s 0 -1", "ZADD w:d CH 2 m", "ZADD w:d GT 2 m", "ZADD rw:d INCR 2 m",
        "ZADD w:d NX 2 n", "ZREMRANGEBYRANK w:d 0 0", "ZREMRANGEBYSCORE w:d 0 1",
        "ZREMRANGEBYLEX w:d - +",
    ),
    "list": (
        "LMOVE rw:s w:d LEFT LEFT", "BLMOVE rw:s w:d LEFT LEFT 1", "RPOPLPUSH rw:s w:d",
        "BRPOPLPUSH rw:s w:d 1",
    ),
    "sketch": ("PFMERGE rw:d r:s",),
}  # fmt: skip
"""Commands whose source `s` and destination `d` have exactly the roles that they need."""


def with_users(test):
    users = {
        "ada": User(name="ada", rights=RIGHTS),
        "root": User(name="root", rights=(Right(Role.ADMIN),)),
    }

    async def main(site):
        site.validator.__class__ = AuthorizingValidator
        ada, root = (site.connect(certificate("user", name)) for name in users)
        await root.pipeline("SELECT 1", "SELECT 0")
        await test(site, ada, root)

    on_a_node(main, users=users, value_bytes=2_048, script_ms=120_000, timeout_ms=60_000)


async def assert_denied(redis, words):
    assert await redis("EVAL", CHECK, 0, *words) is None, words
    replies = await redis.pipeline(words, ("EVAL", CALL, 0, *words), "MULTI", words, "EXEC")
    codes = [getattr(reply, "code", reply) for reply in replies]
    assert codes == ["NOPERM", "NOPERM", b"OK", "NOPERM", "EXECABORT"], words


def note_latches(site, monkeypatch):
    """Return a set that collects the names of all latches that are requested from now on."""
    names, requester = set(), type(site.node.latches)
    acquire = requester.acquire

    def noting(self, wanted, **options):
        names.update(*wanted.values())
        return acquire(self, wanted, **options)

    monkeypatch.setattr(requester, "acquire", noting)
    return names


@pytest.mark.slow
@pytest.mark.parametrize("kind", CREATIONS)
def test_the_least_rights_give_the_same_result_as_all_rights(kind):
    async def test(_, ada, root):
        for line in (*FOR_ANY_TYPE, *BY_TYPE.get(kind, ())):
            keys = [word for word in line.split() if ":" in word]
            assert await ada("EVAL", CHECK, 0, *line.split()) == 1, line
            for present in (keys, [key for key in keys if key.endswith("s")]):
                results = []
                for redis in (ada, root):
                    await root.pipeline(("DEL", *keys), *map(CREATIONS[kind].format, present))
                    reply = await redis(line)
                    assert not isinstance(reply, Error), (line, reply)
                    results.append((reply, [await root("TYPE", key) for key in keys]))
                assert results[0] == results[1], line

    with_users(test)


def test_without_any_one_of_its_rights_a_command_is_denied_and_takes_no_latch(monkeypatch):
    async def test(site, ada, _):
        latched = note_latches(site, monkeypatch)
        for line in sum(BY_TYPE.values(), FOR_ANY_TYPE):
            for key in [word for word in line.split() if ":" in word]:
                for role in key.partition(":")[0]:
                    await assert_denied(ada, line.replace(key, "rw:k".replace(role, "")).split())
        assert not latched

    with_users(test)


def test_command_getkeysandflags_reports_the_rights_of_each_key():
    async def test(_, ada, __):
        flags = await ada("COMMAND GETKEYSANDFLAGS COPY s d")
        assert flags == [[b"s", [b"RO", b"access"]], [b"d", [b"RW", b"update"]]]

    with_users(test)


@pytest.mark.slow
def test_rights_that_concern_no_key_are_known_in_advance():
    async def test(_, ada, root):
        for line in ("FLUSHDB", "FLUSHALL", "SELECT 2"):
            await assert_denied(ada, line.split())
        for line in ("SUBSCRIBE c", "SSUBSCRIBE c", "PUBSUB NUMSUB c", "CLIENT KILL USER root"):
            assert await ada("EVAL", CHECK, 0, *line.split()) is None, line
            assert await root("EVAL", CHECK, 0, *line.split()) == 1, line
            assert (await ada(line)).code == "NOPERM", line
        await ada("SELECT 1")
        for line in ("SCAN 0", "KEYS *", "DBSIZE", "RANDOMKEY"):
            await assert_denied(ada, line.split())

    with_users(test)


def test_a_copy_checks_and_latches_its_destination_only_in_the_other_database(monkeypatch):
    async def test(site, ada, root):
        await root("SET r:s v")
        latched = note_latches(site, monkeypatch)
        words = ["COPY", "r:s", "far:d", "DB", "1", "REPLACE"]
        for commands in ([words], [("EVAL", CALL, 0, *words)], ["MULTI", words, "EXEC"]):
            latched.clear()
            assert (await ada.pipeline(*commands))[-1] in (1, [1])
            assert latched == {token("default", b"r:s"), token("db1", b"far:d")}
        for line in ("COPY r:s w:d DB 1", "COPY r:s far:d DB 1 DB 0", "COPY r:s far:d DB 99"):
            await assert_denied(ada, line.split())
        assert (await ada("COPY", "r:s", "w:d", "DB", b"\xff")).code == "ERR"

    with_users(test)


def test_a_queued_command_is_checked_in_the_database_in_which_it_will_run():
    async def test(site, ada, _):
        commands = ("SELECT 1", "SET far:k v", "SELECT 0", "SET w:k v")
        assert (await ada.pipeline("MULTI", *commands, "EXEC"))[-1] == 4 * [b"OK"]
        *_, queued, aborted = await ada.pipeline("MULTI", "SELECT 1", "SET w:k v", "EXEC")
        assert (queued.code, aborted.code) == ("NOPERM", "EXECABORT")
        failed, done = (await ada.pipeline("MULTI", "SELECT 99", "SET w:k v", "EXEC"))[-1]
        assert (failed.code, done) == ("ERR", b"OK")
        await ada.pipeline("MULTI", "SELECT 1", "SET far:k v")
        site.users["ada"] = replace(site.users["ada"], rights=RIGHTS[:-1])
        assert (await ada("EXEC"))[1].code == "NOPERM"

    with_users(test)
