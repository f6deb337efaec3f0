"""A push counts once however often it is repeated, and keeps its place among the others."""

import asyncio
import os
from dataclasses import replace

import pytest

from kvnode.core.jobs.summaries.cache import SummaryCache
from kvnode.redis.procedures.steps import wait
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state import list_entries
from kvnode.redis.typed.lists import passes, pushes, storing
from kvnode.runtime.clients.requests import Read, ScanRequest, Write
from kvproto import kv_pb2 as pb
from tests.unit.redis.grpc_streams import Call, in_ms, talking, values
from tests.unit.redis.typed.homes import at_home, record_requests, replace_home, stall
from tests.unit.runtime.builders import until

HOUR_MS = 3_600_000
pytestmark = pytest.mark.usefixtures("no_passes")


def now(site):
    host = site.redis.host
    return host.clock.tick(host.wall_ms())


def push(site, talk, command, position=0):
    return Call(site, talk, command, position=position or now(site))


async def items(site):
    length, found = await site.connect().pipeline("LLEN k", "LRANGE k 0 -1")
    assert length == len(found)
    return b"".join(found).decode()


@pytest.mark.parametrize("has_new_home", [False, True])
@pytest.mark.parametrize(
    ("command", "meanwhile", "expected"),
    [
        ("RPUSH k b c", "LLEN k", "abc"), ("LPUSH k b c", "LLEN k", "cba"),
        ("RPUSH k b c", "RPUSH k d", "abcd"), ("RPUSH k b c", "RPOP k", "ab"),
        ("LPUSH k b c", "LPOP k 3", ""), ("RPUSH k b c", "LREM k 1 b", "ac"),
        ("RPUSH k b c", "LSET k 1 x", "axc"), ("RPUSH k b c", "LTRIM k 0 0", "a"),
        ("RPUSH k b c", "DEL k", ""), ("RPUSH k b c", "LMOVE k m RIGHT LEFT", "ab"),
    ],
)  # fmt: skip
async def test_a_retry_adds_nothing_whatever_has_become_of_its_items(
    site, command, meanwhile, expected, has_new_home
):
    async with talking(site) as talk:
        await talk("RPUSH k a")
        assert await (call := push(site, talk, command))() == 3
        await talk(meanwhile)
        if has_new_home:
            await replace_home(site)
        assert isinstance(await call(), int)
        assert await items(site) == expected


async def test_a_retry_of_a_push_of_several_commits_stores_only_what_is_missing(site, monkeypatch):
    monkeypatch.setattr(storing, "ITEMS_PER_COMMIT", 2)
    async with talking(site) as talk:
        await (call := push(site, talk, "RPUSH k a b c"))()
        assert values(await talk("LPOP k")) == [b"a"]
        call._command = "RPUSH k a b c d e"
        assert (await call(), await items(site)) == (5, "bcde")


@pytest.mark.parametrize(
    ("meanwhile", "expected"), [("LPOP k 2", "bd"), ("DEL k", "bd"), ("LLEN k", "abcd")]
)
async def test_an_item_whose_first_attempt_was_lost_is_not_hidden(site, meanwhile, expected):
    async with talking(site) as talk:
        await talk("RPUSH k a")
        call = Call(site, talk, "RPUSH k b", position=now(site), number=1)
        await talk("RPUSH k c", meanwhile, "RPUSH k d")
        await call()
        assert await items(site) == expected
        assert values(await talk("LPOP k")) == [expected[0].encode()]


@pytest.mark.parametrize(
    ("earlier", "clock_error_ms", "expected"),
    [("RPUSH k a", -5_000, "abc"), ("DEL k", -5_000, "bc"), ("RPUSH k a", 5_000, "abc")],
)
async def test_a_client_with_a_wrong_clock_gets_a_position_after_all_that_has_ended(
    site, earlier, clock_error_ms, expected
):
    async with talking(site) as talk:
        await talk(earlier)
        call = push(site, talk, "RPUSH k b", in_ms(site, clock_error_ms))
        assert (await call(), await items(site)) == ("TRYAGAIN", expected[:-2])
        call._attempt.MergeFrom(pb.Attempt(position=call.response.position, is_position_final=True))
        call._attempt.number = 0
        assert await call() == len(expected) - 1
        await talk("RPUSH k c")
        assert await items(site) == expected


@pytest.mark.parametrize("ahead_ms", [5_000, HOUR_MS])
@pytest.mark.parametrize("lines", [["RPUSH k b c"], ["MULTI", "RPUSH k b c", "EXEC"]], ids=len)
async def test_a_push_follows_an_item_from_a_node_with_a_fast_clock(site, ahead_ms, lines):
    name = list_entries.position(in_ms(site, ahead_ms), True, os.urandom(8))
    await at_home(site, storing.list_put, b"k", name, b"%d" % now(site), b"a")
    assert (await site.connect().pipeline(*lines))[-1] in (3, [3])
    assert await items(site) == "abc"


@pytest.mark.parametrize("name", ["RPUSH", "LPUSH"])
async def test_the_length_of_a_push_ends_at_its_items_although_a_later_push_arrived_first(
    site, name
):
    async with talking(site) as talk:
        earlier = push(site, talk, f"{name} k a b")
        resume = await stall(site, f"{name} k c", lambda each: type(each) is Write)
        assert (await earlier(), await resume()) == (2, 3)
        assert await items(site) == ("abc" if name == "RPUSH" else "cba")


async def test_pushes_that_begin_at_the_same_time_do_not_mix_their_items(site):
    async with talking(site) as talk:
        position = now(site)
        for line in ("RPUSH k a b c", "RPUSH k d e f"):
            await Call(site, talk, line, position=position, is_position_final=True)()
        assert await items(site) in ("abcdef", "defabc")


async def test_a_first_attempt_reads_no_item(site):
    async with talking(site) as talk:
        requests = record_requests(site)
        await push(site, talk, "RPUSH k a b c")()
        await site.connect().pipeline("RPUSH k d e", "MULTI", "DEL k", "RPUSH k f g", "EXEC")
        assert not [each for each in requests if type(each) is Read and each.collection]


async def test_a_node_repeats_the_push_of_a_redis_client_whose_home_does_not_respond(
    site, monkeypatch
):
    def lose_response(*arguments):
        yield from storing.store(*arguments)
        raise CommandError("the home did not respond", "UNCERTAIN")

    monkeypatch.setattr(pushes, "store", lose_response)
    assert await site.connect().pipeline("RPUSH k a b", "LPUSH k c") == [2, 3]
    assert await items(site) == "cab"


async def test_a_push_needs_a_position_with_its_call_id(site):
    async with talking(site) as talk:
        for position in (0, 1 << 63):
            attempt = pb.Attempt(call_id=os.urandom(8), began=now(site), position=position)
            response = await talk("RPUSH k a", until=in_ms(site, 9_000), attempt=attempt)
            assert response.failure.code == pb.INVALID_REQUEST


# ---- while a new home counts a long list -------------------------------------------------------

BACKLOG = 600


@pytest.fixture
def stall_count(monkeypatch):
    """Return a function that stops every pass after a page, and returns one that lets it end."""
    may_end, page = asyncio.Event(), passes.TypedKey.page

    class SlowKey(passes.TypedKey):
        def page(self, *arguments):
            yield from wait(may_end.wait())
            return (yield from page(self, *arguments))

    def slow_down():
        monkeypatch.setattr(passes, "TypedKey", SlowKey)
        monkeypatch.setattr(passes, "SHORT_PASS_MS", 0)
        return may_end.set

    return slow_down


@pytest.mark.parametrize(("add", "take"), [("RPUSH", "LPOP"), ("LPUSH", "RPOP")])
async def test_a_queue_serves_before_its_backlog_is_counted(site, stall_count, add, take):
    redis = site.connect()
    await redis(add, "k", *range(BACKLOG))
    await redis(take, "k", 10)
    await replace_home(site)
    let_count_end, requests = stall_count(), record_requests(site)
    async with talking(site) as talk:
        assert await push(site, talk, f"{add} k new")() == BACKLOG - 9
    move = f"LMOVE k m {'LEFT' if take == 'LPOP' else 'RIGHT'} LEFT"
    replies = await redis.pipeline(
        f"{take} k", f"B{take} k 1", move, "EXISTS k", "MULTI", f"{take} k", f"{add} k x", "EXEC"
    )
    assert replies[:4] + replies[-1] == [b"10", [b"k", b"11"], b"12", 1, b"13", BACKLOG - 12]
    scanned = [x.limit for x in requests if type(x) is ScanRequest and x.collection == b"k"]
    assert sum(scanned) < BACKLOG
    let_count_end()
    assert await redis("LLEN", "k") == BACKLOG - 12


@pytest.mark.parametrize("pushed_since", [0, 200])
async def test_a_retried_pop_finds_its_claim_before_the_list_is_counted(
    site, stall_count, pushed_since
):
    async with talking(site) as talk:
        await talk(["LPUSH", "k", *range(BACKLOG)])
        assert await (call := Call(site, talk, "RPOP k"))() == b"0"
        if pushed_since:
            await talk(["RPUSH", "k", *["later"] * pushed_since])
        await replace_home(site)
        let_count_end = stall_count()
        assert await call() == b"0"
        let_count_end()


async def test_a_list_that_is_emptied_before_it_is_counted_loses_its_ttl(site, stall_count):
    redis = site.connect()
    await redis.pipeline(("RPUSH", "k", *range(200)), "EXPIRE k 900")
    await replace_home(site)
    let_count_end = stall_count()
    assert len(await redis("RPOP", "k", 199)) == 199
    assert await redis("TTL", "k") > 0
    assert await redis("RPOP", "k") == b"0"
    let_count_end()
    assert await redis.pipeline("RPUSH k a", "TTL k") == [1, -1]


async def test_the_length_during_a_count_omits_the_items_of_a_deleted_list(site, stall_count):
    redis = site.connect()
    await redis("RPUSH", "k", *range(BACKLOG))
    await replace_home(site)
    let_count_end = stall_count()
    async with talking(site) as talk:
        assert await push(site, talk, "RPUSH k old")() == BACKLOG + 1
        await redis("DEL", "k")
        await asyncio.sleep(0.002)  # A delete covers its whole millisecond.
        assert await push(site, talk, "RPUSH k new")() == 1
    let_count_end()


async def test_a_push_without_summaries_waits_for_the_count_and_lets_pops_pass(
    site, stall_count, monkeypatch
):
    monkeypatch.setattr(SummaryCache, "answer", lambda *_: None)
    redis = site.connect()
    await redis("RPUSH", "k", *range(BACKLOG))
    await replace_home(site)
    site.redis.host.limits = replace(site.redis.host.limits, timeout_ms=HOUR_MS)
    let_count_end, requests = stall_count(), record_requests(site)
    pushing = asyncio.ensure_future(site.connect()("RPUSH", "k", "new"))
    await until(lambda: any(type(each) is ScanRequest and each.is_reverse for each in requests))
    assert (await redis("LPOP", "k"), pushing.done()) == (b"0", False)
    let_count_end()
    assert await pushing == BACKLOG


@pytest.mark.parametrize(
    ("command", "expected"),
    [("LLEN k", BACKLOG - 1), ("LINDEX k 0", b"1"), ("LREM k 1 7", 1), ("LTRIM k 0 9", b"OK")],
)
async def test_a_command_waits_for_the_count_without_holding_up_the_pops(
    site, stall_count, command, expected
):
    redis = site.connect()
    await redis("RPUSH", "k", *range(BACKLOG))
    await replace_home(site)
    let_count_end, requests = stall_count(), record_requests(site)
    waiting = asyncio.ensure_future(site.connect()(command))
    await until(lambda: any(type(each) is ScanRequest for each in requests))
    assert (await redis("LPOP", "k"), waiting.done()) == (b"0", False)
    let_count_end()
    assert await waiting == expected


@pytest.mark.parametrize("is_alternating", [False, True])
async def test_a_home_that_returns_to_a_long_list_finds_the_pushes_of_the_other_home(
    site, is_alternating
):
    redis, host = site.connect(), site.redis.host
    await redis("RPUSH", "k", "b")
    old = await replace_home(site)
    await redis.pipeline("RPUSH k c", "LPUSH k a")
    await replace_home(site)
    host.lists = old
    with old.use("default", b"k") as memory:
        memory.pass_took_ms, memory.passed_ms = HOUR_MS, host.wall_ms()
        memory.recounted_ms = host.wall_ms() if is_alternating else 0
    assert await redis("LRANGE", "k", 0, -1) == [b"a", b"b", b"c"]
    assert await redis("RPUSH", "k", "d") == 4
    assert await redis("LLEN", "k") == 4
