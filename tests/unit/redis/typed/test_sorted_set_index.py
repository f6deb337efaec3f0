"""How the index of a sorted set is repaired, and how readers skip its tombstones."""

import dataclasses

from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.redis.procedures.steps import sleep
from kvnode.redis.state.session import node_session
from kvnode.redis.typed.keys import TypedKey
from kvnode.redis.typed.sweeps import check, sweep
from kvnode.redis.typed.zsets import bounds
from kvnode.redis.typed.zsets.layout import INDEX, Scored, member_name
from kvnode.redis.values.headers import member_scan
from kvnode.runtime.clients.requests import Read, ScanRequest
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.typed.builders import run_job, stored_header, stored_members


async def opened(site):
    key = TypedKey(node_session(site.redis.host, "default"), b"k", KeyType.SORTED_SET, writes=True)
    await site.run_steps(key.open())
    return key


async def write(site, changes):
    """Write entries as a command would that then failed."""
    await site.run_steps((await opened(site)).write(changes))


async def index_of(site):
    session = node_session(site.redis.host, "default")
    page = await site.execute(member_scan(session, b"k", INDEX.prefix))
    return [each.removeprefix(MEMBER_MARK) for each in page.keys]


def record_requests(site, monkeypatch):
    """Return a list to which every request of the node's commands is added."""
    executor, requests = site.clients.executor, []
    start = executor.start

    def recording(some, *arguments, **options):
        requests.extend(some)
        return start(some, *arguments, **options)

    monkeypatch.setattr(executor, "start", recording)
    return requests


async def drain_the_head(redis):
    """Remove so many members at once that the bounds are narrowed. The lowest score is then 0."""
    numbers = range(-bounds.REMOVALS_PER_NARROWING, 3)
    await redis("ZADD", "k", *[word for n in numbers for word in (n, n)])
    assert await redis("ZREMRANGEBYSCORE", "k", "-inf", -1) == bounds.REMOVALS_PER_NARROWING


async def test_every_change_leaves_one_index_entry_for_each_member(site):
    lines = ["ZADD k 1 a 2 b 3 c 4 d", "ZADD k 5 a", "ZADD k 1 a", "ZINCRBY k 1 b"]
    lines += ["ZINCRBY k -1 b", "ZADD k GT 9 b", "ZREM k c", "ZADD k 0 e", "ZPOPMIN k"]
    await site.connect().pipeline(*lines)
    expected = [Scored(1, b"a"), Scored(4, b"d"), Scored(9, b"b")]
    assert await index_of(site) == [each.entry for each in expected]


async def test_a_reader_returns_a_moved_member_at_its_new_place_and_deletes_the_old_entry(site):
    redis, moved = site.connect(), Scored(3, b"a")
    await redis("ZADD", "k", 1, "a", 2, "b")
    await write(site, {member_name(b"a"): moved.value})
    assert await redis("ZRANGE", "k", 0, -1, "WITHSCORES") == [b"b", b"2", b"a", b"3"]
    while Scored(1, b"a").entry in await index_of(site):
        await site.run_steps(sleep(0.01))


async def test_an_entry_that_is_newer_than_its_member_is_skipped_and_left_to_a_sweep(site):
    redis, host, orphan = site.connect(), site.redis.host, Scored(0, b"b").entry
    await redis("ZADD", "k", 1, "a", 2, "b")
    cutoff_ms = host.wall_ms()
    await write(site, {orphan: b""})
    lines = ["ZRANGE k 0 0", "ZCOUNT k 0 9", "ZRANK k a"]
    assert await redis.pipeline(*lines) == [[b"a"], 2, 0]
    await run_job(site, check, b"k")
    assert (await stored_header(site, b"k")).sweep_due() is not None
    await site.run_steps(sweep(node_session(host, "default"), b"k", cutoff_ms))
    assert orphan in await index_of(site)
    await run_job(site, sweep, b"k")
    assert await index_of(site) == [Scored(1, b"a").entry, Scored(2, b"b").entry]
    await run_job(site, check, b"k")
    assert (await stored_header(site, b"k")).sweep_due() is None


async def test_a_reader_requests_a_sweep_for_an_entry_whose_member_is_overdue(site):
    redis, host = site.connect(), site.redis.host
    await redis("ZADD", "k", 1, "a")
    await write(site, {Scored(0, b"never written").entry: b""})
    host.limits = dataclasses.replace(host.limits, max_skew_ms=1)
    while (await stored_header(site, b"k")).sweep_due() is None:
        assert await redis("ZRANGE", "k", 0, -1) == [b"a"]


async def test_a_sweep_restores_a_missing_index_entry(site):
    redis = site.connect()
    await redis("ZADD", "k", 1, "a", 2, "b")
    await write(site, {Scored(1, b"a").entry: None})
    await run_job(site, check, b"k")
    await run_job(site, sweep, b"k")
    assert await redis("ZRANGE", "k", 0, -1) == [b"a", b"b"]


async def test_a_key_that_has_only_a_stale_entry_leaves_no_record(site):
    await write(site, {Scored(0, b"never written").entry: b""})
    assert await site.connect().pipeline("EXISTS k", "ZCARD k") == [0, 0]
    await site.run_steps(check(node_session(site.redis.host, "default"), b"k", 1 << 42))
    await run_job(site, sweep, b"k")
    assert await stored_members(site, b"k") == 0
    assert (await stored_header(site, b"k")).sweep_due() is None


def test_readers_begin_behind_the_removed_members(monkeypatch):
    async def test(site):
        redis = site.connect()
        await drain_the_head(redis)
        await redis("ZADD", "k", 3, 3)
        requests = record_requests(site, monkeypatch)
        lines = ["ZCARD k", "ZRANGE k 0 0", "ZREMRANGEBYSCORE k -inf -1", "ZPOPMIN k"]
        assert await redis.pipeline(*lines) == [4, [b"0"], 0, [b"0", b"0"]]
        starts = [each.start for each in requests if type(each) is ScanRequest]
        assert starts and min(starts) > MEMBER_MARK + Scored(-1, b"-1").entry

    monkeypatch.setattr(bounds, "BOUNDS_MS", 3_600_000)
    monkeypatch.setattr("random.Random.random", lambda _: 0.99)
    on_a_node(test)


async def test_a_member_that_is_added_among_the_removed_ones_is_found_at_once(site):
    redis = site.connect()
    for line in ("ZADD k -5 late", "ZINCRBY k -5 late"):
        await drain_the_head(redis)
        assert (await redis.pipeline(line, "ZPOPMIN k"))[1] == [b"late", b"-5"]


async def test_narrowing_does_not_hide_a_member_that_is_added_at_any_of_its_steps(site):
    redis, last = site.connect(), Scored(5, b"gone").entry

    def perform(step):
        return (yield step)

    for pause in range(3):
        await redis.pipeline("DEL k", "ZADD k 9 a")
        steps, result = bounds.narrow(await opened(site), last, is_from_top=False), None
        for number in range(3):
            if number == pause:
                await redis("ZADD", "k", 1, "late")
            result = await site.run_steps(perform(steps.send(result)))
        assert await redis("ZRANGE", "k", 0, -1) == [b"late", b"a"], pause


async def test_pipelined_adds_read_the_header_once(site, monkeypatch):
    redis = site.connect()
    requests = record_requests(site, monkeypatch)
    assert await redis.pipeline(*[f"ZADD k {n} m{n}" for n in range(20)]) == [1] * 20
    assert sum(type(each) is Read and each.with_header for each in requests) == 1
