"""Which commands wait for which latches, and what happens if the wait is too long."""

import asyncio

import pytest

from kvnode.core.requests.latches.requester import PART_LATCHES_MAX
from kvnode.redis.execution.latch_modes import LATCHED_MEMBERS_MAX
from kvnode.redis.values import latching
from kvnode.runtime.clients.requests import Read
from tests.unit.redis.builders import hold, on_a_node
from tests.unit.runtime.builders import until

MANY_MEMBERS = " ".join(map(str, range(LATCHED_MEMBERS_MAX + 1)))
MANY_KEYS = " ".join(map(str, range(PART_LATCHES_MAX)))


async def start(site, *commands):
    """Send commands, and return their task once they have ended or wait for a latch."""
    holds, before = site.node.latches.holds, set(site.node.latches.holds)
    task = asyncio.ensure_future(site.connect().pipeline(*commands))
    while not task.done() and all(each.is_granted for each in holds.keys() - before):
        await asyncio.wait([task], timeout=0.001)
    return task


@pytest.mark.slow
@pytest.mark.parametrize(
    ("running", "commands", "waits"),
    [
        ("GET k", ["MGET k j", "MULTI", "GET k", "EXEC"], False),
        ("GET k", ["SET k 1"], True),
        ("SET k 1", ["SET k 2"], False),
        ("SET k 1", ["SET k 2 NX"], True),
        ("SET k 1", [f"EXISTS {MANY_KEYS} k"], True),
        ("INCR k", ["DECR k"], False),
        ("INCR k", ["INCR k", "GET k"], True),
        ("INCR k", ["MULTI", "INCR k", "INCR k", "EXEC"], True),
        ("SADD k a", ["SADD k b"], False),
        ("SADD k a", ["SADD k b a"], True),
        ("SADD k a", ["SREM k b"], True),
        ("SADD k a", [f"SADD k {MANY_MEMBERS}"], True),
        ("GET k", ["WATCH k", "MULTI", "SET j 1", "EXEC"], True),
        ("GET k", ["RPOPLPUSH j k"], True),
        ("GET k", [("EVAL", "return redis.call('del', 'k')", 0)], True),
        ("DEL k", ["SELECT 1", "DEL k"], False),
        ("DEL k", ["SELECT 1", "MULTI", "SELECT 0", "GET k", "EXEC"], True),
    ],
    ids=lambda value: str(value)[:40],
)
async def test_command_waits_only_for_those_that_conflict_with_it(site, running, commands, waits):
    held = hold(site, running)
    task = await start(site, *commands)
    assert task.done() is not waits
    site.node.latches.release(held)
    assert not any(hasattr(reply, "code") for reply in await task)
    assert site.node.latches.table.is_empty


async def test_equal_waiting_commands_take_one_turn_and_later_ones_wait_for_the_next(site):
    latches, running = site.node.latches, hold(site, "DEL k")
    lines = ["LPUSH k a", "RPOP k", "DEL k", "LPUSH k b", "RPOP k", "DEL k", "LPUSH k c"]
    holds = dict(enumerate(hold(site, line) for line in lines))
    latches.release(holds.pop(6))
    latches.release(running)
    holds[7], turns = hold(site, "LPUSH k late"), []
    while turn := [place for place, each in holds.items() if each.is_granted]:
        turns.append(turn)
        for place in turn:
            latches.release(holds.pop(place))
    assert turns == [[0, 3], [1, 4], [2], [7], [5]]
    assert latches.table.is_empty


def test_commands_that_wait_too_long_fail_without_any_effect(monkeypatch):
    monkeypatch.setattr(latching, "longest_wait_ms", lambda _: 1)

    async def test(site):
        redis, held = site.connect(), hold(site, "DEL k")
        refused, pong = await redis.pipeline("SET k 1", "PING")
        assert (refused.code, pong) == ("NOTAPPLIED", b"PONG")
        assert (await redis.pipeline("MULTI", "SET j 1", "GET k", "EXEC"))[-1].code == "TRYAGAIN"
        assert (await redis.pipeline("WATCH k", "MULTI", "SET j 1", "EXEC"))[-1] is None
        site.node.latches.release(held)
        assert await redis("EXISTS k j") == 0
        assert site.node.latches.table.is_empty

    on_a_node(test)


async def test_each_waiting_command_has_its_own_timeout(site, monkeypatch):
    timeouts_ms = iter([600_000, 30, 1])
    monkeypatch.setattr(latching, "longest_wait_ms", lambda _: next(timeouts_ms))
    held = hold(site, "DEL k")
    patient, *hasty = [await start(site, "GET k") for _ in range(3)]
    assert [reply.code for (reply,) in await asyncio.gather(*hasty)] == ["TRYAGAIN"] * 2
    site.node.latches.release(held)
    assert await patient == [None]


@pytest.mark.slow
def test_scripts_that_compete_for_undeclared_keys_start_again_and_lose_no_update(monkeypatch):
    monkeypatch.setattr(latching, "LATE_WAIT_MS", 1)
    monkeypatch.setattr(latching, "_RESTART_AFTER_MS", 1)
    script = """
        local count = (redis.call('get', ARGV[1]) or redis.call('get', ARGV[2]) or 0) + 1
        redis.call('mset', 'a', count, 'b', count)
        return count
    """

    async def test(site):
        runs = [site.connect()("EVAL", script, 1, n, *("ab", "ba")[n % 2]) for n in range(12)]
        assert sorted(await asyncio.gather(*runs)) == [*range(1, 13)]
        assert site.node.latches.table.is_empty

    on_a_node(test, script_workers=3, timeout_ms=60_000)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_script_that_has_written_waits_for_a_busy_undeclared_key_and_counts_once(
    site, in_transaction
):
    held, source = hold(site, "DEL k"), "redis.call('incr', 'j') return redis.call('incr', 'k')"
    script = ("EVAL", source, 1, "declared")
    commands = ["MULTI", "INCR j", script, "EXEC"] if in_transaction else [script]
    running = asyncio.ensure_future(site.connect().pipeline(*commands))
    await until(lambda: any(len(each.wanted["default"]) == 3 for each in site.node.latches.holds))
    assert (await site.execute(Read("default", b"j"))).value is None
    site.node.latches.release(held)
    assert (await running)[-1] == ([1, 1] if in_transaction else 1)
    assert await site.connect()("MGET", "j", "k") == [b"2" if in_transaction else b"1", b"1"]
    assert site.node.latches.table.is_empty


async def test_script_that_has_stored_a_write_never_goes_on_without_a_latch(site, monkeypatch):
    monkeypatch.setattr(latching, "LATE_WAIT_MS", 1)
    held, source = hold(site, "DEL k"), "redis.call('xadd', 's', '*', 1, 1) redis.call('incr', 'k')"
    assert (await site.connect()("EVAL", source, 1, "s")).code == "UNCERTAIN"
    site.node.latches.release(held)
    assert await site.connect().pipeline("XLEN s", "GET k") == [1, None]
    assert site.node.latches.table.is_empty


async def test_undeclared_key_is_granted_before_a_command_that_waits_for_the_script(site):
    held = hold(site, "SET declared 1")
    source = "redis.call('del', KEYS[1]) return redis.call('incr', 'k')"
    script = await start(site, ("EVAL", source, 1, "declared"))
    reader = await start(site, "MGET declared k")
    site.node.latches.release(held)
    assert (await script, await reader) == ([1], [[None, b"1"]])
