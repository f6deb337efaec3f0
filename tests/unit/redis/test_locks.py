"""The locks that runs take beside a member of 0.8.0, and the rights that runs need."""

import asyncio

import pytest

from kvnode.core.ring.features import PeerLevels
from kvnode.redis.isolation import locks
from kvnode.redis.state.session import node_session
from kvnode.redis.values import leases
from kvnode.redis.values.leases import Name
from tests.unit.redis.builders import INCREMENT, PATIENT, fails, on_a_node
from tests.unit.redis.users import READ, WRITE, as_user
from tests.unit.runtime.builders import until


@pytest.fixture(autouse=True)
def old_member(monkeypatch):
    monkeypatch.setattr(PeerLevels, "supports", lambda *_: False)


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


@pytest.mark.site(**PATIENT)
async def test_a_run_takes_no_lock_once_all_members_are_upgraded(site, monkeypatch):
    await take(site, b"a", b"b")
    monkeypatch.setattr(PeerLevels, "supports", lambda *_: True)
    assert await site.connect()("EVAL", INCREMENT, 2, "a", "b") == 1


@pytest.mark.site(**PATIENT)
async def test_a_run_whose_lock_has_ended_is_uncertain(site, monkeypatch):
    acquire = locks.Locks.acquire

    def acquire_and_lose(self, *arguments):
        yield from acquire(self, *arguments)
        self._held[0] = self._held[0]._replace(ends_us=0)
        yield from leases.release(self._held[0])

    monkeypatch.setattr(locks.Locks, "acquire", acquire_and_lose)
    assert (await site.connect()("EVAL", INCREMENT, 2, "a", "b")).code == "UNCERTAIN"
    assert all(isinstance(each, leases.Lease) for each in await take(site, b"a", b"b"))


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
