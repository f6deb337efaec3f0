"""The replies of the commands on sorted sets, compared with a sorted list."""

import asyncio

import pytest

from kvnode.redis.execution.dispatch import waves_of
from kvnode.redis.protocol.replies import CommandError, float_text
from kvnode.redis.state.session import node_session
from kvnode.redis.typed.zsets.layout import Scored, score_in, tie_of
from kvnode.redis.typed.zsets.reads import CHECKED_ENTRIES
from tests.support.clients.resp import Error

LONG = b"m" * 300


def arguments_of(members):
    return [word for score, member in members for word in (repr(score), member)]


def names_of(members):
    return [member for _, member in members]


def mixed_members(rng, count):
    """Return sorted members with few scores, of which half share their first 256 bytes."""
    names = [(LONG if number % 2 else b"") + b"%d" % number for number in range(count)]
    return sorted((rng.choice((-1.5, 0.0, 7.0)), name) for name in names)


def between(members, start, stop):
    start, stop = (each + len(members) if each < 0 else each for each in (start, stop))
    return members[max(start, 0) : max(stop + 1, 0)]


def test_index_entries_sort_by_score_and_member_except_within_a_tie(rng):
    scores = (float("-inf"), -1e300, -1.5, -5e-324, 0.0, 5e-324, 2.0, 1e300, float("inf"))
    stems = (b"", b"\0" * 127, b"a" * 254)
    members = {
        Scored(rng.choice(scores), rng.choice(stems) + bytes(rng.choices(b"\0\1\2\xff", k=size)))
        for size in range(5)
        for _ in range(400)
    }
    entries = [tie_of(each.entry) or each.entry for each in sorted(members)]
    assert entries == sorted(entries)
    assert all(score_in(each.value) == each.score for each in members)


@pytest.mark.parametrize(
    "text",
    [
        "0", "-0", "3", "-1.5", "0.1", "inf", "-inf", "1000000000000000000", "1e+19", "1.5e+300",
        "12345678901234567000", "0.00001", "1e-7", "0.0012345678", "1.2345678e-5", "5e-324",
        "1234.5678901", "1700000000.123456", "1.7000000001234567e+9",
    ],
)  # fmt: skip
def test_a_score_is_printed_as_redis_7_2_prints_it(text):
    assert float_text(float(text)) == text.encode()


@pytest.mark.slow
async def test_ranks_and_ranges_are_right_among_members_with_a_long_common_prefix(site, rng):
    redis, members = site.connect(), mixed_members(rng, 3 * CHECKED_ENTRIES)
    assert await redis("ZADD", "k", *arguments_of(members)) == len(members)
    ranks = [0, 1, 5, 70, 100, 191, 192, 500, -1, -2, -70, -100, -192, -500]
    for _ in range(25):
        start, stop = rng.choices(ranks, k=2)
        for name, ordered in (("ZRANGE", members), ("ZREVRANGE", members[::-1])):
            expected = names_of(between(ordered, start, stop))
            assert await redis(name, "k", start, stop) == expected, (name, start, stop)
    for rank in rng.sample(range(len(members)), 12):
        assert await redis("ZRANK", "k", members[rank][1]) == rank
        assert await redis("ZREVRANK", "k", members[-1 - rank][1]) == rank
    above = [each for each in members if each[0] > -1.5]
    assert await redis("ZCOUNT", "k", "(-1.5", "+inf") == len(above)
    reply = await redis("ZRANGEBYSCORE", "k", "(-1.5", 7, "LIMIT", 66, 9)
    assert reply == names_of(above[66:75])
    assert await redis("ZREMRANGEBYRANK", "k", 3, -21) == len(members) - 23
    assert await redis("ZRANGE", "k", 0, -1) == names_of(members[:3] + members[-20:])


@pytest.mark.slow
async def test_ranges_of_members_may_begin_and_end_among_long_members(site, rng):
    redis, names = site.connect(), sorted(names_of(mixed_members(rng, 150)))
    await redis("ZADD", "k", *arguments_of((0, each) for each in names))
    for low, high in ((3, 140), (80, 149), (90, 95), (0, 10)):
        bounds = b"(" + names[low], b"[" + names[high]
        expected = names[low + 1 : high + 1]
        assert await redis("ZRANGEBYLEX", "k", *bounds) == expected
        assert await redis("ZLEXCOUNT", "k", *bounds) == len(expected)
        reply = await redis("ZREVRANGEBYLEX", "k", *bounds[::-1], "LIMIT", 2, 3)
        assert reply == expected[::-1][2:5]


async def test_a_range_of_members_also_works_if_the_scores_differ(site):
    redis = site.connect()
    await redis("ZADD", "k", *arguments_of((n, f"{n:03}") for n in range(2 * CHECKED_ENTRIES)))
    lines = ["ZRANGEBYLEX k (009 [011", "ZLEXCOUNT k [005 (100", "ZREMRANGEBYLEX k (125 +"]
    assert await redis.pipeline(*lines) == [[b"010", b"011"], 95, 2]


async def test_conditions_decide_which_scores_change(site):
    lines = {
        "ZADD k XX 1 a": 0, "EXISTS k": 0, "ZADD k NX 1 a 2 b 3 a": 2,
        "ZADD k GT CH 0 a 5 b": 1,
        "ZADD k LT INCR 1 a": None, "ZINCRBY k 0.5 a": b"1.5", "ZADD k CH 1 c 2 c": 2,
        "ZINCRBY k inf c": b"inf", "ZMSCORE k a b x": [b"1.5", b"5", None],
        "ZRANK k b WITHSCORE": [1, b"5"], "ZRANGE k 0 -1": [b"a", b"b", b"c"],
    }  # fmt: skip
    redis = site.connect()
    assert await redis.pipeline(*lines) == list(lines.values())
    assert "NaN" in (await redis("ZINCRBY", "k", "-inf", "c")).text


@pytest.mark.slow
async def test_concurrent_increments_add_up_and_concurrent_pops_share_no_member(site):
    clients = [site.connect() for _ in range(4)]
    await asyncio.gather(*[each.pipeline(*["ZINCRBY k 1 a"] * 5) for each in clients])
    assert await clients[0]("ZPOPMAX", "k") == [b"a", b"20"]
    await clients[0]("ZADD", "k", *arguments_of((n, n) for n in range(50)))
    lines = ["ZPOPMIN k 18", "ZPOPMAX k 18", "ZPOPMIN k 10", "ZPOPMAX k 10"]
    replies = await asyncio.gather(*map(lambda c, line: c(*line.split()), clients, lines))
    assert sorted(int(each) for reply in replies for each in reply[::2]) == list(range(50))
    assert await clients[0]("EXISTS", "k") == 0


async def test_a_blocked_pop_gets_the_member_that_is_added_later(site):
    waiting = asyncio.ensure_future(site.connect()("BZPOPMIN", "other", "k", 0))
    await site.connect().pipeline("ZCARD k", "ZCARD k", "ZADD k 3 a")
    assert await waiting == [b"k", b"a", b"3"]


async def test_sorted_sets_combine_with_sets_and_replace_the_destination(site):
    lines = {
        "ZADD a 1 x 2 y": 2, "SADD b y z": 2, "SET d text": b"OK",
        "ZUNIONSTORE d 2 a b WEIGHTS 2 10": 3,
        "ZRANGE d 0 -1 WITHSCORES": [b"x", b"2", b"z", b"10", b"y", b"14"],
        "ZINTER 2 d a AGGREGATE MIN WITHSCORES": [b"x", b"1", b"y", b"2"],
        "ZDIFFSTORE d 2 d a": 1, "ZRANGESTORE a d 5 9": 0, "EXISTS a": 0,
    }  # fmt: skip
    assert await site.connect().pipeline(*lines) == list(lines.values())


async def test_a_member_that_is_too_large_is_refused_before_any_write(site):
    redis, members = site.connect(), [(n, n) for n in range(200)]
    reply = await redis("ZADD", "k", *arguments_of(members), 1, b"x" * site.limits.value_bytes)
    size = site.limits.value_bytes
    assert isinstance(reply, Error) and f"at most {size - 8:,} bytes, got {size:,}" in reply.text
    assert await redis("EXISTS", "k") == 0


async def test_a_pipeline_of_large_adds_is_divided_so_that_it_cannot_overload_the_node(site):
    session = node_session(site.redis.host, "default")
    adds = [
        [b"ZADD", b"k", *(word for n in range(100) for word in (b"1", b"%d:%d" % (each, n)))]
        for each in range(256)
    ]
    widest = max(len(wave.calls) for wave in waves_of(session, adds))
    assert 1 < widest < site.limits.operations_waiting // 8 // 100


async def test_a_pop_returns_its_member_although_the_index_entry_cannot_be_deleted(
    site, monkeypatch
):
    def refuse(*_, **__):
        raise CommandError("this node coordinates no requests", "NOREPLICAS")

    redis = site.connect()
    await redis("ZADD", "k", 1, "a", 2, "b")
    with monkeypatch.context() as patch:
        patch.setattr("kvnode.redis.values.buffer.commit", refuse)
        assert await redis("ZPOPMIN", "k") == [b"a", b"1"]
    assert await redis("ZRANGE", "k", 0, -1) == [b"b"]
