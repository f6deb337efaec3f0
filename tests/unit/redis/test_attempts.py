"""A node ends the attempts of a client's call, and a retry recognises the earlier ones."""

import asyncio
import os

import pytest

from kvclient._calls.commands import decoded
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.policy.counter_writers import CounterWriter
from tests.unit.redis.builders import hold
from tests.unit.redis.grpc_streams import talking
from tests.unit.runtime.builders import until


def in_ms(site, ms):
    """Return the node's timestamp some milliseconds from now."""
    return (site.redis.host.wall_ms() + ms) << LOGICAL_BITS


def values(response):
    assert not response.HasField("failure"), response
    return [x.error.code if x.HasField("error") else decoded(x) for x in response.replies]


class Call:
    """Sends the attempts of one call, as a client does that loses the responses."""

    def __init__(self, site, talk, command, **fields):
        self._site, self._talk, self._command = site, talk, command
        self._attempt = pb.Attempt(call_id=os.urandom(8), began=in_ms(site, 0), **fields)

    async def __call__(self):
        end = in_ms(self._site, 20_000)
        self.response = await self._talk(self._command, until=end, attempt=self._attempt)
        self._attempt.number += 1
        return values(self.response)[0]


async def test_a_request_that_arrives_after_its_end_is_refused(site):
    async with talking(site) as talk:
        await talk("HSET k f v")
        failure = (await talk("DEL k", until=in_ms(site, -1), attempt={})).failure
        assert (failure.outcome, failure.reason) == (pb.NOT_APPLIED, Reason.ATTEMPT_EXPIRED)
        assert values(await talk("HGET k f")) == [b"v"]


@pytest.mark.parametrize(
    ("fill", "late", "read"),
    [
        ("HSET k f v", "DEL k", "HGETALL k"),
        ("HSET k f v", "HSET k f w", "HGETALL k"),
        ("HSET k f 1", "HINCRBYFLOAT k f 1", "HGETALL k"),
        ("HSET k f v", "PEXPIRE k 500", "PTTL k"),
        ("SADD k a", "SREM k a", "SMEMBERS k"),
        ("ZADD k 1 a", "ZADD k GT 2 a", "ZSCORE k a"),
        ("RPUSH k a", "DEL k", "LRANGE k 0 -1"),
        ("RPUSH k a", "BLPOP k 0", "LRANGE k 0 -1"),
        ("PFADD k a", "PFADD k b", "PFCOUNT k"),
        ("SET k v", "SET k w", "GET k"),
    ],
)
async def test_an_attempt_that_waits_beyond_its_end_writes_nothing(site, fill, late, read):
    async with talking(site) as talk, talking(site) as other:
        _, before = values(await talk(fill, read))
        latch, end = hold(site, "EVAL script 1 k"), in_ms(site, 20_000)
        talk.send(late, until=end, attempt={})
        await until(lambda: site.redis.grpc.running)
        await other("SET retried elsewhere", after=end)
        site.node.latches.release(latch)
        (result,) = values(await talk.responses.get())
        assert result in ("TRYAGAIN", "UNCERTAIN")
        assert values(await talk(read)) == [before]


async def test_a_heartbeat_extends_the_running_attempts_of_its_stream_only(site):
    async with talking(site) as alive, talking(site) as gone, talking(site) as other:
        latch, end = hold(site, "SADD k a"), in_ms(site, 10_000)
        gone.send("SADD k late", until=end, attempt={})
        alive.send("SADD k extended", until=end, attempt={}, id=1)
        await alive(until=in_ms(site, 20_000))
        await other("SET retried elsewhere", after=end)
        site.node.latches.release(latch)
        await asyncio.gather(alive.responses.get(), gone.responses.get())
        assert values(await other("SMEMBERS k")) == [[b"extended"]]


@pytest.mark.parametrize(
    ("fill", "write", "meanwhile", "read", "expected"),
    [
        ("HSET k x 0", "HSET k f v", "HDEL k f", "HGET k f", None),
        ("HSET k x 0", "HSET k f v", "DEL k", "HGET k f", None),
        ("HSET k x 0", "HSET k f v", "HSET k f w", "HGET k f", b"w"),
        ("HSET k f v", "HDEL k f", "HSET k f w", "HGET k f", b"w"),
        ("HSET k x 0", "HSETNX k f v", "HDEL k f", "HGET k f", None),
        ("HSET k f v", "EXPIRE k 100", "PERSIST k", "TTL k", -1),
        ("HSET k f v", "EXPIRE k 100", "EXPIREAT k 4000000000", "EXPIRETIME k", 4_000_000_000),
        ("SADD k x", "SADD k a", "SREM k a", "SISMEMBER k a", 0),
        ("SADD k a", "SREM k a", "SADD k a", "SISMEMBER k a", 1),
        ("ZADD k 0 x", "ZADD k 1 a", "ZREM k a", "ZRANGE k 0 -1", [b"x"]),
        ("ZADD k 1 a", "ZREM k a", "ZADD k 2 a", "ZRANGE k 0 -1", [b"a"]),
        ("ZADD k 0 x", "ZINCRBY k 1 a", "ZREM k a", "ZRANGE k 0 -1", [b"x"]),
        ("ZADD k 1 a", "ZINCRBY k 1 a", "ZINCRBY k 10 a", "ZSCORE k a", 12),
    ],
)
async def test_a_retry_leaves_alone_what_another_client_did_meanwhile(
    site, fill, write, meanwhile, read, expected
):
    async with talking(site) as talk:
        await talk(fill)
        await (call := Call(site, talk, write))()
        await talk(meanwhile)
        await call()
        assert values(await talk(read)) == [expected]


@pytest.mark.parametrize(
    ("write", "reply"),
    [
        ("HSET h f w g v", 1), ("HDEL h f g", 1), ("HSETNX h g v", 1), ("HSETNX h f v", 0),
        ("HINCRBYFLOAT h f 0.5", b"1.5"), ("SADD s a b", 1), ("SREM s a b", 1), ("DEL s", 1),
        ("ZINCRBY z 2 a", 3), ("ZADD z GT CH 2 a", 1), ("ZREM z a", 1), ("LPOP l", b"a"),
    ],
)  # fmt: skip
async def test_every_attempt_gives_the_reply_of_the_first(site, write, reply):
    async with talking(site) as talk:
        await talk("HSET h f 1", "SADD s a", "ZADD z 1 a", "RPUSH l a b")
        call = Call(site, talk, write)
        assert [await call() for _ in range(3)] == [reply] * 3


async def test_a_repeated_total_counts_once_and_does_not_bring_back_a_removed_field(site):
    async with talking(site) as talk:
        (writer := CounterWriter()).waiting.append((5, None))
        write_id = writer.next_write(site.redis.host.wall_ms(), os.urandom).write_id
        call = Call(site, talk, "HINCRBY k f 5", increment_id=write_id, total=5)
        assert [await call(), await call()] == [5, 5]
        await talk("HDEL k f")
        await call()
        assert values(await talk("HGET k f")) == [None]


@pytest.mark.parametrize(("end", "left"), [("confirmed", [b"b"]), ("returned", [b"a", b"b"])])
async def test_a_popped_item_stays_claimed_until_any_stream_ends_its_claim(site, end, left):
    async with talking(site) as talk:
        await talk("RPUSH k a b")
        await (call := Call(site, talk, "LPOP k"))()
    async with talking(site) as talk:
        assert values(await talk("LRANGE k 0 -1")) == [[b"b"]]
        for _ in range(2):
            assert values(await talk(**{end: call.response.claims})) == []
        assert values(await talk("LRANGE k 0 -1")) == [left]


@pytest.mark.parametrize(
    "write", ["HSET k f v", "HINCRBY k f 1", "SADD k a", "ZINCRBY k 1 a", "RPUSH k a"]
)
async def test_a_write_gives_a_new_or_an_existing_key_the_ttl_of_its_request(site, write):
    async with talking(site) as talk:
        for ttl_ms in (900_000, 600_000):
            _, left_ms = values(await talk(write, "PTTL k", ttl_ms=ttl_ms))
            assert ttl_ms - 100_000 < left_ms <= ttl_ms
        assert values(await talk(write, "EXISTS k", expires_ms=1))[1] == 0


@pytest.mark.parametrize(
    "fields",
    [
        {"ttl_ms": 1, "expires_ms": 1},
        {"attempt": {"number": 200}},
        {"attempt": {"call_id": b"short", "began": 1}},
        {"attempt": {"call_id": b"12345678"}},
        {"attempt": {"call_id": b"12345678", "began": 1, "increment_id": b"x" * 16}},
        {"confirmed": {"key": b"k"}},
    ],
    ids=str,
)
async def test_invalid_terms_are_refused(site, fields):
    async with talking(site) as talk:
        failure = (await talk("SADD k a", until=in_ms(site, 20_000), **fields)).failure
        assert (failure.code, values(await talk("EXISTS k"))) == (pb.INVALID_REQUEST, [0])
