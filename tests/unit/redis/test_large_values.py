"""Redis strings that are stored in parts, or that begin with the reserved mark."""

from __future__ import annotations

import pytest

from kvnode.core.messages.scans import ScanDetail
from kvnode.core.writes.put import Delete, Put
from kvnode.redis.values import stored as stored_values
from kvnode.runtime.clients.requests import Read, ScanRequest, Write
from kvproto.formats.parts import MARK, PART_BYTES, Manifest, card_of, is_part_key, split, whole

LIMIT = 100
LARGE = bytes(range(251)) * 5
"""It needs 13 parts, which are more than a command reads at a time."""


async def stored(site, key):
    return (await site.execute(Read("", key))).value


@pytest.mark.site(value_bytes=LIMIT)
async def test_a_value_above_the_limit_is_stored_as_kvnode_load_stores_it(site):
    redis = site.connect()
    await redis.pipeline(("SET", "k", LARGE, "EX", 1_000), ("SET", "fits", LARGE[1:101]))
    assert await stored(site, b"fits") == LARGE[1:101]
    manifest = split(await stored(site, b"k"))
    parts = [await site.execute(Read("", name)) for name in manifest.keys(b"k")]
    assert b"".join(part.value for part in parts) == LARGE
    assert {part.expires_ms for part in parts} == {0}
    card = card_of(await stored(site, manifest.card(b"k")))
    assert (card.key, card.count, manifest.is_standard) == (b"k", 13, True)
    assert await redis("DBSIZE") == 2


@pytest.mark.parametrize("was_a_counter", [False, True], ids=["new key", "former counter"])
@pytest.mark.site(value_bytes=LIMIT)
async def test_every_command_works_on_the_content_of_a_large_value(site, was_a_counter):
    redis, size = site.connect(), len(LARGE)
    await redis.pipeline(*["INCR k", "DEL k"] * was_a_counter)
    for command, expected in [
        (("SETNX", "k", LARGE), 1), ("SETNX k small", 0), ("GET k", LARGE),
        ("MGET k none", [LARGE, None]), ("STRLEN k", size), ("GETEX k EX 1000", LARGE),
        ("GETRANGE k 99 1000", LARGE[99:1001]), ("GETRANGE k -3 -1", LARGE[-3:]),
        ("APPEND k !", size + 1), ("SETRANGE k 0 ?", size + 1), ("COPY k a", 1),
        ("RENAME a b", b"OK"), ("PERSIST b", 1), ("GETDEL b", b"?" + LARGE[1:] + b"!"),
        (("MSET", "k", LARGE), b"OK"), ("GETSET k small", LARGE), ("SETRANGE k 500 x", 501),
        ("GET k", b"small".ljust(500, b"\0") + b"x"),
    ]:  # fmt: skip
        assert await redis.pipeline(command) == [expected], command[:2]
    assert (await redis("INCR k")).text == "ERR value is not an integer or out of range"
    assert (await redis("INCRBYFLOAT k 1")).text == "ERR value is not a valid float"
    assert site.redis.host.large_bytes == 0


@pytest.mark.site(value_bytes=LIMIT)
async def test_a_value_with_the_reserved_mark_is_returned_unchanged_and_forges_nothing(site):
    redis = site.connect()
    await redis("SET", "k", LARGE)
    manifest = await stored(site, b"k")
    for value in (manifest, MARK, whole(MARK), MARK.ljust(LIMIT, b"x")):
        for writes in (
            [("SET", "k", value)],
            [("MSET", "k", value)],
            [("SET", "k", value, "XX")],
            [("SET", "k", value[:3]), ("APPEND", "k", value[3:])],
        ):
            replies = await redis.pipeline(*writes, "GET k", "STRLEN k")
            assert replies[-2:] == [value, len(value)]


async def test_values_of_other_clients_that_only_resemble_a_manifest_are_returned_unchanged(site):
    for value in (MARK + b"x", Manifest(size=3, part_bytes=1, name=bytes(32)).encoded()):
        await site.execute(Write("", b"k", Put(value)))
        assert await site.connect().pipeline("GET k", "STRLEN k") == [value, len(value)]


@pytest.mark.parametrize(
    ("damage", "cause"),
    [(Delete(), "missing"), (Put(b"x"), "wrong length"), (Put(bytes(LIMIT)), "checksum")],
)
@pytest.mark.site(value_bytes=LIMIT)
async def test_a_damaged_large_value_is_an_error_and_can_be_replaced(site, damage, cause):
    redis = site.connect()
    await redis("SET", "k", LARGE)
    await site.execute(Write("", split(await stored(site, b"k")).part(b"k", 9), damage))
    for reply in await redis.pipeline("GET k", "GETDEL k", "RENAME k j"):
        assert cause in reply.text
    assert await redis.pipeline("SET k new XX", "GET k") == [b"OK", b"new"]


@pytest.mark.parametrize("options", [(), ("NX",)])
@pytest.mark.site(value_bytes=LIMIT)
async def test_a_flush_after_the_parts_leaves_no_manifest_without_them(site, options, monkeypatch):
    write_parts = stored_values._write_parts

    def then_flush(session, parts):
        monkeypatch.undo()
        yield from write_parts(session, parts)
        yield site.connect()("FLUSHDB")

    monkeypatch.setattr(stored_values, "_write_parts", then_flush)
    refusal, count = await site.connect().pipeline(("SET", "k", LARGE, *options), "EXISTS k")
    assert (refusal.code, count) == ("ERR", 0)


async def test_a_value_above_the_size_of_a_reply_is_read_in_ranges(site):
    redis, size = site.connect(), site.limits.client_bytes + 1
    manifest = Manifest(size=size, part_bytes=PART_BYTES, name=bytes(32))
    await site.execute(Write("", b"k", Put(manifest.encoded())))
    await site.execute(Write("", manifest.part(b"k", manifest.count - 1), Put(b"z")))
    assert "GETRANGE" in (await redis("GET k")).text
    assert await redis.pipeline("STRLEN k", "GETRANGE k -1 -1") == [size, b"z"]


@pytest.mark.site(value_bytes=LIMIT)
async def test_the_memory_for_large_values_is_limited(site):
    redis = site.connect()
    await redis("SET", "k", LARGE)
    site.redis.host.large_bytes = site.limits.clients_bytes - len(LARGE)
    first, second = await redis.pipeline("GET k", "GET k")
    assert (first, second.code) == (LARGE, "TRYAGAIN")


@pytest.mark.site(client_bytes=4 << 20)
async def test_the_reply_of_mget_is_limited(site):
    redis = site.connect()
    await redis("SETRANGE", "k", 900_000, "x")
    assert "read fewer keys" in (await redis("MGET k k k k k")).text


@pytest.mark.parametrize(
    "commands",
    [
        [("SET", "k", LARGE, "NX")],
        [("SET", "k", LARGE, "NX", "GET")],
        [("SET", "absent", LARGE, "XX")],
        ["COPY other k"],
        ["WATCH k", "MULTI", "APPEND k a", "APPEND k b", "APPEND k c", "EXEC"],
    ],
)
@pytest.mark.site(value_bytes=LIMIT)
async def test_a_command_leaves_no_parts_of_a_value_that_it_has_not_stored(site, commands):
    async def hidden_keys():
        rows = (await site.execute(ScanRequest("default", ScanDetail.RECORDS))).keys
        return {key for key in rows if is_part_key(key) and await stored(site, key) is not None}

    redis = site.connect()
    await redis.pipeline(("SET", "k", LARGE), ("SET", "other", LARGE))
    before = await hidden_keys()
    await redis.pipeline(*commands)
    manifest = split(await stored(site, b"k"))
    assert await hidden_keys() == before | {*manifest.keys(b"k"), manifest.card(b"k")}
    assert (await redis("GET k")).startswith(LARGE)
