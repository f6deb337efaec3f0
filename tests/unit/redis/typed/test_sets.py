"""Sets that are larger than those of the differential test, and commands that compete."""

import asyncio
from collections import Counter

import pytest

from kvnode.redis.commands import sets
from kvnode.redis.typed import keys, member_scans, member_writes
from tests.unit.redis.builders import on_a_node


def numbers(reply):
    return sorted(map(int, reply))


async def scan_all(redis, key, *options):
    cursor, pages = None, []
    while cursor != b"0":
        cursor, page = await redis("SSCAN", key, cursor or 0, *options)
        assert int(cursor) < 2**53
        pages.append(page)
    return pages


@pytest.mark.slow
async def test_sscan_returns_each_member_once_and_a_small_set_in_one_reply(site):
    redis = site.connect()
    await redis("SADD", "k", *range(1_000, 1_300))
    await redis("DEL", "k")
    await redis("SADD", "k", *range(member_scans.SMALL_KEY_MEMBERS))
    assert len(await scan_all(redis, "k", "COUNT", 1)) == 1
    await redis("SADD", "k", *range(200))
    pages = await scan_all(redis, "k", "COUNT", 7)
    assert {len(page) for page in pages[:-1]} == {7}
    assert numbers(each for page in pages for each in page) == list(range(200))
    pages = await scan_all(redis, "k", "COUNT", 50, "MATCH", "1?")
    assert numbers(each for page in pages for each in page) == list(range(10, 20))


def test_sscan_never_ends_a_reply_among_members_of_one_position(monkeypatch):
    monkeypatch.setattr(member_scans, "_SHIFT", 8 * keys.ID_BYTES - 3)

    async def test(site):
        redis = site.connect()
        await redis("SADD", "k", *range(200))
        pages = await scan_all(redis, "k", "COUNT", 2)
        assert len(pages) == 8
        assert numbers(each for page in pages for each in page) == list(range(200))

    on_a_node(test)


async def test_random_members_are_distinct_or_repeat_as_the_count_says(site, rng):
    redis, site.redis.host.random = site.connect(), rng
    await redis("SADD", "k", *range(300))
    for count in (0, 1, 127, 129, 299, 300, 2**63 - 1):
        chosen = await redis("SRANDMEMBER", "k", count)
        assert len(chosen) == len({*chosen}) == min(count, 300)
    counts = Counter(await redis("SRANDMEMBER", "k", -30_000))
    assert len(counts) == 300
    assert 40 < min(counts.values()) <= max(counts.values()) < 170
    assert "a reply has at most" in (await redis("SRANDMEMBER", "k", -9 * 10**18)).text


@pytest.mark.slow
async def test_concurrent_pops_deliver_each_member_once(site):
    async def drain(redis, count):
        taken = []
        while some := await redis("SPOP", "k", count):
            taken += some
        return taken

    redis = site.connect()
    await redis("SADD", "k", *range(200))
    await redis("EXPIRE", "k", 1_000)
    taken = await asyncio.gather(*[drain(site.connect(), count) for count in (1, 2, 30, 150)])
    assert numbers(each for some in taken for each in some) == list(range(200))
    assert await redis.pipeline("EXISTS k", "SADD k a", "TTL k") == [0, 1, -1]


@pytest.mark.slow
async def test_sets_of_several_pages_are_combined(site):
    redis = site.connect()
    a, b, c = {*range(2_200)}, {*range(0, 3_000, 15)}, {15, 16, 2_250}
    for name, members in zip("abc", (a, b, c), strict=True):
        await redis("SADD", name, *members)
    cases = {
        "SINTER a b": a & b, "SINTER a b c": a & b & c, "SINTER a none": set(),
        "SDIFF b a": b - a, "SDIFF a c none": a - c, "SDIFF b b": set(), "SUNION a b": a | b,
    }  # fmt: skip
    for line, expected in cases.items():
        assert numbers(await redis(*line.split())) == sorted(expected), line
    assert await redis.pipeline("SINTERCARD 1 a", "SINTERCARD 2 a b LIMIT 9") == [2_200, 9]
    assert await redis.pipeline("SINTERSTORE b a b", "SCARD b") == [len(a & b)] * 2


def test_a_result_that_is_too_large_to_store_leaves_the_destination_unchanged(monkeypatch):
    for module in (sets, member_writes):
        monkeypatch.setattr(module, "STORED_MEMBERS_MAX", 3)

    async def test(site):
        redis = site.connect()
        await redis.pipeline("SADD a 1 2 3", "SADD b 4", "SET to old EX 100")
        assert "at most 3 members" in (await redis("SUNIONSTORE", "to", "a", "b")).text
        assert await redis.pipeline("GET to", "SUNIONSTORE to a", "TTL to") == [b"old", 3, -1]

    on_a_node(test)


@pytest.mark.slow
async def test_a_short_expiry_does_not_make_an_emptied_set_seem_to_exist(site):
    redis = site.connect()
    for _ in range(30):
        assert await redis.pipeline("SADD k a", "SREM k a", "PEXPIRE k 1") == [1, 1, 0]
