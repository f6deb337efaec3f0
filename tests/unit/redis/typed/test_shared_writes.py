"""Concurrent member writes to one key run as one write, and get the replies of separate ones."""

import asyncio

from kvnode.redis.typed.keys import MEMBERS_PER_STEP, TypedKey
from tests.unit.redis.builders import fails, lose_latches, on_a_node


async def at_once(site, *lines):
    return await asyncio.gather(*[site.connect()(*line.split()) for line in lines])


async def test_commands_of_one_kind_open_their_key_once_and_get_their_own_replies(
    site, monkeypatch
):
    await at_once(site, "ZADD z 1 a", "HSET h a 1")
    opened, open_key = [], TypedKey.open
    monkeypatch.setattr(
        TypedKey, "open", lambda it, names: opened.append(it.key) or open_key(it, names)
    )
    lines = ["ZADD z 2 b 3 c", "ZADD z 9 a", "ZADD z 4 d", "ZADD y 1 e", "HSET h a 2", "HSET h b 3"]
    assert await at_once(site, *lines) == [2, 0, 1, 1, 0, 1]
    assert sorted(opened) == [b"h", b"y", b"z"]
    monkeypatch.setattr(TypedKey, "open", open_key)
    assert await at_once(site, "ZRANGE z 0 -1", "HMGET h a b") == [
        [b"b", b"c", b"d", b"a"],
        [b"2", b"3"],
    ]
    assert await at_once(site, "HDEL h x", "HDEL h a b") == [0, 2]


async def test_commands_with_too_many_members_for_one_write_share_a_second(site, monkeypatch):
    await at_once(site, "SADD k old")
    sizes, open_key = [], TypedKey.open
    monkeypatch.setattr(
        TypedKey, "open", lambda it, names: sizes.append(len(names)) or open_key(it, names)
    )
    half = MEMBERS_PER_STEP // 2
    lines = ["SADD k " + " ".join(f"{letter}{at}" for at in range(half)) for letter in "abcd"]
    assert await at_once(site, *lines) == [half] * 4
    assert sizes == [MEMBERS_PER_STEP] * 2


async def test_each_command_gets_the_error_of_their_key(site):
    await at_once(site, "SET k v")
    assert all(fails(each, "WRONGTYPE") for each in await at_once(site, "SADD k a", "SADD k b"))


def test_a_member_that_is_too_large_fails_only_its_own_command():
    async def test(site):
        small, large = await at_once(site, "HSET k a 1", "HSET k b " + "v" * 2_000)
        assert small == 1 and fails(large, "at most")

    on_a_node(test, value_bytes=1_024)


async def test_commands_that_name_the_same_member_stay_apart(site, monkeypatch):
    await at_once(site, "SADD k a")
    lose_latches(monkeypatch)
    assert await at_once(site, "SADD k a", "SADD k b a", "SADD k c") == [0, 1, 1]
    assert not site.redis.host.shared_calls
