"""The rights that scripts and transactions need."""

from tests.unit.redis.builders import INCREMENT, fails
from tests.unit.redis.users import READ, WRITE, as_user


def test_a_script_has_the_rights_and_the_cache_of_its_caller():
    async def test(redis, root):
        await root("SET", "secret", "1")
        assert await redis("EVAL", INCREMENT, 2, "a:1", "a:2") == 1
        assert fails(await redis("EVAL", "return 1", 1, "secret"), "NOPERM")
        assert fails(await redis("WATCH", "secret"), "NOPERM")
        call = "return redis.call(unpack(ARGV))"
        for keys in ([], ["a:1"], ["a:1", "a:2"]):
            for line in ("get secret", "del secret", "sadd secret m", "flushdb", "publish c m"):
                reply = await redis("EVAL", call, len(keys), *keys, *line.split())
                assert fails(reply, "NOPERM"), (keys, line)
        check = "return {redis.acl_check_cmd('get', 'a:1'), redis.acl_check_cmd('get', 'secret')}"
        assert await redis("EVAL", check, 0) == [1, None]
        sha = await root("SCRIPT", "LOAD", "return 'of root'")
        assert await redis.pipeline(("SCRIPT", "EXISTS", sha), "SCRIPT FLUSH") == [[0], b"OK"]
        assert await root("EVALSHA", sha, 0) == b"of root"

    as_user(test, READ, WRITE)


def test_a_reader_can_watch_and_run_read_only_scripts():
    async def test(redis, root):
        await root("SET", "a:1", "1")
        for keys in (["a:1"], ["a:1", "a:2"]):
            assert (
                await redis("EVAL_RO", "return redis.call('get', KEYS[1])", len(keys), *keys)
                == b"1"
            )
            assert fails(await redis("EVAL", INCREMENT, len(keys), *keys), "NOPERM")
            replies = await redis.pipeline(("WATCH", *keys), "MULTI", "GET a:1", "EXEC")
            assert replies[-1] == [b"1"]

    as_user(test, READ)
