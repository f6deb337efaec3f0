"""The summaries in the key browser's lists, and the overview's numbers of keys."""

import asyncio
import json

import pytest

from kvnode.browser import members
from kvnode.browser.key_counts import KeyCounts
from kvnode.browser.service import KeyBrowser
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.writes.put import Delete, Put
from kvnode.redis.commands import key_estimates, scans
from kvnode.redis.procedures.driver import Driver
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.requests import Write
from kvproto.formats.parts import MARK
from tests.unit.redis.builders import PATIENT

pytestmark = pytest.mark.site(**PATIENT)


@pytest.fixture(autouse=True)
def no_time_limits(monkeypatch):
    monkeypatch.setattr(key_estimates, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr(scans, "_SCAN_US", 60_000_000)
    monkeypatch.setattr(scans, "_FEW_KEYS_US", 60_000_000)
    monkeypatch.setattr(members, "_COUNT_S", 60)


async def page(site, query=""):
    driver = Driver(site.clients.executor, site.alarms.append, 1 << 30)
    browser = KeyBrowser(site.redis.host, driver, None)
    status, body = await browser.keys_json(ANYBODY, f"view=keys&{query}")
    assert status == 200, body
    return json.loads(body)


async def listed(site, *fields, query=""):
    rows = (await page(site, query))["rows"]
    return {row["key"]: tuple(map(row.get, fields)) for row in rows}


async def test_values_show_their_size_and_their_start_as_text(site):
    values = {"empty": b"", "binary": b"\xff\n\x1b", "cut": "€" * 40, "marked": MARK + b"x"}
    await site.connect().pipeline(*(("SET", *pair) for pair in values.items()), "INCRBY count 42")
    assert await listed(site, "size", "start", "is_cut") == {
        "empty": (0, "", False),
        "binary": (3, r"\xff\x0a\x1b", False),
        "cut": (120, "€" * 33, True),
        "marked": (9, r"\x00kvnode.x", False),
        "count": (2, "42", False),
    }


async def test_values_counters_and_typed_keys_show_their_ttl(site):
    commands = ("SET a 1", "INCR b", "SADD c x", *(f"EXPIRE {key} 600" for key in "abc"))
    await site.connect().pipeline(*commands, "SET d 1 EX 600", "PERSIST d", "SADD e x")
    found = await listed(site, "expires_ms", "ttl_ms")
    assert found.pop("d") == found.pop("e") == (0, 0)
    assert [300_000 < ttl_ms <= 600_000 for _, ttl_ms in found.values()] == [True] * 3


async def test_typed_keys_show_their_number_of_members_and_the_first_ones(site):
    await site.connect().pipeline(
        "HSET hash f v", "SADD set a", "ZADD sorted 2 a 1 b", "RPUSH list 1 2 3 4 5 6 7",
        "XADD stream 1-1 f v", "XADD stream 1-2 f w", "PFADD sketch a b",
    )  # fmt: skip
    assert await listed(site, "members", "start", "is_cut") == {
        "hash": (1, "f=v", False),
        "set": (1, "a", False),
        "sorted": (2, "b, a", False),
        "list": (7, "1, 2, 3, 4, 5", True),
        "stream": (2, "1-1: f=v", True),
        "sketch": (2, "", False),
    }


async def test_a_count_that_takes_too_long_fails_only_its_own_row(site, monkeypatch):
    await site.connect().pipeline("SADD set a", "ZADD sorted 1 a", "RPUSH list a", "SET plain v")
    monkeypatch.setattr(members, "_COUNT_S", 0)
    found = await listed(site, "start", "error")
    assert found["plain"] == ("v", None)
    assert "not counted" in found["set"][1]


async def test_an_entry_of_a_collection_is_summarized(site):
    await site.execute(Write("default", b"entry", Put(b"value", 0), b"room"))
    assert await listed(site, "size", "start", query="collection=room") == {"entry": (5, "value")}


async def test_a_large_value_shows_its_size_without_a_read_of_its_parts(site, monkeypatch):
    await site.connect()("SET", "large", bytes(1_500_000))
    keys, on_get = [], Coordinator.on_get
    monkeypatch.setattr(Coordinator, "on_get", lambda *x: keys.append(x[2].key) or on_get(*x))
    assert await listed(site, "size", "parts") == {"large": (1_500_000, 3)}
    assert not [key for key in keys if b"kvnode.part" in key]


async def test_a_page_of_long_values_is_short_and_small_and_no_key_is_skipped(site):
    names = [f"k{number:02}" for number in range(12)]
    for name in names:
        await site.execute(Write("default", name.encode(), Put(bytes(1 << 20), 0)))
    first = await page(site)
    assert len(first["rows"]) == 10
    assert len(json.dumps(first)) < 10_000
    rows = first["rows"] + (await page(site, f"cursor={first['cursor']}"))["rows"]
    assert sorted((row["key"], row["size"]) for row in rows) == [(x, 1 << 20) for x in names]


async def count(site):
    counts = KeyCounts(site.redis.host)
    while "default" not in (found := counts.latest()):  # noqa: ASYNC110 (there is no event)
        await asyncio.sleep(0.001)
    return found["default"]


async def test_few_keys_are_not_extrapolated_on_a_slow_node(site, monkeypatch):
    monkeypatch.setattr(scans, "_SCAN_US", 0)
    monkeypatch.setattr("kvnode.core.requests.scan.page.PAGE_US", 1_000)
    await site.connect()("MSET", *range(6))
    assert await count(site) == 3


@pytest.mark.slow
async def test_few_keys_are_counted_exactly_and_many_are_estimated(site):
    redis = site.connect()
    assert await count(site) == 0
    await redis.pipeline("SET a 1", "INCR b", "SADD c x y z")
    assert await count(site) == 3
    await redis("MSET", *range(3_000))
    assert await count(site) == pytest.approx(1_500, rel=0.15)
    deletes = [Write("default", b"%d" % number, Delete()) for number in range(0, 3_000, 2)]
    await asyncio.gather(*map(site.execute, deletes))
    assert await count(site) == 3
