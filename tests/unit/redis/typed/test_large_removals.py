"""Removals of many members: their division into requests, and the reads that follow them."""

import itertools

import pytest

from kvclient._calls.commands import decoded
from kvnode.core.requests.scan import slices
from kvnode.redis.typed.lists import removals
from kvnode.redis.typed.zsets import writes
from kvnode.runtime.clients.own_reads import OwnReads
from kvproto import kv_pb2 as pb
from tests.unit.redis.grpc_streams import talking

MOST = 3


@pytest.fixture(autouse=True)
def small_requests(monkeypatch):
    for module in (writes, removals):
        monkeypatch.setattr(module, "REMOVALS_PER_REQUEST", MOST)


async def test_a_divided_trim_keeps_the_same_items_as_a_whole_one(site):
    redis, items = site.connect(), [b"%d" % number for number in range(9)]
    async with talking(site) as talk:
        for start, stop in itertools.product((-12, -5, -1, 0, 1, 4, 12), repeat=2):
            key, rest, lengths = f"list{start},{stop}", [start, stop], [len(items)]
            await redis("RPUSH", key, *items)
            kept = await redis("LRANGE", key, start, stop)
            while rest:
                rest = (await talk(["LTRIM", key, *rest], may_divide=True)).rest
                lengths.append(await redis("LLEN", key))
            assert await redis("LRANGE", key, 0, -1) == kept
            assert lengths[:-1] == [*range(len(items), len(kept), -MOST)] or kept == items


async def test_a_range_removal_is_divided_only_on_request(site):
    redis = site.connect()
    await redis("ZADD", "z", *[word for number in range(20) for word in (number // 2, number)])
    async with talking(site) as talk:
        rest, counts, starts = [b"1", b"4"], [], []
        while rest:
            starts.append(float(rest[0]))
            response = await talk(["ZREMRANGEBYSCORE", "z", *rest], may_divide=True)
            rest, counts = response.rest, [*counts, decoded(response.replies[0])]
        assert (counts, starts) == ([3, 3, 2], [1, 2, 3])
        assert decoded((await talk("ZREMRANGEBYSCORE z 5 9")).replies[0]) == 10
        refused = await talk("ZREMRANGEBYRANK z 0 -1", may_divide=True)
        assert refused.failure.code == pb.INVALID_REQUEST
    assert await redis("ZRANGE", "z", 0, -1) == [b"0", b"1"]


async def test_replicas_list_only_a_first_page_of_a_deleted_hash(site, monkeypatch):
    redis, listed, slice_of = site.connect(), [], slices.slice_of

    def counting(*arguments, **options):
        response = slice_of(*arguments, **options)
        listed.extend(response.keys)
        return response

    await redis("HSET", "h", *[word for number in range(600) for word in (number, 1)])
    await redis.pipeline("DEL h", "HSET h new 1")
    monkeypatch.setattr(slices, "slice_of", counting)
    monkeypatch.setattr(OwnReads, "_page", lambda *_: None)
    assert await redis("HSCAN", "h", 0) == [b"0", [b"new", b"1"]]
    assert len(listed) <= 129


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fill", "removal", "add", "read"),
    [
        ("HSET k", "DEL k", "HSET k {} 1", "HKEYS k"),
        ("ZADD k", "ZREMRANGEBYSCORE k 1 9999", "ZADD k 7 {}", "ZREVRANGEBYSCORE k 9999 1"),
    ],
    ids=["hash", "sorted set"],
)
async def test_only_the_first_reads_pass_over_removed_members(
    site, monkeypatch, fill, removal, add, read
):
    redis, examined, slice_of = site.connect(), [], slices.slice_of

    def counting(request, pairs, *arguments, **options):
        examined.extend(pairs)
        return slice_of(request, pairs, *arguments, **options)

    await redis(*fill.split(), *[word for number in range(5_000) for word in (number, number)])
    assert (await redis.pipeline(removal, add.format("a"), read))[-1] == [b"a"]
    monkeypatch.setattr(slices, "slice_of", counting)
    assert sorted((await redis.pipeline(add.format("b"), read))[-1]) == [b"a", b"b"]
    assert 0 < len(examined) < 2_500
