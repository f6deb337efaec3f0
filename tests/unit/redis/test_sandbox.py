"""What a script cannot reach, and the limits that stop it."""

import asyncio
import sys
from pathlib import Path

import pytest

from kvnode.redis.lua import workers
from tests.unit.redis.builders import PATIENT, fails, on_a_node
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.slow

ENDLESS = (
    "while true do end",
    "while true do pcall(function() while true do end end) end",
    "coroutine.wrap(function() while true do end end)()",
    "return string.find(string.rep('a', 200), string.rep('a*', 30) .. 'b')",
    "table.sort({3, 2, 1}, function() while true do end end)",
    "while true do redis.pcall('ping') end",
)


async def kill_when_busy(redis):
    while fails(reply := await redis("SCRIPT", "KILL"), "NOTBUSY"):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return reply


@pytest.mark.site(**PATIENT)
async def test_nothing_leads_out_of_the_sandbox(site):
    names = "io os debug package require module python load loadstring loadfile dofile print "
    names += "getfenv setfenv newproxy"
    redis = site.connect()
    for name in names.split():
        assert fails(await redis("EVAL", f"return {name}", 0), "nonexistent global"), name
    for value in ("string.dump", "('').dump", "getmetatable('')", "getmetatable(_G)"):
        assert await redis("EVAL", f"return not {value}", 0) == 1, value
    assert fails(await redis("EVAL", b"\x1bLuaQ", 0), "bytecode is not accepted")
    assert fails(await redis("EVAL", "return unpack({}, -2^31, 2^31 - 1)", 0), "too many")


@pytest.mark.site(**PATIENT)
async def test_a_script_leaves_nothing_for_the_next_one(site):
    changes = (
        "x = 1", "_G.x = 1", "redis.call = nil", "string.x = 1", "cjson.x = 1", "tostring = 1",
        "rawset(_G, 'x', 1)", "setmetatable(_G, {})", "setmetatable(math, nil)",
    )  # fmt: skip
    redis = site.connect()
    for script in changes:
        assert fails(await redis("EVAL", script, 0), "readonly table"), script
    leave = "table.insert(math, 1) ARGV.x = 1 redis.setresp(3) math.randomseed(1)"
    look = "return {#math, ARGV.x or 0, type(redis.call('get', 'k')), math.random(2^30)}"
    found = await redis.pipeline(*3 * [("EVAL", leave, 0), ("EVAL", look, 0)])
    assert [each[:3] for each in found[1::2]] == 3 * [[0, 0, b"boolean"]]
    assert len({each[3] for each in found[1::2]}) > 1


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_worker_can_open_no_file_and_has_no_secrets_of_the_node(monkeypatch):
    monkeypatch.setenv("A_SECRET", "1")

    async def test(site):
        worker = await site.redis.host.workers.take("", site.limits)
        process = Path(f"/proc/{worker._process.pid}")
        limits = [line.split() for line in (process / "limits").read_text().splitlines()]
        assert ["Max", "open", "files", "0", "0", "files"] in limits
        assert sorted(each.name for each in (process / "fd").iterdir()) == ["0", "1", "2"]
        assert b"A_SECRET" not in (process / "environ").read_bytes()
        site.redis.host.workers.give_back(worker)

    on_a_node(test, **PATIENT)


@pytest.mark.site(script_ms=100)
async def test_every_kind_of_endless_script_is_stopped_at_the_time_limit(site):
    replies = await asyncio.gather(*[site.connect()("EVAL", each, 0) for each in ENDLESS])
    assert all(fails(reply, "ERR", "script_ms") for reply in replies), replies
    assert not site.redis.host.workers.busy


@pytest.mark.site(**PATIENT)
async def test_other_clients_are_served_during_a_slow_script_and_killing_it_undoes_its_write(site):
    redis, script = site.connect(), f"redis.call('set', KEYS[1], 1) {ENDLESS[3]}"
    slow = asyncio.ensure_future(site.connect()("EVAL", script, 1, "k"))
    await until(lambda: any(each.is_demoted for each in site.redis.host.workers.busy))
    assert await redis.pipeline("GET j", "INCR other", ("EVAL", "return 1", 0)) == [None, 1, 1]
    assert await kill_when_busy(redis) == b"OK"
    assert fails(await slow, "ERR", "SCRIPT KILL")
    assert await redis("GET", "k") is None


@pytest.mark.site(**PATIENT)
async def test_a_script_that_has_stored_a_write_cannot_be_killed_and_ends_as_uncertain(site):
    redis, busy = site.connect(), site.redis.host.workers.busy
    script = "redis.call('set', ARGV[1], 1, 'nx') while true do end"
    slow = asyncio.ensure_future(site.connect()("EVAL", script, 0, "a", "b"))
    await until(lambda: busy and busy[0].has_stored())
    assert fails(await kill_when_busy(redis), "UNKILLABLE")
    busy[0]._process.kill()
    assert fails(await slow, "UNCERTAIN", "interpreter ended")
    assert await redis("EVAL", "return redis.call('get', KEYS[1])", 2, "a", "b") == b"1"


@pytest.mark.site(script_bytes=4 << 20, **PATIENT)
async def test_memory_and_depth_are_limited(site):
    greedy = (
        "return string.rep('x', 2^30)",
        "local t = {} for i = 1, 2^30 do t[i] = i end",
        "local t = {string.rep('x', 1000)} for _ = 1, 50 do t = {t, t} end return t",
    )
    redis = site.connect()
    for script in greedy:
        assert fails(await redis("EVAL", script, 0), "script_bytes"), script
    assert fails(await redis("EVAL", "return 1", 0, bytes(5 << 20)), "script_bytes")
    assert fails(await redis("EVAL", "local function f() f() end f()", 0), "stack overflow")
    reply = await redis("EVAL", "local t = {} t[1] = t return t", 0)
    while isinstance(reply, list):
        (reply,) = reply
    assert fails(reply, "stack limit")
    garbage = "for i = 1, 2000 do local _ = string.rep('x', 10000) .. i end return 1"
    assert await redis("EVAL", garbage, 0) == 1
    assert fails(await redis("EVAL", bytes(2 << 20), 0), "a script must be at most")


@pytest.mark.site(script_bytes=4 << 20, **PATIENT)
async def test_a_script_cannot_catch_the_memory_limit(site):
    functions = """
        local function greedy() return string.rep('x', 7e7) end
        local function delete() redis.call('del', 'k') end
    """
    attempts = (
        "pcall(greedy)",
        "xpcall(greedy, delete)",
        "xpcall(error, greedy)",
        "coroutine.resume(coroutine.create(greedy))",
        "xpcall(coroutine.wrap(greedy), delete)",
        "pcall(table.sort, {1, 2}, greedy)",
        "pcall(cjson.decode, redis.call('get', 'k'))",
    )
    redis = site.connect()
    await redis("SET", "k", "[" + 100_000 * "[1]," + "1]")
    for attempt in attempts:
        reply = await redis("EVAL", f"{functions} {attempt} delete()", 0)
        assert fails(reply, "ERR", "script_bytes"), attempt
    assert await redis("EXISTS", "k") == 1
    assert fails(await redis("SCRIPT", "LOAD", 60_000 * "f=function()end "), "script_bytes")


@pytest.mark.site(**PATIENT)
async def test_a_script_can_catch_its_own_errors(site):
    cases = {
        "return {xpcall(function() error('a', 0) end, string.upper)}": [None, b"A"],
        "return {coroutine.resume(coroutine.create(function(x) error(x, 0) end), 'a')}": [
            None, b"a",
        ],
        "local f = coroutine.wrap(function(x) error(coroutine.yield(x + 1), 0) end) "
        "return {f(1), pcall(function() f('a') end)}": [2, None, b"user_script:1: a"],
    }  # fmt: skip
    for script, reply in cases.items():
        assert await site.connect()("EVAL", script, 0) == reply, script


@pytest.mark.site(**PATIENT)
async def test_a_pattern_that_can_crash_the_interpreter_fails_only_its_script(site):
    redis = site.connect()
    deep = "return string.find(string.rep('a', 1e6), string.rep('a?', 1e6))"
    reply = await redis("EVAL", deep, 0)
    assert fails(reply, "interpreter ended") or reply == 1  # It depends on the stack's size.
    assert await redis("EVAL", "return 1", 0) == 1


def test_scripts_wait_for_a_worker_and_one_user_cannot_take_them_all(monkeypatch):
    monkeypatch.setattr(workers, "IDLE_S", 0.01)

    async def test(site):
        pool = site.redis.host.workers
        taken = [await pool.take("greedy", site.limits) for _ in range(3)]
        waiting = asyncio.ensure_future(pool.take("greedy", site.limits))
        taken.append(await pool.take("other", site.limits))
        assert not waiting.done()
        pool.give_back(taken.pop(0))
        taken.append(await waiting)
        for worker in taken:
            pool.give_back(worker)
        await until(lambda: not any(worker.is_alive for worker in taken))

    on_a_node(test, script_workers=4, **PATIENT)
