"""Commands that wait to write the same member run as one, and get the replies of separate ones."""

import asyncio

import pytest

from kvnode.redis.protocol.arguments import INT64_MAX
from kvnode.redis.values import latching
from tests.unit.redis.builders import hold, on_a_node


async def queue_up(site, lines, meanwhile=lambda: None):
    """Let commands wait for key k. Return their replies or error codes, and their turns."""
    running, totals, tasks = hold(site, "DEL k"), site.redis.host.totals, []
    for line in lines:
        begun = totals.commands
        tasks.append(asyncio.ensure_future(site.connect()(*line.split())))
        while totals.commands == begun:
            await asyncio.wait(tasks[-1:], timeout=0.001)
    turns = len(site.node.latches.holds) - 1
    meanwhile()
    site.node.latches.release(running)
    replies = [getattr(each, "code", each) for each in await asyncio.gather(*tasks)]
    assert not site.redis.host.shared_calls
    return replies, turns


@pytest.mark.parametrize(
    ("lines", "replies", "turns", "read", "found"),
    [
        (["HINCRBY k f 1", "hincrby k f 5", "HINCRBY k f 0"], [1, 6, 6], 1, "HGET k f", b"6"),
        (["HINCRBY k f -1", "HINCRBY k f 5", "HINCRBY k f -2"], [-1, 2, -3], 2, "HGET k f", b"2"),
        (["HINCRBY k f 1", "HINCRBY k g 1", "HINCRBY k f x"], [1, 1, "ERR"], 3, "HGET k f", b"1"),
        (["HSET k f a", "HSET k f b", "HSET k f c"], [1, 0, 0], 1, "HGET k f", b"c"),
        (["HSET k f a g a", "HSET k f b"], [2, 0], 2, "HMGET k f g", [b"b", b"a"]),
        (["SADD k a", "SADD k b", "SADD k a"], [1, 1, 0], 2, "SCARD k", 2),
        (["ZADD k 1 a", "ZADD k x a", "ZADD k 3 a"], [1, "ERR", 0], 2, "ZCOUNT k 3 3", 1),
        (["SET k v", "SADD k a", "SADD k a"], [b"OK", *["WRONGTYPE"] * 2], 2, "GET k", b"v"),
    ],
)
async def test_similar_commands_take_one_turn(site, lines, replies, turns, read, found):
    assert await queue_up(site, lines) == (replies, turns)
    assert await site.connect()(read) == found


@pytest.mark.parametrize("size", [0, 1, 3, 5])
async def test_each_member_goes_to_one_of_the_pops_that_wait_together(site, size):
    client, members = site.connect(), [b"%d" % at for at in range(size)]
    for member in members:
        await client("SADD", "k", member)
    replies, turns = await queue_up(site, ["SPOP k"] * 3)
    assert (replies.count(None), turns) == (max(0, 3 - size), 1)
    assert sorted([*filter(None, replies), *await client("SMEMBERS k")]) == members


async def test_large_increments_take_turns_of_their_own(site):
    amounts = [2**32 - 1, 1, 2**32]
    lines = [f"HINCRBY k f {amount}" for amount in amounts]
    assert await queue_up(site, lines) == ([2**32 - 1, 2**32, 2**33], 2)


@pytest.mark.parametrize("place", [0, 1, 2])
async def test_only_the_command_whose_client_has_left_during_a_pause_fails(site, place):
    def pause():
        [*site.redis.host.sessions.values()][place].client.has_eof = True
        site.clients.executor.check_pause = lambda: 1.0
        site.redis.on_stalled()

    replies, _ = await queue_up(site, ["HINCRBY k f 1"] * 3, pause)
    assert isinstance(replies.pop(place), str) and sorted(replies) == [1, 2]
    assert await site.connect()("HGET k f") == b"2"


async def test_only_the_increments_that_overflow_fail(site):
    await site.connect()(f"HSET k f {INT64_MAX - 2}")
    replies, _ = await queue_up(site, ["HINCRBY k f 1", "HINCRBY k f 9", "HINCRBY k f 1"])
    assert replies == [INT64_MAX - 1, "ERR", INT64_MAX]


def test_a_value_that_is_too_large_fails_although_a_later_one_replaces_it():
    async def test(site):
        lines = ["HSET k f a", "HSET k f " + "v" * 1_025, "HSET k f " + "v" * 1_024]
        assert await queue_up(site, lines) == ([1, "ERR", 0], 2)

    on_a_node(test, value_bytes=1_024)


async def test_all_commands_fail_without_effect_if_their_key_stays_busy(site, monkeypatch):
    monkeypatch.setattr(latching, "longest_wait_ms", lambda _: 30)
    running = hold(site, "DEL k")
    replies = await asyncio.gather(*[site.connect()("HINCRBY k f 1") for _ in range(3)])
    assert [each.code for each in replies] == ["TRYAGAIN"] * 3
    site.node.latches.release(running)
    assert await site.connect()("HINCRBY k f 1") == 1
