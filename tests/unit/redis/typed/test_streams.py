"""The ids, the trimming and the readers of streams."""

import asyncio

from kvnode.redis.state.session import node_session
from kvnode.redis.typed import stream_entries
from kvnode.redis.typed.stream_entries import Stream, encode_fields, entry_name, id_text
from kvnode.redis.typed.stream_writes import SEQUENCES_PER_HOME, NewId, next_id
from tests.unit.redis.builders import on_a_node


def ids_of(entries):
    return [each[0] for each in entries]


async def store_as_another_home(site, entry_id):
    stream = Stream(node_session(site.redis.host, "default"), b"k", writes=True)
    await site.run_steps(stream.open())
    entry = {entry_name(entry_id, 77): encode_fields([b"from", b"afar"])}
    await site.run_steps(stream.key.write(entry))


async def test_concurrent_adds_get_rising_ids_and_a_blocked_reader_misses_none(site):
    async def follow(redis):
        seen = [b"0"]
        while len(seen) <= 30:
            seen += ids_of((await redis("XREAD", "BLOCK", 0, "STREAMS", "k", seen[-1]))[0][1])
        return seen[1:]

    adds = [site.connect().pipeline(*["XADD k * f v"] * 10) for _ in range(3)]
    *added, first, second = await asyncio.gather(
        *adds, follow(site.connect()), follow(site.connect())
    )
    ids = {each for some in added for each in some}
    assert first == second == sorted(ids, key=lambda each: [*map(int, each.split(b"-"))])
    assert len(ids) == 30


async def test_an_emptied_stream_exists_and_keeps_its_last_id(site):
    redis = site.connect()
    for emptying in ("XDEL k 5-1", "XTRIM k MAXLEN 0", "XTRIM k MINID 9"):
        lines = {
            "XADD k NOMKSTREAM * f v": None, "XADD k 5-1 f v": b"5-1", emptying: 1,
            "XLEN k": 0, "TYPE k": b"stream", "XADD k NOMKSTREAM 5-* f v": b"5-2", "DEL k": 1,
        }  # fmt: skip
        assert await redis.pipeline(*lines) == list(lines.values())


async def test_ranges_have_partial_and_exclusive_bounds(site):
    redis = site.connect()
    await redis.pipeline(*[f"XADD k MAXLEN 4 {n // 2}-{n % 2} f {n}" for n in range(1, 7)])
    assert ids_of(await redis("XRANGE", "k", "-", "+")) == [b"1-1", b"2-0", b"2-1", b"3-0"]
    assert ids_of(await redis("XRANGE", "k", "2", "2")) == [b"2-0", b"2-1"]
    assert await redis("XREVRANGE", "k", "(3-0", "-", "COUNT", 1) == [[b"2-1", [b"f", b"5"]]]
    assert await redis("XREAD", "STREAMS", "k", "$") is None
    assert "equal or smaller" in (await redis("XADD", "k", "3-0", "f", "v")).text


def test_two_homes_choose_different_ids_in_the_same_millisecond():
    for last_id in (0, 100 << 64 | 3, 500 << 64):
        ids = {next_id(last_id, NewId(), 100, n * SEQUENCES_PER_HOME) for n in (0, 2, 3)}
        assert len(ids) == 3 and min(ids) > last_id
    assert id_text(next_id(100 << 64 | 3, NewId(), 100, 0)) == b"100-4"


async def test_another_home_does_not_overwrite_an_entry_with_the_same_id(site):
    redis = site.connect()
    await redis("XADD", "k", "0-7", "from", "here")
    await store_as_another_home(site, 7)
    assert [each[1][1] for each in await redis("XRANGE", "k", "-", "+")] == [b"here", b"afar"]


def test_a_late_entry_below_the_head_is_trimmed_once_the_head_is_verified(monkeypatch):
    async def test(site):
        redis = site.connect()
        await redis.pipeline("XADD k 0-5 f v", "XADD k MAXLEN 1 0-6 f v")
        await store_as_another_home(site, 2)
        assert await redis("XLEN", "k") == 1
        monkeypatch.setattr(stream_entries, "HEAD_MS", 0)
        assert await redis.pipeline("XTRIM k MAXLEN 1", "XLEN k") == [1, 1]

    monkeypatch.setattr(stream_entries, "HEAD_MS", 3_600_000)
    on_a_node(test)
