"""SCAN, KEYS, DBSIZE and RANDOMKEY on a single node."""

import pytest

from kvnode.core.ring.rights import Right, Role
from kvnode.redis.commands import scans
from kvproto.formats.token import token_bytes
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.users import connect_as_user

KEYS = sorted(b"%b:%d" % (kind, number) for kind in (b"a", b"b", b"c") for number in range(40))


async def filled(site, keys=KEYS):
    db = site.connect()
    await db.pipeline(*(("SET", key, "v") for key in keys))
    return db


async def scan_all(db, *options):
    """Return the sorted keys of a complete scan, and its cursors."""
    found, cursors, cursor = [], [], 0
    while True:
        text, page = await db("SCAN", cursor, *options)
        found += page
        if not (cursor := int(text)):
            return sorted(found), cursors
        cursors.append(cursor)


async def test_empty_database_has_no_keys(site):
    db = site.connect()
    assert await db.pipeline("KEYS *", "DBSIZE", "RANDOMKEY") == [[], 0, None]
    assert (await scan_all(db))[0] == []


async def test_scan_returns_each_key_once_with_cursors_that_fit_a_double(site):
    db = await filled(site)
    found, cursors = await scan_all(db)
    assert found == KEYS
    assert len(cursors) >= len(KEYS) // 10 - 1
    assert cursors == sorted(cursors)
    assert cursors[-1] < 2**53
    assert (await scan_all(db, "count", 1000, "TYPE", "STRING"))[0] == KEYS
    assert (await scan_all(db, "MATCH", "[ab]:3"))[0] == [b"a:3", b"b:3"]
    assert (await scan_all(db, "MATCH", "c:*", "COUNT", 7))[0] == KEYS[80:]
    assert await db("SCAN 0 TYPE hash") == [b"0", []]
    assert await db("DBSIZE") == len(KEYS)
    assert sorted(await db("KEYS", "*:1")) == [b"a:1", b"b:1", b"c:1"]


def test_keys_with_the_same_position_are_returned_together(monkeypatch):
    monkeypatch.setattr(scans, "_SHIFT", 61)  # There are only eight positions.

    async def test(site):
        found, cursors = await scan_all(await filled(site), "COUNT", 1)
        assert (found, cursors) == (KEYS, [1, 2, 3, 4, 5, 6, 7])

    on_a_node(test)


@pytest.mark.slow
@pytest.mark.parametrize("prefixes", [(b"a:",), (b"a:1", b"c:"), (b"a:", b"a:1"), (b"x", b"y")])
@pytest.mark.parametrize("is_out_of_time", [False, True])
def test_user_with_prefix_rights_learns_nothing_about_other_keys(
    prefixes, is_out_of_time, monkeypatch
):
    if is_out_of_time:
        monkeypatch.setattr(scans, "_SCAN_US", 0)
    own = [key for key in KEYS if key.startswith(prefixes)]
    positions = {int.from_bytes(token_bytes("default", key)) >> 11 for key in own}

    async def test(site):
        await filled(site)
        others = (Right(Role.WRITE), Right(Role.READ, "other"))
        db = connect_as_user(
            site, *others, *(Right(Role.READ, "default", each) for each in prefixes)
        )
        found, cursors = await scan_all(db, "COUNT", 8)
        assert found == sorted(await db("KEYS *")) == own
        assert all(cursor in positions or cursor % scans._GRID == 0 for cursor in cursors)
        assert await db("DBSIZE") == len(own)
        assert await db("RANDOMKEY") in (own or [None])
        assert await db("KEYS b*") == []

    on_a_node(test)


async def test_user_who_may_read_nothing_is_denied(site):
    db = connect_as_user(site, Right(Role.WRITE))
    replies = await db.pipeline("SCAN 0", "KEYS *", "DBSIZE", "RANDOMKEY")
    assert {reply.code for reply in replies} == {"NOPERM"}


async def test_randomkey_returns_every_key_of_a_small_database(site):
    db, seen = await filled(site, KEYS[:3]), set()
    while len(seen) < 3:
        seen.add(await db("RANDOMKEY"))
    assert sorted(seen) == KEYS[:3]


def test_keys_above_its_limit_names_scan(monkeypatch):
    monkeypatch.setattr(scans, "KEYS_MAX", 40)

    async def test(site):
        db = await filled(site)
        assert len(await db("KEYS a*")) == 40
        assert (await db("KEYS *")).text.endswith("use SCAN")

    on_a_node(test)


async def test_cursor_from_before_a_flush_finds_no_old_keys(site):
    db = await filled(site)
    cursor, _ = await db("SCAN 0")
    other = site.connect()
    other.send(b"FLUSHDB\r\n")
    assert await db("DBSIZE") in (0, len(KEYS))
    await other.receive()
    assert (await db("SCAN", cursor))[1] == []


async def test_invalid_arguments_get_the_errors_of_redis(site):
    errors = {
        "SCAN x": "ERR invalid cursor",
        "SCAN -1": "ERR invalid cursor",
        f"SCAN {2**53}": "ERR invalid cursor",
        "SCAN 0 COUNT 0": "ERR syntax error",
        "SCAN 0 COUNT x": "ERR value is not an integer or out of range",
        "SCAN 0 MATCH": "ERR syntax error",
        "SCAN 0 LIMIT 1": "ERR syntax error",
        f"KEYS {'*' * 8193}": "ERR a pattern must be at most 8,192 bytes, got 8,193",
    }
    db = site.connect()
    assert [reply.text for reply in await db.pipeline(*errors)] == list(errors.values())
    assert await db("KEYS", "k" * 8000) == []
