"""Lua scripts on one node: conversions, libraries, the cache, and the three ways of isolation."""

import asyncio
import hashlib

import pytest

from kvnode.redis.commands import scripts
from kvnode.redis.lua import cache
from tests.unit.redis.builders import INCREMENT, PATIENT, fails, on_a_node


@pytest.mark.site(**PATIENT)
async def test_values_are_converted_as_redis_converts_them(site):
    cases = {
        "return {1, 2.9, -2.9, 'a\\0b', {true, false}, nil, 5}": [1, 2, -2, b"a\0b", [1, None]],
        "return {KEYS[1], ARGV[1], #KEYS, #ARGV}": [b"k", b"\xff\r\n", 1, 1],
        "return redis.status_reply('FINE')": b"FINE",
        "return {double = 0.1}": b"0.1",
        "return {map = {a = 1}}": [b"a", 1],
        "return {type(redis.call('get', 'none')), redis.call('ping').ok}": [b"boolean", b"PONG"],
        "return {redis.call('echo', 1e15), redis.call('echo', 0.1)}": [b"1" + 15 * b"0", b"0.1"],
        "redis.setresp(3) return type(redis.call('get', 'none'))": b"nil",
        "redis.setresp(3) redis.call('sadd', 's', 'm') return redis.call('smembers', 's').set.m": 1,
        "local t = {} for i = 1, 7999 do t[i] = 'k' end return redis.call('exists', unpack(t))": 0,
        "return server.sha1hex('abc')": hashlib.sha1(b"abc").hexdigest().encode(),
        "redis.log(redis.LOG_NOTICE, 'x', 1) return redis.replicate_commands()": 1,
        "return {bit.band(12, 10), bit.bor(1, 2, 4), bit.bxor(-1, 1), bit.rol(1, 31)}": [
            8, 7, -2, -(2**31),
        ],
        "return bit.tohex(bit.bswap(bit.lshift(0x1234, 4)))": b"40230100",
        "return cjson.encode({1, 'a/\\n', {x = cjson.null}, {}, 0.5})": (
            rb'[1,"a\/\n",{"x":null},{},0.5]'
        ),
        r"""return cjson.decode('{"a": [1, false, "\\u00e9\\ud83d\\ude00"], "b": {}}').a""": [
            1, None, "é😀".encode(),
        ],
    }  # fmt: skip
    redis = site.connect()
    for script, reply in cases.items():
        assert await redis("EVAL", script, 1, "k", b"\xff\r\n") == reply, script
    await redis("HELLO", 3)
    script = "redis.setresp(3) return {true, {double = 1.5}, {map = {a = 1}}}"
    assert await redis("EVAL", script, 0) == [True, 1.5, {b"a": 1}]


@pytest.mark.site(**PATIENT)
async def test_errors_have_the_texts_of_redis(site):
    cases = {
        "return redis.error_reply('MY own')": "MY own",
        "return redis.pcall('get')": "ERR Wrong number of args",
        "\nerror('boom')": "ERR user_script:2: boom script: ",
        "return x": "nonexistent global variable 'x'",
        "return redis.call('nothing')": "Unknown Redis command",
        "return redis.call('get', {})": "must be strings or integers",
        "return redis.call()": "at least one argument",
        "return (": "Error compiling script",
        "return cjson.decode('[1,')": "Expected value",
        "local t = {} t[1] = t return cjson.encode(t)": "excessive nesting",
        "#!lua flags=no-writes\nreturn redis.call('del', 'k')": "read-only scripts",
        "#!js\n": "Unexpected engine",
    }
    redis = site.connect()
    for script, text in cases.items():
        assert fails(await redis("EVAL", script, 0), text), script
    for name in ("multi", "watch", "eval", "subscribe", "auth", "quit", "hello", "reset"):
        count = {"watch": 1, "eval": 2, "subscribe": 1, "auth": 1}.get(name, 0)
        reply = await redis("EVAL", "return redis.call(unpack(ARGV))", 0, name, *"0" * count)
        assert fails(reply, "not allowed from script"), name
    assert fails(await redis("EVAL", "return 1", 2, "k"), "can't be greater")
    assert fails(await redis("EVAL", "return 1", -1), "can't be negative")
    assert fails(await redis("EVAL_RO", INCREMENT, 1, "k"), "read-only scripts")


def test_the_cache_keeps_the_recently_used_scripts_that_compile(monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES", 1_200)

    async def test(site):
        redis = site.connect()
        first, second = [await redis("SCRIPT", "LOAD", f"return {each}") for each in (1, 2)]
        assert await redis("EVALSHA", first.upper(), 0) == 1
        assert fails(await redis("SCRIPT", "LOAD", "return ("), "Error compiling")
        assert await redis("EVAL", "return 3", 0) == 3
        assert await redis("SCRIPT", "EXISTS", first, second) == [1, 0]
        assert await redis("SCRIPT", "FLUSH") == b"OK"
        assert fails(await redis("EVALSHA", first, 0), "NOSCRIPT")

    on_a_node(test, **PATIENT)


@pytest.mark.site(multi_key_scripts=False, value_bytes=2_048, **PATIENT)
async def test_a_script_on_one_key_sees_its_own_writes(site):
    script = """
        local k, out = KEYS[1], {}
        for _, line in ipairs(ARGV) do
            local words = {}
            for word in line:gmatch('%S+') do words[#words + 1] = word == 'k' and k or word end
            out[#out + 1] = redis.pcall(unpack(words))
        end
        return out
    """
    lines = (
        "expire k 9", "incrby k 5", "ttl k", "expire k 5000", "append k 0", "decr k", "set k x nx",
        "set k 7 keepttl get", "persist k", "persist k", "getdel k", "exists k", "setnx k a",
        "type k", "incr k", "set k 1.5 exat 4000000000", "incrbyfloat k 1", "expiretime k",
    )  # fmt: skip
    redis = site.connect()
    expected = await redis.pipeline(*[line.replace(" k", " plain", 1) for line in lines])
    assert await redis("EVAL", script, 1, "k", *lines) == expected
    assert await redis.pipeline("GET k", "EXPIRETIME k") == [b"2.5", 4_000_000_000]
    large = "redis.call('set', KEYS[1], ARGV[1]) return redis.call('append', KEYS[1], 'y')"
    assert await redis("EVAL", large, 1, "k", 5_000 * "x") == 5_001
    assert await redis("GET", "k") == 5_000 * b"x" + b"y"


@pytest.mark.site(**PATIENT)
async def test_writes_before_an_error_stay_and_are_made_once(site):
    redis = site.connect()
    await redis.pipeline("SADD set a", "SADD emptied a", "SREM emptied a")
    script = "redis.call('incr', KEYS[1]) return redis.call('get', 'set')"
    assert fails(await redis("EVAL", script, 2, "n", "emptied"), "WRONGTYPE")
    assert fails(await redis("EVAL", script, 1, "n"), "WRONGTYPE")
    assert fails(await redis("EVAL", "redis.call('incr', KEYS[1]) error()", 1, "n"), "ERR")
    assert await redis("GET", "n") == b"3"


@pytest.mark.slow
@pytest.mark.site(**PATIENT)
async def test_concurrent_scripts_lose_no_update(site):
    await site.connect()("INCRBY", "counter", 0)
    for keys in (["string"], ["counter"], ["a", "b"]):
        runs = [site.connect()("EVAL", INCREMENT, len(keys), *keys) for _ in range(12)]
        assert sorted(await asyncio.gather(*runs)) == list(range(1, 13))
    add = "local n = redis.call('scard', KEYS[1]) return redis.call('sadd', KEYS[1], n)"
    runs = [site.connect()("EVAL", add, 1, "set") for _ in range(12)]
    assert await asyncio.gather(*runs) == 12 * [1]
    assert site.node.latches.table.is_empty


@pytest.mark.site(**PATIENT)
async def test_a_locked_script_can_rewrite_a_counter_and_its_select_is_its_own(site):
    redis = site.connect()
    await redis.pipeline("SELECT 1", "SELECT 0", "INCR a")
    script = "local old = redis.call('getdel', KEYS[1]) redis.call('select', 1) "
    script += "return redis.call('set', KEYS[2], old)"
    assert await redis("EVAL", script, 2, "a", "b") == b"OK"
    assert await redis.pipeline("GET b", "SELECT 1", "GET b") == [None, b"OK", b"1"]


def test_a_script_neither_blocks_nor_costs_a_worker_when_it_turns_out_to_need_locks(monkeypatch):
    monkeypatch.setattr(scripts, "_UNWIND_S", 120)
    monkeypatch.setattr("kvnode.redis.lua.workers.SLOW_S", 120)

    async def test(site):
        redis, workers = site.connect(), site.redis.host.workers
        await redis("EVAL", "return 1", 0)
        before = list(workers._idle)
        assert await redis("EVAL", "return redis.call('blpop', KEYS[1], 0)", 1, "k") is None
        assert workers._idle == before

    on_a_node(test, **PATIENT)


@pytest.mark.site(multi_key_scripts=False, **PATIENT)
async def test_without_multi_key_scripts_only_atomic_runs_have_an_effect(site):
    redis = site.connect()
    both = "redis.call('set', 'a', 1) return redis.pcall('set', 'b', 1)"
    for keys in ([], ["a"], ["a", "b"]):
        assert fails(await redis("EVAL", both, len(keys), *keys), "CROSSSLOT")
    assert fails(await redis("EVAL", "redis.call('sadd', 'a', 1)", 1, "a"), "CROSSSLOT")
    assert fails((await redis.pipeline("WATCH a", "MULTI", "SET b 1", "EXEC"))[-1], "CROSSSLOT")
    assert await redis("EXISTS", "a", "b") == 0
    assert await redis("EVAL", "return 1", 0) == 1
    assert await redis("EVAL", INCREMENT, 2, "a", "a") == 1
    assert (await redis.pipeline("WATCH a", "MULTI", "INCR a", "EXEC"))[-1] == [2]
