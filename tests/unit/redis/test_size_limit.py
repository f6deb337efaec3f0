"""A full keyspace refuses the commands that add data, and serves those that remove some."""

from dataclasses import replace

import pytest

from tests.support.clients.resp import Error
from tests.unit.redis.builders import PATIENT, RedisSite, fails
from tests.unit.runtime.builders import ALONE

pytestmark = pytest.mark.slow

LIMIT = 100_000
CONTENTS = (
    "MSET a 1 b 2 c 3 d 4", "INCR n", "INCR m", "HSET h a 1 b 2", "HINCRBY h n 1", "SADD s a b c",
    "RPUSH l a b c d e f g", "ZADD z 1 a 2 b 3 c 4 d 5 e", "XADD x 1 f v", "XADD x 2 f v",
    "XADD x 3 f v", "PFADD p a", "SET lock me NX EX 100",
)  # fmt: skip
GROWING = (
    "SET new v", "SET a longer", "SET new v NX", "SET a longer XX", "MSET new v other v",
    "MSETNX new v", "APPEND a v", "SETRANGE a 9 v", "INCR new", "INCR n", "HSET new f v",
    "HSET h f v", "HSETNX h f v", "HINCRBY h f 1", "SADD s x", "SADD new x", "RPUSH l x",
    "LPUSH new x", "LINSERT l BEFORE b x", "LSET l 0 longer", "LMOVE l new LEFT LEFT", "ZADD z 9 x",
    "ZINCRBY z 1 x", "XADD x 9 f v", "XADD new 1 f v", "PFADD p b", "COPY a new",
    "SUNIONSTORE new s", "SMOVE s new a", "RENAME a new", ("SET", "new", bytes(2 << 20)),
    ("EVAL", "return redis.call('set', KEYS[1], 'v')", 1, "new"),
)  # fmt: skip
RELEASE = "if redis.call('get', KEYS[1]) == 'me' then return redis.call('del', KEYS[1]) end"
FREEING = (
    "DEL a", "GETDEL b", "GETEX c EX 100", "PERSIST c", "EXPIRE c 100 NX", "EXPIRE c 50 LT",
    "EXPIRE d 0", "EXPIRE n 100", "EXPIRE n 50 LT", "GETDEL n", "DEL m", "EXPIRE h 100",
    "EXPIRE h 50 LT", "HDEL h a n", "HDEL h b", "SREM s a b", "SPOP s", "LPOP l", "RPOP l 2",
    "BLPOP l 1", "LREM l 0 c", "LTRIM l 0 0", "LPOP l", "ZREM z a", "ZPOPMIN z", "BZPOPMAX z 1",
    "ZREMRANGEBYRANK z 0 0", "DEL z", "XDEL x 3", "XTRIM x MAXLEN 0", "UNLINK x p",
    "PEXPIRE lock 90000", ("EVAL", RELEASE, 1, "lock"), "DBSIZE",
)  # fmt: skip


def limited_site():
    keyspaces = tuple(replace(each, max_bytes=LIMIT) for each in ALONE.keyspaces)
    return RedisSite(replace(ALONE, keyspaces=keyspaces), **PATIENT)


async def in_turn(redis, commands):
    return {at: (await redis.pipeline(each))[0] for at, each in enumerate(commands)}


async def filled(site):
    redis = site.connect()
    replies = await in_turn(redis, [*CONTENTS, ("SET", "filler", bytes(LIMIT))])
    assert not any(isinstance(each, Error) for each in replies.values())
    return redis


async def test_commands_that_add_data_get_oom_and_store_nothing():
    async with limited_site() as site:
        redis = await filled(site)
        before = site.node.replica.live_bytes.total("default")
        replies = await in_turn(redis, GROWING)
        assert {at: each for at, each in replies.items() if not fails(each, "OOM ", "full")} == {}
        assert site.node.replica.live_bytes.total("default") == before
        assert await in_turn(redis, ["DEL filler", "INCR n"]) == {0: 1, 1: 2}


async def test_commands_that_free_space_reply_as_they_do_without_a_limit():
    async with limited_site() as full, RedisSite(**PATIENT) as unlimited:
        expected = await in_turn(await filled(unlimited), FREEING)
        assert not any(isinstance(each, Error) for each in expected.values())
        assert await in_turn(await filled(full), FREEING) == expected
