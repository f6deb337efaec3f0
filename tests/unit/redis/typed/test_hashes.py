"""The commands on hashes, where the differential test cannot compare them with Redis."""

import asyncio
import random

import pytest

from kvnode.core.typed_keys import TYPED_MARK, KeyType
from kvnode.redis.commands.hashes import KEY_AND_FIELD_BYTES_MAX, field_name, restart_field
from kvnode.redis.procedures.steps import sleep
from kvnode.redis.state.session import node_session
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.sweeps import sweep
from kvproto.formats.parts import MANIFEST_MARK
from tests.unit.redis.typed.builders import run_job, stored_members


async def test_a_small_hash_returns_its_fields_in_the_order_of_writing(site):
    redis = site.connect()
    assert await redis.pipeline("HSET k b 1 a 2 b 3", "HSET k c 4", "HLEN k") == [2, 1, 3]
    assert await redis("HGETALL", "k") == [b"b", b"3", b"a", b"2", b"c", b"4"]
    assert await redis("HSCAN", "k", 0, "COUNT", 1, "MATCH", "[bc]") == [
        b"0", [b"b", b"3", b"c", b"4"],
    ]  # fmt: skip


@pytest.mark.slow
async def test_a_field_counts_from_zero_after_each_way_of_removing_it(site):
    redis = site.connect()
    for start in ("HINCRBY k f 40", "HSET k f 40", "HSET k f text"):
        for removal in ("DEL k", "HDEL k f", "PEXPIRE k 1"):
            await redis.pipeline(start, removal)
            while await redis("EXISTS", "k"):
                await site.run_steps(sleep(0.002))
            lines = ("HGET k f", "HINCRBY k f 2", "HINCRBY k f -2", "HGETALL k", "TTL k")
            assert await redis.pipeline(*lines) == [None, 2, 0, [b"f", b"0"], -1]


async def test_a_late_restart_of_a_field_cancels_no_increment(site):
    redis, session = site.connect(), node_session(site.redis.host, "default")
    for start in ("HSET k f 40", "HINCRBY k f 40"):
        await redis.pipeline(start, "DEL k")
        slow = TypedKey(session, b"k", KeyType.HASH, writes=True)
        await site.run_steps(slow.open())
        assert await redis("HINCRBY", "k", "f", 5) == 5
        await site.run_steps(restart_field(slow, field_name(b"f")))
        assert await redis("HINCRBY", "k", "f", 1) == 6


@pytest.mark.slow
async def test_concurrent_increments_of_a_deleted_field_all_count(site):
    clients = [site.connect() for _ in range(8)]
    for _ in range(5):
        replies = await asyncio.gather(*[each("HINCRBY", "k", "f", 1) for each in clients])
        assert sorted(replies) == list(range(1, 9))
        await clients[0]("DEL", "k")


async def test_a_sweep_removes_deleted_counting_fields_and_keeps_restarted_ones(site):
    redis = site.connect()
    await redis.pipeline("HINCRBY k f 7", "HINCRBY k g 7", "DEL k", "HINCRBY k f 1")
    assert [await run_job(site, sweep, b"k") for _ in range(2)] == [1, 0]
    assert await stored_members(site, b"k") == 1
    assert await redis.pipeline("HINCRBY k g 2", "HVALS k") == [2, [b"1", b"2"]]


async def test_conditional_commands_work_on_counting_and_deleted_fields(site):
    redis = site.connect()
    cases = (
        ("HINCRBY k f 2", 2), ("HSETNX k f x", 0), ("HINCRBYFLOAT k f 1", b"3"),
        ("HINCRBYFLOAT k f .5", b"3.5"), ("DEL k", 1), ("HSETNX k f 9", 1),
        ("HINCRBY k f 1", 10), ("HSETNX k g 1", 1), ("DEL k", 1), ("HSETNX k g 2", 1),
        ("HINCRBYFLOAT k f 1.5", b"1.5"), ("HLEN k", 2),
    )  # fmt: skip
    for line, expected in cases:
        assert await redis(*line.split()) == expected, line


async def test_a_command_with_a_field_that_is_too_long_writes_nothing(site):
    redis, longest = site.connect(), "f" * (KEY_AND_FIELD_BYTES_MAX - 1)
    pairs = [each for number in range(200) for each in (number, "v")]
    assert "1 bytes too long" in (await redis("HSET", "k", *pairs, longest + "f", "v")).text
    assert await redis.pipeline("EXISTS k", f"HSET k {longest} v") == [0, 1]
    assert await redis("HMGET", "k", longest + "f", longest) == [None, b"v"]
    assert await redis("HDEL", "k", longest + "f") == 0


async def test_a_field_can_hold_bytes_that_are_reserved_in_other_values(site):
    redis = site.connect()
    for value in (TYPED_MARK + b"s", MANIFEST_MARK + bytes(60)):
        assert await redis("HSET", "k", "f", value) == 1
        assert await redis("HSETNX", "k", "g", value) == 1
        assert await redis("HSETNX", "k", "f", "other") == 0
        assert await redis.pipeline("HMGET k f g", "HVALS k") == [[value] * 2] * 2
        assert await redis("HDEL", "k", "f", "g") == 2


@pytest.mark.site(client_bytes=4 << 20)
async def test_hscan_returns_a_hash_that_is_too_large_for_one_reply(site):
    redis = site.connect()
    for number in range(12):
        await redis("HSET", "k", number, bytes(400_000))
    assert "use HSCAN" in (await redis("HGETALL", "k")).text
    cursor, fields = None, []
    while cursor != b"0":
        cursor, page = await redis("HSCAN", "k", cursor or 0, "COUNT", 100)
        fields += map(int, page[::2])
    assert sorted(fields) == list(range(12))
    assert int(await redis("HRANDFIELD", "k")) in fields


@pytest.mark.slow
async def test_long_pipelines_of_several_connections_read_every_hash(site):
    numbers = range(300)
    await site.connect().pipeline(*(f"HSET k{number} f {number}" for number in numbers))
    reads = [f"HGETALL k{number}" for number in numbers]
    replies = await asyncio.gather(*(site.connect().pipeline(*reads) for _ in range(3)))
    assert replies == [[[b"f", b"%d" % number] for number in numbers]] * 3


async def test_a_counting_field_shows_each_float_sum_as_a_string_does(site):
    redis, chance = site.connect(), random.Random(1)
    for step in range(200):
        if step % 20 == 0:
            start = chance.choice(["10.50", "-0.1", "007", "1e3", ".5", "123456789012345678.9"])
            await redis.pipeline(f"HSET k f {start}", f"SET s {start}")
        by = chance.choice([0, 1, 1e-17, 1e20, chance.uniform(-1, 1), chance.uniform(-1e9, 1e9)])
        replies = await redis.pipeline(f"HINCRBYFLOAT k f {by}", "HGET k f", f"INCRBYFLOAT s {by}")
        assert replies == [replies[-1]] * 3
