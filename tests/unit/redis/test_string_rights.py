"""The rights that the string, counter, expiry and key commands need."""

from __future__ import annotations

import pytest

from kvnode.redis.execution.table import all_commands
from tests.unit.redis.users import READ, WRITE, as_user

LARGE = b"x" * 500


def test_the_write_right_is_enough_to_set_expire_and_delete():
    async def test(redis, _):
        commands = [("SET", "a:1", LARGE), "EXPIRE a:1 1000", "PERSIST a:1", "DEL a:1 a:2"]
        assert await redis.pipeline(*commands) == [b"OK", 1, 1, 1]
        assert await redis.pipeline("MSET a:1 x", "EXPIRE a:1 0") == [b"OK", 1]

    as_user(test, WRITE)


def test_commands_that_depend_on_the_value_need_the_read_right_too():
    async def test(redis, root):
        await root("SET a:1 1")
        commands = [
            "SET a:1 2 GET", "SET a:1 2 XX get", "SET a:1 2 EX 9 GET", "GETSET a:1 2",
            "GETDEL a:1", "GETEX a:1 EX 9", "GETRANGE a:1 0 0", "WATCH a:1", "INCR a:1",
            "INCRBYFLOAT a:1 1", "RENAME a:1 a:2", "COPY a:1 a:2",
        ]  # fmt: skip
        assert {reply.code for reply in await redis.pipeline(*commands)} == {"NOPERM"}
        assert await root.pipeline("MGET a:1 a:2", "TTL a:1") == [[b"1", None], -1]

    as_user(test, WRITE)


def test_the_write_right_is_enough_to_change_a_part_of_a_string():
    async def test(redis, root):
        await root.pipeline(("SET", "a:large", LARGE), "INCR a:count")
        commands = [
            "APPEND a:new ab", "SETRANGE a:new 1 cd", ("SETRANGE", "a:new", 0, ""),
            "APPEND a:large y", "APPEND a:count 0",
        ]  # fmt: skip
        assert await redis.pipeline(*commands) == [2, 3, 3, 501, 2]
        assert (await redis.pipeline("MULTI", "APPEND a:new e", "EXEC"))[-1] == [4]
        assert await root("MGET a:new a:large a:count") == [b"acde", LARGE + b"y", b"10"]
        assert (await redis("APPEND b:1 x")).code == "NOPERM"

    as_user(test, WRITE)


@pytest.mark.parametrize("right", [READ, WRITE], ids=["read", "write"])
def test_either_right_is_enough_for_existence_types_and_sizes(right):
    lines = [
        "EXISTS a:v a:h a:none", "TOUCH a:v", "TYPE a:l", "STRLEN a:v", "MEMORY USAGE a:h",
        "HEXISTS a:h f", "HLEN a:h", "HSTRLEN a:h f", "LLEN a:l", "SCARD a:s", "SISMEMBER a:s m",
        "XLEN a:x", "ZCARD a:z",
    ]  # fmt: skip
    names = {line.partition(" a:")[0] for line in lines}
    assert names == {each.name for each in all_commands() if each.is_metadata}

    async def test(redis, root):
        await root.pipeline(
            ("SET", "a:v", LARGE), "HSET a:h f v", "RPUSH a:l m", "SADD a:s m", "XADD a:x 1-1 f v",
            "ZADD a:z 1 m",
        )  # fmt: skip
        expected = await root.pipeline(*lines)
        assert all(type(reply) in (int, bytes) and reply for reply in expected)
        assert await redis.pipeline(*lines) == expected
        assert (await redis.pipeline("MULTI", *lines, "EXEC"))[-1] == expected
        others = await redis.pipeline(*(line.replace("a:", "b:") for line in lines))
        assert {reply.code for reply in others} == {"NOPERM"}

    as_user(test, right)


def test_a_user_who_may_only_write_cannot_probe_a_string_as_a_hyperloglog():
    async def test(redis, root):
        # After a forged header, only the first of these endings makes a valid HyperLogLog.
        for ending in (b"\x7f\xff", b"\x7f\xfe"):
            await root("SET", "a:1", bytes(16) + ending)
            assert await redis("SETRANGE", "a:1", 0, b"HYLL\x01") == 18
            assert (await redis("PFADD a:1")).code == "NOPERM"
        assert await redis.pipeline("PFADD a:2 x", "PFADD a:2 x") == [1, 0]

    as_user(test, WRITE)


def test_rights_for_a_prefix_cover_the_parts_and_the_lease_of_a_key():
    async def test(redis, _):
        commands = ["INCR a:1", ("GETSET", "a:1", LARGE), "RENAME a:1 a:2", "GET a:2"]
        assert await redis.pipeline(*commands) == [1, b"1", b"OK", LARGE]

    as_user(test, READ, WRITE)


def test_copy_to_another_database_needs_the_rights_there():
    async def test(redis, root):
        await root("SET", "a:1", LARGE)
        assert await root.pipeline("COPY a:1 a:1 DB 1", "COPY a:1 a:1 DB 1") == [1, 0]
        assert (await redis("COPY a:1 a:2 DB 1")).code == "NOPERM"
        assert await root.pipeline("SELECT 1", "MGET a:1 a:2") == [b"OK", [LARGE, None]]

    as_user(test, READ, WRITE)
