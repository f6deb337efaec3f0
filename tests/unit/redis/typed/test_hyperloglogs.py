"""How HyperLogLogs are stored, deleted, exported and loaded."""

import asyncio

import pytest

from kvnode.cli.backup.folder import BackupFolder
from kvnode.core.versions.types.sketch import SKETCH, SketchState
from kvnode.core.writes.join import Join
from kvnode.redis.procedures.steps import sleep
from kvnode.redis.state.session import node_session
from kvnode.redis.typed import sketches
from kvnode.redis.typed.keys import member_key
from kvnode.redis.typed.sweeps import sweep
from kvnode.redis.values import hyperloglog
from kvnode.redis.values.headers import member_scan
from kvnode.runtime.clients.requests import Write
from tests.unit.cli.backup.builders import backup_after, restore
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.typed.builders import run_job, stored_header, stored_members


async def stored_rows(site, key):
    session = node_session(site.redis.host, "default")
    return (await site.execute(member_scan(session, key)._replace(is_bare=False))).rows


async def test_an_add_writes_only_if_a_register_rises_and_a_small_sketch_is_small(site):
    redis = site.connect()
    assert await redis.pipeline("PFADD k", "PFADD k", "PFCOUNT k") == [1, 0, 0]
    assert await redis.pipeline("PFADD k a b c", "TYPE k", "PFCOUNT k") == [1, b"string", 3]
    rows = await stored_rows(site, b"k")
    assert sum(len(row.value) for row in rows) < 20
    assert await redis.pipeline("PFADD k c a", "PFMERGE k k") == [0, b"OK"]
    assert await stored_rows(site, b"k") == rows


@pytest.mark.slow
async def test_concurrent_adds_to_a_new_key_count_as_consecutive_ones_do(site):
    lines = [[f"PFADD k {client}:{at}" for at in range(60)] for client in range(5)]
    await asyncio.gather(*[site.connect().pipeline(*each) for each in lines])
    redis = site.connect()
    await redis("PFADD", "one", *[line.split()[2] for each in lines for line in each])
    assert await redis("GET", "k") == await redis("GET", "one")
    assert await stored_members(site, b"k") == len(sketches.ALL_CHUNKS)


async def test_only_the_adds_after_a_deletion_or_an_expiry_count(site):
    redis = site.connect()
    for removal in ("DEL k", "PEXPIRE k 1") * 2:
        await redis("PFADD", "k", *range(500))
        await redis(*removal.split())
        while await redis("EXISTS", "k"):
            await site.run_steps(sleep(0.002))
        lines = ("PFCOUNT k", "PFADD k 7 new", "PFCOUNT k", "TTL k")
        assert await redis.pipeline(*lines) == [0, 1, 2, -1]
    assert await run_job(site, sweep, b"k") >= 6
    assert await run_job(site, sweep, b"k") == 0
    assert await stored_members(site, b"k") <= 2
    assert await redis("PFCOUNT", "k") == 2
    await redis("PFADD", "k", *range(20))
    assert await redis("PFCOUNT", "k") == 21


async def test_registers_from_before_a_deletion_that_arrive_late_never_count(site):
    redis = site.connect()
    await redis.pipeline("PFADD k a", "DEL k", "PFADD k b")
    before = (await stored_header(site, b"k")).cleared - 1
    late = Join.of(SKETCH, SketchState(0, {before: b"\5" * 2_048}))
    for number in sketches.ALL_CHUNKS:
        await site.execute(Write("default", member_key(b"p%c" % number), late, b"k"))
    assert await redis("PFCOUNT", "k") == 1
    assert [await run_job(site, sweep, b"k") for _ in range(2)] == [7, 0]
    assert await redis("PFCOUNT", "k") == 1


@pytest.mark.slow
async def test_get_returns_a_string_that_set_loads_with_its_ttl(site):
    redis = site.connect()
    for count, encoding in ((0, 1), (300, 1), (5_000, 0)):
        await redis("PFADD", "k", *range(count))
        text, expected = await redis.pipeline("GET k", "PFCOUNT k")
        assert (text[:4], text[4]) == (b"HYLL", encoding)
        await redis("SET", "copy", text, "EX", 1_000)
        assert await redis.pipeline("PFCOUNT copy", "PFADD copy") == [expected, 0]
        for key in ("k", "copy"):
            assert await redis("PFADD", key, *range(-500, 0)) == 1
        assert await redis("GET", "copy") == await redis("GET", "k") != text
        assert await stored_members(site, b"copy") == len(sketches.ALL_CHUNKS)
        assert 900 < await redis("TTL", "copy") <= 1_000
        await redis("DEL", "k")


async def test_a_string_that_is_no_hyperloglog_is_refused_and_kept(site):
    redis, empty = site.connect(), hyperloglog.to_string(bytes(hyperloglog.REGISTERS))
    cases = {
        b"text": "WRONGTYPE Key", b"HYLL\0" + bytes(99): "WRONGTYPE Key",
        bytes(2 << 20): "WRONGTYPE Key", empty + b"\0": "INVALIDOBJ", empty[:-1]: "INVALIDOBJ",
    }  # fmt: skip
    for text, error in cases.items():
        await redis("SET", "k", text)
        for reply in await redis.pipeline("PFADD k a", "PFCOUNT k", "PFMERGE to k"):
            assert reply.text.startswith(error)
        assert await redis.pipeline("GET k", "EXISTS to") == [text, 0]


def test_any_registers_survive_the_string_format_and_have_an_estimate(rng):
    for value, count in ((32, 900), (33, 1), (51, hyperloglog.REGISTERS), (63, 9_000)):
        registers = bytearray(hyperloglog.REGISTERS)
        for index in rng.sample(range(len(registers)), count):
            registers[index] = value
        assert hyperloglog.from_string(hyperloglog.to_string(bytes(registers))) == registers
        assert 0 < hyperloglog.estimate(bytes(registers)) < 2**63


def test_a_hundred_thousand_visitors_are_counted_within_two_percent():
    registers = bytearray(hyperloglog.REGISTERS)
    for number in range(100_000):
        index, value = hyperloglog.register_of(b"visitor:%d" % number)
        registers[index] = max(registers[index], value)
    assert 98_000 < hyperloglog.estimate(bytes(registers)) < 102_000


def test_a_restored_hyperloglog_and_counting_field_go_on_counting(tmp_path):
    history = ["PFADD k old", "HINCRBY h f 9", "DEL k h", "PFADD k a b", "HINCRBY h f 2"]
    records = backup_after(history)

    async def test(site):
        await restore(site, BackupFolder(tmp_path), records)
        redis = site.connect()
        assert await redis.pipeline("PFCOUNT k", "PFADD k a", "HINCRBY h f 1") == [2, 0, 3]
        for key in ("k", "expected"):
            await redis("PFADD", key, "a", "b", *range(100))
        assert await redis("GET", "k") == await redis("GET", "expected")

    on_a_node(test)
