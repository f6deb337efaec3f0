"""The locks of scripts and watched transactions, and the rights that these need."""

import asyncio

import pytest

from kvnode.redis.isolation import locks
from kvnode.redis.isolation.scripts import run_script
from kvnode.redis.procedures.steps import wait
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import node_session
from kvnode.redis.values import leases
from kvnode.redis.values.latching import release_latches
from kvnode.redis.values.leases import Name
from tests.unit.redis.builders import INCREMENT, PATIENT, fails, on_a_node
from tests.unit.redis.users import READ, WRITE, as_user
from tests.unit.runtime.builders import until


def take(site, *keys):
    """Try to take the locks of keys as another node would, past the latches."""
    session = node_session(site.redis.host, "default")
    names = [Name("default", key) for key in keys]
    return site.run_steps(leases.acquire_all(session, names, locks._PURPOSE))


def waits_for_lease(monkeypatch):
    """Return a list that gets an entry whenever a run has found a lock taken."""
    pauses, sleep = [], locks.sleep
    monkeypatch.setattr(locks, "sleep", lambda seconds: pauses.append(seconds) or sleep(seconds))
    return pauses


def test_a_run_that_waits_for_another_node_leaves_later_keys_free(monkeypatch):
    pauses = waits_for_lease(monkeypatch)

    async def test(site):
        held = await take(site, b"b")
        script = asyncio.ensure_future(site.connect()("EVAL", INCREMENT, 3, "c", "b", "a"))
        await until(lambda: pauses)
        while not isinstance((last := await take(site, b"c"))[0], leases.Lease):
            assert not script.done()
        assert await site.connect()("GET", "c") is None
        await site.run_steps(leases.release_all(held + last))
        assert await script == 1
        assert all(isinstance(each, leases.Lease) for each in await take(site, b"a", b"b", b"c"))

    on_a_node(test, **PATIENT)


def test_exec_locks_the_keys_that_it_writes(monkeypatch):
    pauses = waits_for_lease(monkeypatch)

    async def test(site):
        redis, held = site.connect(), await take(site, b"written")
        await redis.pipeline("WATCH k", "MULTI", "GET read", "SET written 1")
        done = asyncio.ensure_future(redis("EXEC"))
        await until(lambda: pauses)
        await site.connect()("SET", "k", 1)
        await site.run_steps(leases.release_all(held))
        assert await done is None

    on_a_node(test, **PATIENT)


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.site(**PATIENT)
async def test_a_long_run_renews_its_locks_and_stops_if_one_is_lost(site, is_lost):
    def body(calls):
        yield from calls.run([b"SET", b"a", b"1"])
        held = calls._locks._held
        held[0] = held[0]._replace(ends_us=0)
        if is_lost:
            yield from leases.release(held[0])
        yield from calls.run([b"SET", b"b", b"1"])
        return (yield from wait(take(site, b"a", b"b")))

    session = node_session(site.redis.host, "default")
    run = site.run_steps(run_script(session, [b"a", b"b"], body))
    if is_lost:
        with pytest.raises(CommandError, match=r"^UNCERTAIN.*could not be renewed"):
            await run
    else:
        assert all(isinstance(holder, int) for holder in await run)
    release_latches(session)
    assert await site.connect()("EXISTS", "b") == (not is_lost)
    assert all(isinstance(each, leases.Lease) for each in await take(site, b"a", b"b"))


@pytest.mark.site(**PATIENT)
async def test_too_many_keys_are_refused_and_a_late_failure_does_not_invite_a_retry(site):
    redis, count = site.connect(), locks.LOCKS_MAX + 1
    assert fails(await redis("EVAL", "return 1", count, *range(count)), "at most 1,024 keys")
    assert await redis("EVAL", INCREMENT, 40, *range(40)) == 1
    failure = "return redis.error_reply('TRYAGAIN later')"
    assert (await redis("EVAL", failure, 0)).code == "TRYAGAIN"
    assert (await redis("EVAL", f"redis.call('incr', 'k') {failure}", 0)).code == "UNCERTAIN"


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
