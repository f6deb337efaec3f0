"""The rights that the string, counter, expiry and key commands need."""

from __future__ import annotations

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
            "GETDEL a:1", "GETEX a:1 EX 9", "APPEND a:1 2", "SETRANGE a:1 0 2", "INCR a:1",
            "INCRBYFLOAT a:1 1", "RENAME a:1 a:2", "COPY a:1 a:2",
        ]  # fmt: skip
        assert {reply.code for reply in await redis.pipeline(*commands)} == {"NOPERM"}
        assert await root.pipeline("MGET a:1 a:2", "TTL a:1") == [[b"1", None], -1]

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
