"""What monitoring tools read: key counts, hits and misses, sizes of keys, and the slow log."""

from __future__ import annotations

import re

import pytest

from kvnode.core.ring.rights import Right, Role, User
from kvnode.redis.commands import key_estimates, server
from kvnode.redis.execution import dispatch
from kvnode.redis.monitoring.slow_log import ENTRIES_MAX
from tests.unit.redis.builders import ALONE, certificate, on_a_node


@pytest.fixture(autouse=True)
def fresh_estimates(monkeypatch):
    monkeypatch.setattr(key_estimates, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr(server, "_KEYSPACE_WAIT_S", 60)


@pytest.mark.slow
async def test_info_counts_few_keys_exactly_and_estimates_many(site):
    redis = site.connect()
    assert await redis("INFO keyspace") == b"# Keyspace\r\n"
    await redis.pipeline("SET a 1 EX 900", "SADD s a b c", "SADD gone a", "SREM gone a")
    assert re.search(rb"db0:keys=2,expires=1,avg_ttl=\d{6}\r", await redis("INFO keyspace"))
    count = 3 * key_estimates.SAMPLE_KEYS
    await redis("MSET", *range(2 * count))
    estimate = int(re.search(rb"keys=(\d+)", await redis("INFO keyspace"))[1])
    assert estimate == pytest.approx(count, rel=0.2)
    await redis("FLUSHDB")
    assert b"db0" not in await redis("INFO")


async def test_a_scrape_by_redis_exporter_counts_no_error(site):
    redis = site.connect()
    scrape = ("CLIENT SETNAME exporter", "CONFIG GET *", "INFO ALL", "SLOWLOG LEN", "SLOWLOG GET 1")
    assert (await redis.pipeline(*scrape, "LATENCY LATEST"))[-1] == []
    assert b"total_error_replies:0\r\n" in await redis("INFO stats")


async def test_lookups_count_as_hits_and_misses(site):
    redis = site.connect()
    await redis.pipeline(("SET", "a", ""), "GET a", "GET b", "MGET a b c", "EXISTS a a b")
    await redis.pipeline("HGETALL h", "HSET h f v", "HGETALL h", "GET h", "SMEMBERS s")
    assert b"keyspace_hits:5\r\nkeyspace_misses:6\r\n" in await redis("INFO stats")


@pytest.mark.slow
@pytest.mark.parametrize(
    "write",
    ["APPEND k {}", "HSET k {0:.2} {0}", "SADD k {}", "ZADD k 1 {}", "RPUSH k {}", "XADD k * f {}"],
)
async def test_memory_usage_is_near_the_size_of_the_values(site, write):
    redis = site.connect()
    assert await redis("MEMORY USAGE k") is None
    await redis.pipeline(*[write.format(f"{number:02}" * 500) for number in range(20)])
    for options in ("", "SAMPLES 0", "SAMPLES 2"):
        assert 20_000 < await redis(f"MEMORY USAGE k {options}") < 22_000
    for options in ("SAMPLES", "SAMPLES -1", "SAMPLES x", "OTHER 1"):
        assert (await redis(f"MEMORY USAGE k {options}")).code == "ERR"


async def test_the_slow_log_keeps_the_latest_slow_commands_without_their_values(site, monkeypatch):
    redis = site.connect()
    monkeypatch.setattr(dispatch, "SLOW_US", 0)
    await redis.pipeline(*["PING"] * ENTRIES_MAX, "AUTH secret", f"SET {'k' * 200} secret")
    monkeypatch.setattr(dispatch, "SLOW_US", 10**9)
    put, login = await redis("SLOWLOG GET 2")
    assert put[3:] == [[b"SET", b"k" * 128, b"... (1 more arguments)"], b"127.0.0.1:50000", b""]
    assert (login[0], login[3]) == (put[0] - 1, [b"AUTH", b"... (1 more arguments)"])
    assert len(await redis("SLOWLOG GET -1")) == await redis("SLOWLOG LEN") == ENTRIES_MAX
    assert await redis.pipeline("SLOWLOG RESET", "SLOWLOG GET") == [b"OK", []]


def test_a_user_with_a_prefix_learns_nothing_about_other_keys():
    async def test(site):
        redis = site.connect(certificate("user", "ada"))
        assert await redis.pipeline("SET a:1 v", "INFO keyspace") == [b"OK", b"# Keyspace\r\n"]
        for line in (
            "SLOWLOG GET",
            "SLOWLOG LEN",
            "SLOWLOG RESET",
            "LATENCY LATEST",
            "MEMORY USAGE b",
        ):
            assert (await redis(line)).code == "NOPERM"

    rights = tuple(Right(role, "default", b"a:") for role in (Role.READ, Role.WRITE))
    on_a_node(test, ALONE, {"ada": User(name="ada", rights=rights)})
