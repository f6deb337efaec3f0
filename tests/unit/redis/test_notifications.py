"""Keyspace notifications on a single node, and their comparison with those of Redis."""

import asyncio
import shlex
import shutil
from dataclasses import replace

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import GetResult
from kvnode.core.messages.feed import ChangeKind, ChangesResult, KeyChange
from kvnode.core.ring.rights import Right, Role
from kvnode.core.ring.topology import Evict
from kvnode.core.writes.put import Put
from kvnode.redis.cluster import expiries
from kvnode.redis.cluster.event_channels import CLASS_OF
from kvnode.redis.execution.event_rules import RULES
from kvnode.redis.execution.table import all_commands
from kvnode.redis.isolation import scripts
from kvnode.runtime.clients.requests import Write
from tests.differential.wire import redis_server
from tests.support.clients.resp import RespClient
from tests.support.tiers import long_except
from tests.unit.redis.builders import ALONE, INCREMENT, PATIENT, fails, on_a_node
from tests.unit.redis.users import READ, WRITE, as_user, connect_as_user

CONFIGURE = "CONFIG", "SET", "notify-keyspace-events"
WRITES = """
SET a 1; SET a 2 NX; SET b 2 XX; SET b 2 nx get; SET b 3 NX GET; SET c 1 XX GET; SET a 1 GET
SET a 1 ex 900; SET a 2 KEEPTTL; SET a 1 EXAT 9999999999; SET a 1 EX no; SETEX a 900 1
PSETEX c 900000 1; SETNX a 1; SETNX d ''; MSETNX a 1; MSETNX e 1; MSET a 1 f 2 f 3; GETSET a 5
GETDEL d; GETDEL d; APPEND a 1; SETRANGE a 0 7; SETRANGE a 0 ''; INCR n; INCR n; DECR n
INCRBY n 0; DECRBY n 2; INCRBYFLOAT a 1.5; INCR a; GETEX a; GETEX a PERSIST; GETEX a EX 900
GETEX a persist; GETEX a PXAT 1; GETEX a EX 9; EXPIRE a 900; EXPIRE b 900; EXPIRE b 900 NX
PERSIST b; PERSIST b; PEXPIRE b 900000; EXPIREAT b 9999999999; PEXPIREAT b 5; EXPIRE c 0
RENAME e a; RENAME a a; RENAMENX a f; RENAMENX a e; RENAME e f; COPY f a; COPY f a
COPY f a REPLACE; COPY f a DB 1; DEL a none f a; DEL a; UNLINK n
HSET h a 1; HSET h a 1; HMSET h b 2; HSETNX h a 1; HSETNX h c 1; HINCRBY h a 1; SADD h a
HINCRBYFLOAT h b 1.5; HDEL h none; HDEL h a; HDEL h b; HDEL h c
LPUSHX l a; RPUSH l a b c d e f; RPUSH l g h i j k; RPUSH l l m n; LPUSH l ''; LPOP l; LPUSHX l a
RPUSHX l z; LINSERT l BEFORE none x; LINSERT l AFTER a x; LSET l 0 y; LREM l 0 none; LREM l 0 x
LTRIM l 0 -1; LTRIM none 0 1; LPOP l 0; RPOP l 2; LPOP none; LPOP none 2; BLPOP none l 1; BRPOP l 1
LMPOP 2 none l left; BLMPOP 1 1 l RIGHT COUNT 2; BLPOP none 0.01; LMOVE l m left right
RPOPLPUSH m m; BLMOVE m l RIGHT RIGHT 1; BRPOPLPUSH l m 1; RPOPLPUSH none m; RENAME m o; RPOP o
LTRIM l 1 0
SADD s a b c; SADD s a; SREM s none; SREM s c; SMOVE s t a; SMOVE s s b; SMOVE s t none
SUNIONSTORE u s t; SDIFFSTORE v u s; SINTERSTORE v u s; SINTERSTORE v s t; SINTERSTORE v s t
SMOVE s u b; SPOP u 0; SPOP u; SPOP u 5; SPOP u; SREM t a
ZADD z XX 1 a; ZADD z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i; ZADD z 1 a; ZADD z 0 a; ZADD z GT -1 a
ZADD z xx 1 a; ZADD z INCR 1 a; ZADD z NX INCR 1 a; ZINCRBY z 0 a; ZINCRBY z -2 a; ZADD z NX CH
ZUNIONSTORE y 1 z; ZINTERSTORE y 2 z y; ZDIFFSTORE y 2 z z; ZDIFFSTORE y 1 z; ZRANGESTORE y z 0 0
ZREMRANGEBYLEX y - +; ZREM z none; ZREM z a; ZPOPMIN z; ZPOPMAX z; BZPOPMIN none z 1; BZPOPMAX z 1
ZMPOP 1 z MIN; BZMPOP 1 2 none z max; ZREMRANGEBYRANK z 0 0; ZREMRANGEBYSCORE z 0 1
ZREMRANGEBYSCORE z 0 9; ZPOPMIN z; PFADD p a; PFADD p a; PFMERGE q p
XADD x NOMKSTREAM 1 a b; XADD x MAXLEN 2 1 a b; XADD x MAXLEN 2 2 a b; XADD x maxlen 2 3 a b
XDEL x 9; XDEL x 2; XTRIM x MAXLEN 5; XTRIM x MAXLEN 0; XADD x MINID 9 4 a b
MULTI; SET a 1; RPUSH l a; BLPOP l 0; SELECT 1; DEL a; SELECT 0; EXEC; MULTI; DEL a; DISCARD
WATCH a; MULTI; INCR a; EXPIRE a 900; EXEC; WATCH a; SET a 1; MULTI; DEL a; EXEC
EVAL "redis.call('del', KEYS[1]) redis.call('set', KEYS[1], 1) error('stop')" 1 a
EVAL "redis.call('del', KEYS[1]) redis.call('sadd', KEYS[1], 1) redis.call('spop', KEYS[1])" 1 a
"""
READS = "SET a 1; GET a; GET b; MGET a b c; EXISTS b; TTL b; HGET h a; LLEN l; SUNION s t; PING"


def parsed(text):
    return [shlex.split(each) for each in text.strip().replace("\n", ";").split(";")]


async def received(subscriber):
    """Return the channel and the text of each message that a subscriber has got so far."""
    found, reply = [], await subscriber("PING")
    while reply[0] != b"pong":
        found.append(b" ".join(reply[-2:]).decode())
        reply = await subscriber.receive()
    return found


async def subscribed(site, flags):
    db, subscriber = site.connect(), site.connect()
    assert await db(*CONFIGURE, flags) == b"OK"
    await subscriber("PSUBSCRIBE", "__key*")
    return db, subscriber


def test_every_write_command_has_a_rule_that_is_compared_with_redis():
    writes = {each.name for each in all_commands() if Role.WRITE in each.roles}
    assert writes - {"EVAL", "EVALSHA"} == RULES.keys() <= {each[0] for each in parsed(WRITES)}


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
@pytest.mark.parametrize("flags", long_except(["KEA", "EAn", "Kg", "E$lz", "Em"], "KEA", "Kg"))
def test_commands_publish_the_events_that_redis_does(flags, tmp_path):
    commands, expected = parsed(READS if "m" in flags else WRITES), []
    with redis_server(tmp_path) as address, RespClient(address) as db, RespClient(address) as sub:
        db(*CONFIGURE, flags)
        sub("PSUBSCRIBE __key*")
        db.pipeline([*commands, ("PUBLISH", "__key", "end")])
        while (message := sub.receive())[-1] != b"end":
            expected.append(b" ".join(message[-2:]).decode())
    if flags == "EAn":
        names = {each.split()[0].partition(":")[2] for each in expected}
        assert names == CLASS_OF.keys() - {"evicted", "expired", "keymiss"}

    async def test(site):
        db, subscriber = await subscribed(site, flags)
        await db.pipeline(*commands)
        assert await received(subscriber) == expected

    on_a_node(test, **PATIENT)


async def test_flags_apply_to_all_databases_and_only_expiries_turn_the_feed_on(site):
    db, subscriber = await subscribed(site, "E$K")
    await db.pipeline("SELECT 2", "SET a 1", "DEL a")
    assert await received(subscriber) == ["__keyspace@2__:a set", "__keyevent@2__:set a"]
    assert (await db("CONFIG", "GET", "notify-*"))[1] == b"$KE"
    assert not site.node.topology.has_feed
    await db.pipeline((*CONFIGURE, "Ex"), "SELECT 0", "SET a 1")
    assert await received(subscriber) == []
    assert [each.feed_s for each in site.node.topology.keyspaces] == [60, 60]


async def test_invalid_or_unchanged_settings_create_no_epoch(site):
    db, before = site.connect(), site.node.topology
    assert fails(await db(*CONFIGURE, "KEq"), "must be among")
    assert fails(await db(*CONFIGURE, b"\xff"), "must be among")
    assert fails(await db(*CONFIGURE, "KEA", "save", ""), "'save'", "cluster.toml")
    assert fails(await db(*CONFIGURE, "KEA", "save"), "syntax")
    assert await db(*CONFIGURE, "") == b"OK"
    assert site.node.topology is before


@pytest.mark.slow
async def test_only_the_last_of_concurrent_blocked_pops_reports_the_deletion(site):
    db, subscriber = await subscribed(site, "Klg")
    pops = [site.connect()("BLPOP", "l", 0) for _ in range(3)]
    await asyncio.gather(*pops, db("RPUSH", "l", 1, 2, 3))
    events = [each.split()[1] for each in await received(subscriber)]
    assert events == ["rpush", "lpop", "lpop", "lpop", "del"]


@pytest.mark.slow
def test_script_that_runs_again_after_a_conflict_publishes_once(monkeypatch):
    async def test(site):
        run_alone, conflicts = scripts.run_alone, [Write("default", b"a", Put(b"10", 0))]

        def interfering(session, arguments):
            if conflicts:
                yield site.execute(conflicts.pop())
            return (yield from run_alone(session, arguments))

        monkeypatch.setattr(scripts, "run_alone", interfering)
        db, subscriber = await subscribed(site, "K$")
        assert await db("EVAL", INCREMENT, 1, "a") == 11
        assert await received(subscriber) == ["__keyspace@0__:a set"]

    on_a_node(test, **PATIENT)


async def test_subscriber_needs_the_right_to_the_key_and_not_to_the_channel(site):
    db, _ = await subscribed(site, "KE$")
    reader = connect_as_user(site, READ)
    of_channels = connect_as_user(site, Right(Role.READ, "default", b"__key"))
    for refused in ("__keyspace@0__:b:1", "__keyevent@1__:set"):
        assert fails(await reader("SUBSCRIBE", refused), "NOPERM")
    await reader.pipeline("SUBSCRIBE __keyspace@0__:a:1", "SUBSCRIBE __keyevent@0__:set")
    await of_channels("PSUBSCRIBE", "*")
    await db("MSET", "a:1", 1, "b:1", 1)
    assert await received(reader) == ["__keyspace@0__:a:1 set", "__keyevent@0__:set a:1"]
    assert await received(of_channels) == []


@pytest.mark.slow
def test_user_who_may_only_write_causes_exact_events_but_cannot_set_the_flags():
    async def test(writer, root):
        assert fails(await writer(*CONFIGURE, "KA"), "NOPERM")
        await root.pipeline((*CONFIGURE, "Kgz"), "PSUBSCRIBE *")
        await writer.pipeline("ZADD a:z 1 m", "ZADD a:z 1 m", "ZREM a:z m")
        assert [each.split()[1] for each in await received(root)] == ["zadd", "zrem", "del"]

    as_user(test, WRITE)


@pytest.mark.slow
async def test_expiries_of_every_type_are_announced_once_and_also_after_a_flush(site):
    db, subscriber = await subscribed(site, "Ex")
    writes = parsed("SET a 1; SET b 1 NX; INCR c; HSET h f 1; RPUSH l 1; ZADD z 1 m")
    for first in ("PING", "PING", "FLUSHDB"):
        await db.pipeline(first, "SET deleted 1 EX 900", "DEL deleted", "SADD s 1")
        await db.pipeline("MULTI", "PEXPIRE s 900000", "SREM s 1", "EXEC")
        await db.pipeline(*writes, *[("PEXPIRE", each[1], 300) for each in writes])
        keys = sorted([(await subscriber.receive())[-1].decode() for _ in writes])
        assert keys == [each[1] for each in writes]
    assert await received(subscriber) == []


@pytest.mark.slow
@pytest.mark.parametrize("write", ["SET k 1 NX", "RPUSH k 1"])
async def test_key_that_is_written_again_right_after_each_expiry_has_all_its_events(site, write):
    db, subscriber = await subscribed(site, "Ex")
    await db("SET", "first", 1, "PX", 300)
    assert (await subscriber.receive())[-1] == b"first"
    for _ in range(5):
        await db.pipeline(write, "PEXPIRE k 20")
        while await db("EXISTS", "k"):  # noqa: ASYNC110 (only a command shows the expiry)
            await asyncio.sleep(0.005)
    await db.pipeline("SET k 1 EX 900", "DEL k", "SET last 1 PX 50")
    assert [(await subscriber.receive())[-1] for _ in range(6)] == [b"k"] * 5 + [b"last"]


@pytest.mark.slow
def test_evicted_keys_of_every_type_are_announced_once():
    keyspace = replace(ALONE.keyspaces[0], max_bytes=1, evict=Evict.LRU)

    async def test(site):
        db, subscriber = await subscribed(site, "Ee")
        writes = parsed("SET a 1; SET b 1 NX; INCR c; HSET h f 1; RPUSH l 1; ZADD z 1 m")
        await db.pipeline(*writes)
        events = sorted([(await subscriber.receive())[-2:] for _ in writes])
        assert events == [[b"__keyevent@0__:evicted", each[1].encode()] for each in writes]
        assert await received(subscriber) == []

    on_a_node(test, replace(ALONE, keyspaces=(keyspace,)))


async def test_remembered_expiries_and_those_before_the_subscription_are_dropped(site, monkeypatch):
    def expiry(key, expires_ms):
        state = GetResult(0, None, b"", 1, 0, None, expires_ms)
        return KeyChange(encode_key("default", key), ChangeKind.EXPIRED, state)

    a, b, a_again = expiry(b"a", 5), expiry(b"b", 5), expiry(b"a", 6)
    old = expiry(b"old", 4)
    monkeypatch.setattr(expiries, "wall_ms", lambda: 5)
    pages = asyncio.Queue()
    pages.put_nowait(ChangesResult(0, (old, a, b, a, a_again, b, a), b"next", True, False))
    monkeypatch.setattr("kvnode.core.requests.feed.expiries.REMEMBERED_EXPIRIES", 2)
    monkeypatch.setattr(site.clients.feeds, "changes", lambda *_, **__: pages.get())
    _, subscriber = await subscribed(site, "Ex")
    assert [(await subscriber.receive())[-1] for _ in range(4)] == [b"a", b"b", b"a", b"a"]
    assert await received(subscriber) == []
