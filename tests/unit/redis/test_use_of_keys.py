"""Commands that only inspect a key do not count for the order of eviction."""

from dataclasses import replace

import pytest

from kvnode.browser.service import KeyBrowser
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.requests.quorum.usage import Usage
from kvnode.core.ring.topology import Evict
from kvnode.core.writes.put import Put
from kvnode.redis.procedures.driver import Driver
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.requests import Write
from tests.support.clients.resp import Error
from tests.unit.redis.builders import PATIENT, RedisSite
from tests.unit.runtime.builders import ALONE

CREATIONS = (
    "SET k v", "INCR k", "HSET k f v", "SADD k a", "RPUSH k a", "ZADD k 1 a", "XADD k 1 f v",
    "PFADD k a",
)  # fmt: skip
INSPECTIONS = (
    "TTL k", "PTTL k", "EXPIRETIME k", "PEXPIRETIME k", "EXISTS k", "TYPE k", "MEMORY USAGE k",
    "SCAN 0", "SCAN 0 TYPE hash", "DBSIZE",
)  # fmt: skip


@pytest.fixture
def uses(monkeypatch):
    """Collect the keys that clients use, which the evictor would otherwise take away."""
    keys = []

    def note(_usage, session, key, _keyspace):
        if session != INTERNAL:
            keys.append(key)

    monkeypatch.setattr(Usage, "on_use", note)
    return keys


def cache_site():
    caches = tuple(replace(each, max_bytes=1 << 20, evict=Evict.LRU) for each in ALONE.keyspaces)
    return RedisSite(replace(ALONE, keyspaces=caches), **PATIENT)


async def browse(site, query):
    driver = Driver(site.clients.executor, site.alarms.append, 1 << 20)
    status, body = await KeyBrowser(site.redis.host, driver, None).keys_json(ANYBODY, query)
    assert status == 200, body
    return body


@pytest.mark.parametrize("creation", CREATIONS)
async def test_inspecting_a_key_is_no_use_but_touch_is(creation, uses):
    async with cache_site() as site:
        redis = site.connect()
        await redis.pipeline(creation)
        uses.clear()
        for command in INSPECTIONS:
            assert not isinstance((await redis.pipeline(command))[0], Error)
            assert not uses, command
        assert b"absent" not in await browse(site, "view=key&keyspace=default&key=k")
        assert b'"start"' in await browse(site, "view=keys&keyspace=default")
        assert not uses
        assert await redis("TOUCH k") == 1
        assert uses


async def test_browsing_a_collection_is_no_use(uses):
    async with cache_site() as site:
        await site.execute(Write("default", b"entry", Put(b"v", 0), b"c"))
        assert b"entry" in await browse(site, "view=keys&keyspace=default&collection=c")
        assert not uses


@pytest.mark.parametrize("command", ["LLEN k", "LRANGE k 0 -1", "LINDEX k 0", "LPOS k a"])
async def test_reading_a_list_is_a_use_of_its_key(command, uses):
    async with cache_site() as site:
        redis = site.connect()
        await redis("RPUSH k a")
        await redis("TOUCH k")
        key = uses[-1]
        uses.clear()
        await redis(command)
        assert uses == [key]
