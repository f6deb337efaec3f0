"""The replies of the string, counter, expiry and key commands, as Redis 7.2 gives them."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.core.ring.topology import Keyspace
from tests.support.clients.resp import Error
from tests.unit.core.builders import topology
from tests.unit.redis.builders import on_a_node

OK = b"OK"
SYNTAX = Error("ERR syntax error")
NOT_INTEGER = Error("ERR value is not an integer or out of range")
OVERFLOW = Error("ERR increment or decrement would overflow")
NOT_FLOAT = Error("ERR value is not a valid float")
TOO_LONG = Error("ERR string exceeds maximum allowed size (134,217,728 bytes)")
MAX, MIN = 2**63 - 1, -(2**63)
LATER = 4_000_000_000
"""A Unix time that has not come yet. The tests compare expiry times, which do not change."""


def bad_time(name):
    return Error(f"ERR invalid expire time in '{name}' command")


SCRIPTS = {
    "set with conditions": [
        ("SET k a XX", None), ("SET k a nx", OK), ("SET k b NX NX", None), ("SET k c XX", OK),
        ("SET k d GET", b"c"), ("SET k e NX GET", b"d"), ("SET k f XX GET", b"d"), ("GET k", b"f"),
        ("DEL k", 1), ("SET k g XX GET", None), ("GET k", None), ("SET k h NX GET", None),
        ("SETNX k i", 0), ("GETSET k j", b"h"), ("GETDEL k", b"j"), ("GETDEL k", None),
        ("SETNX k l", 1), ("MSETNX k m", 0), ("DEL k", 1), ("MSETNX k m k n", 1), ("GET k", b"n"),
    ],
    "set with expiry": [
        (f"SET k a EXAT {LATER}", OK), ("SET k b KEEPTTL", OK), ("EXPIRETIME k", LATER),
        ("SET k c XX", OK), ("TTL k", -1), (f"SET k d XX PXAT {LATER}123", OK),
        ("PEXPIRETIME k", LATER * 1000 + 123), ("SET k e", OK), ("PTTL k", -1),
        ("SET k f NX PXAT 1", None), ("SET k f GET PXAT 1", b"e"), ("EXISTS k", 0),
        ("SET k g NX EXAT 1", OK), ("SET k g XX EXAT 1", None), ("SET k h", OK),
        ("SET k i EXAT 1", OK), ("TTL k", -2), ("SET k j KEEPTTL", OK), ("TTL k", -1),
        ("SETEX k 1000 l", OK), ("PERSIST k", 1), ("PSETEX k 1000000 m", OK), ("PERSIST k", 1),
    ],
    "invalid options": [
        ("SET k v NX XX", SYNTAX), ("SET k v EX", SYNTAX), ("SET k v EX 1 PX 1", SYNTAX),
        ("SET k v KEEPTTL EX x", SYNTAX), ("SET k v PERSIST", SYNTAX), ("GETEX k NX", SYNTAX),
        ("SET k v EX x", NOT_INTEGER), ("SET k v EX 0", bad_time("set")),
        (f"SET k v PX {MAX}", bad_time("set")), ("SETEX k -1 v", bad_time("setex")),
        (f"EXPIRE k {MIN}", bad_time("expire")), ("COPY k j NOW", SYNTAX),
        ("EXPIRE k x up", Error("ERR Unsupported option up")),
        ("EXPIRE k 1 GT LT", Error("ERR GT and LT options at the same time are not compatible")),
        ("MSET k v j", Error("ERR wrong number of arguments for 'mset' command")), ("GET k", None),
    ],
    "ranges": [
        (("SETRANGE", "k", 5, ""), 0), ("EXISTS k", 0), ("GETRANGE k 0 -1", b""),
        ("SETRANGE k 2 ab", 4), (f"EXPIREAT k {LATER}", 1), ("APPEND k cd", 6),
        ("SETRANGE k 1 X", 6), ("GET k", b"\0Xabcd"), ("STRLEN k", 6), ("EXPIRETIME k", LATER),
        ("GETRANGE k -3 -2", b"bc"), ("SUBSTR k 4 99", b"cd"), ("GETRANGE k 0 -99", b"\0"),
        ("GETRANGE k -98 -99", b""), ("GETRANGE k 6 9", b""),
        ("SETRANGE k -1 x", Error("ERR offset is out of range")),
        (f"SETRANGE k {MAX} x", TOO_LONG),
    ],
    "increments": [
        ("INCR k", 1), (f"EXPIREAT k {LATER}", 1), ("INCRBY k 9", 10), ("DECR k", 9),
        ("DECRBY k 10", -1), ("EXPIRETIME k", LATER), ("GET k", b"-1"),
        ("INCRBY k 1.5", NOT_INTEGER),
        ("SET k x", OK), ("INCR k", NOT_INTEGER), ("TTL k", -1), ("DEL k", 1), ("INCR k", 1),
        ("APPEND k 2", 2), ("INCR k", 13), ("GETSET k 0", b"13"), ("INCR k", 1),
        ("INCRBYFLOAT k 0.5", b"1.5"), ("INCR k", NOT_INTEGER), ("GETDEL k", b"1.5"), ("INCR k", 1),
    ],
    "64-bit limits": [
        (f"INCRBY k {MAX}", MAX), ("INCR k", OVERFLOW), (f"INCRBY k {MAX}", OVERFLOW),
        ("GET k", b"%d" % MAX), (f"INCRBY k {MIN}", -1), (f"DECRBY k {MAX}", MIN),
        ("DECR k", OVERFLOW), (f"DECRBY k {MIN}", Error("ERR decrement would overflow")),
        (f"SET k {MAX + 1}", OK), ("DECR k", NOT_INTEGER), ("GET k", b"%d" % (MAX + 1)),
    ],
    "floats": [
        ("INCRBYFLOAT k 0.1", b"0.1"), ("INCRBYFLOAT k .2", b"0.3"), ("SET k 5.0e3", OK),
        ("INCRBYFLOAT k 0x1p4", b"5016"), ("INCRBYFLOAT k -5016.", b"0"),
        ("INCRBYFLOAT k -1e-30", b"0"), ("INCRBYFLOAT k nan", NOT_FLOAT),
        ("INCRBYFLOAT k 1e999999999", NOT_FLOAT), ("INCRBYFLOAT k 1_0", NOT_FLOAT),
        ("INCRBYFLOAT k inf", Error("ERR increment would produce NaN or Infinity")),
        (("SET", "k", ""), OK), ("INCRBYFLOAT k 1", NOT_FLOAT),
    ],
    "expiry options": [
        ("EXPIRE k 100", 0), ("PERSIST k", 0), ("SET k 1", OK), ("PERSIST k", 0),
        (f"EXPIREAT k {LATER} XX", 0), (f"EXPIREAT k {LATER} GT", 0), (f"EXPIREAT k {LATER} LT", 1),
        (f"EXPIREAT k {LATER + 1} NX", 0), (f"EXPIREAT k {LATER} LT", 0),
        (f"EXPIREAT k {LATER + 1} XX GT", 1), ("EXPIRETIME k", LATER + 1), ("EXPIRE k -1 GT", 0),
        (f"PEXPIREAT k {MAX}", 1), ("PEXPIRETIME k", MAX), ("INCR k", 2), ("GETEX k PERSIST", b"2"),
        ("PEXPIRETIME k", -1), (f"GETEX k EXAT {LATER}", b"2"), ("GETEX k", b"2"),
        ("EXPIRETIME k", LATER), ("GETEX k PXAT 1", b"2"), ("GETEX k EX 5", None),
        ("SET k 1", OK), ("PEXPIRE k 0", 1), ("PEXPIRE k 0", 0), ("EXPIRETIME k", -2),
    ],
    "several keys": [
        ("MSET k 1 j 2 k 3", OK), ("MGET k none j k", [b"3", None, b"2", b"3"]),
        ("EXISTS k k none j", 3), ("TOUCH k none", 1), ("TYPE k", b"string"), ("DEL k k none", 1),
        ("UNLINK k j", 1), ("TYPE k", b"none"),
    ],
    "renaming and copying": [
        ("RENAME k j", Error("ERR no such key")), ("RENAMENX k k", Error("ERR no such key")),
        ("COPY k j", 0), (f"SET k 1 EXAT {LATER}", OK), ("RENAME k k", OK), ("RENAMENX k k", 0),
        ("COPY k k", Error("ERR source and destination objects are the same")), ("COPY k j", 1),
        ("INCR j", 2), ("COPY j k", 0), ("RENAMENX j k", 0), ("RENAME j k", OK),
        ("MGET j k", [None, b"2"]), ("RENAMENX k j", 1), ("EXPIRETIME j", LATER), ("SET k 5", OK),
        ("COPY k j REPLACE", 1), ("MGET j k", [b"5", b"5"]), ("TTL j", -1),
    ],
}  # fmt: skip


async def check(redis, script):
    for command, expected in script:
        assert await redis.pipeline(command) == [expected], command


@pytest.mark.parametrize("was_a_counter", [False, True], ids=["new key", "former counter"])
@pytest.mark.parametrize("name", SCRIPTS)
async def test_commands_reply_as_redis_does(site, name, was_a_counter):
    redis = site.connect()
    if was_a_counter:
        await check(redis, [("INCRBY k 7", 7), ("DEL k", 1)])
    await check(redis, SCRIPTS[name])


async def test_an_increment_that_overflows_does_not_fail_concurrent_ones(site):
    await site.connect()("INCRBY", "k", MAX - 1_000)
    amounts = [1, 2_000, 1, 1, 1]
    replies = await asyncio.gather(*[site.connect()("INCRBY", "k", each) for each in amounts])
    assert replies.pop(1) == OVERFLOW
    assert set(replies) == set(range(MAX - 999, MAX - 995))


@pytest.mark.site(topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1, ttl_s=100_000)]))
async def test_the_default_ttl_applies_unless_a_command_sets_or_keeps_another(site):
    redis = site.connect()
    commands = ["SET a 1", "SETNX b 1", "INCR c", "APPEND d 1", "MSET e 1", "GETSET c 5"]
    await redis.pipeline(*commands)
    for key in "abcde":
        assert 90_000 < await redis("TTL", key) <= 100_000
    for key in "ac":
        await check(redis, [(f"PERSIST {key}", 1), (f"APPEND {key} 1", 2), (f"TTL {key}", -1)])
    await check(redis, [("RENAME a f", OK), ("COPY f g", 1), ("TTL f", -1), ("TTL g", -1)])


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (b"", "key must be 1 to 4,096 bytes, got 0"),
        (b"k" * 4_097, "key must be 1 to 4,096 bytes, got 4,097"),
        (b"\0kvnode.part\0x", r"keys that begin with '\x00kvnode.part\x00' are reserved"),
    ],
    ids=["empty", "long", "reserved"],
)
async def test_a_command_with_an_invalid_key_has_no_effect(site, key, text):
    redis = site.connect()
    await redis("SET a 1")
    commands = [
        ("GET", key), ("SET", key, 1), ("SETNX", key, 1), ("INCR", key), ("EXPIRE", key, 1),
        ("MSET", "a", 2, key, 2), ("DEL", "a", key), ("RENAME", "a", key), ("MGET", "a", key),
    ]  # fmt: skip
    await check(redis, [(command, Error(f"ERR {text}")) for command in commands])
    assert await redis("GET a") == b"1"


async def test_pipelined_increments_may_add_up_to_more_than_one_writers_total(site):
    redis, amount = site.connect(), 10**18 - 1
    await redis("SET", "k", -9 * amount)
    replies = await redis.pipeline(*[f"INCRBY k {amount}"] * 18)
    assert replies == [amount * times for times in range(-8, 10)]


def test_a_former_counter_keeps_the_spelling_of_a_number():
    script = [("INCR k", 1), ("SET k 007", OK), ("GET k", b"007"), ("APPEND k 0", 4)]
    on_a_node(lambda site: check(site.connect(), [*script, ("GET k", b"0070")]))


async def test_msetnx_refuses_several_keys(site):
    redis = site.connect()
    assert "takes only one key" in (await redis("MSETNX a 1 b 2")).text
    assert await redis("EXISTS a b") == 0


@pytest.mark.slow
async def test_commands_take_more_keys_than_one_step_has_requests(site):
    redis, keys = site.connect(), [b"%d" % number for number in range(600)]
    assert await redis("MSET", *(each for key in keys for each in (key, key))) == OK
    assert await redis("MGET", *keys) == keys
    assert await redis.pipeline(("DEL", *keys), ("EXISTS", *keys)) == [600, 0]
