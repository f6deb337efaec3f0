"""RENAME, RENAMENX and COPY of typed keys."""

import pytest

from kvnode.redis.commands import key_copies
from tests.support.clients.resp import Error
from tests.unit.redis.builders import on_a_node

KEYS = {
    "hash": (["HSET {} a 1 b 2", "HINCRBY {} n 5"], "HGETALL {}"),
    "set": (["SADD {} a b c"], "SMEMBERS {}"),
    "zset": (["ZADD {} 0.1 a -inf b 1e300 c"], "ZRANGE {} 0 -1 WITHSCORES"),
    "list": (["RPUSH {} x a b a", "LPOP {}"], "LRANGE {} 0 -1"),
    "stream": (["XADD {} 1-1 a b", "XADD {} 2-1 c d"], "XRANGE {} - +"),
    "hyperloglog": (["PFADD {} a b c"], "PFCOUNT {}"),
}


@pytest.mark.parametrize("kind", KEYS)
async def test_a_copy_has_the_members_and_the_ttl_and_replaces_a_key_of_any_type(site, kind):
    redis, (writes, read) = site.connect(), KEYS[kind]
    await redis.pipeline(*(each.format("a") for each in writes), "EXPIRE a 5000")
    expected, expiry = await redis.pipeline(read.format("a"), "PEXPIRETIME a")
    assert await redis.pipeline("SADD b old", "COPY a b", "RENAMENX a b") == [1, 0, 0]
    lines = "COPY a b REPLACE", "RENAME a a", "RENAMENX a c", "EXISTS a"
    assert await redis.pipeline(*lines) == [1, b"OK", 1, 0]
    for name in "bc":
        found = await redis.pipeline(read.format(name), f"PEXPIRETIME {name}")
        assert found == [expected, expiry]


async def test_an_emptied_key_cannot_be_renamed(site):
    *_, reply, copied = await site.connect().pipeline(
        "SADD a x", "SREM a x", "RENAME a b", "COPY a b"
    )
    assert (reply, copied) == (Error("ERR no such key"), 0)


def test_a_key_with_too_many_members_is_refused_before_anything_changes(monkeypatch):
    async def test(site):
        lines = "SADD a 1 2 3", "SET b kept", "RENAME a b", "SCARD a", "GET b"
        *_, reply, count, value = await site.connect().pipeline(*lines)
        assert "at most 2 members" in reply.text
        assert (count, value) == (3, b"kept")

    monkeypatch.setattr(key_copies, "STORED_MEMBERS_MAX", 2)
    on_a_node(test)
