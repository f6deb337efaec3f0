"""Conditional Redis commands under concurrency, on ordinary keys, counters and siblings."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from kvnode.core.keys import encode_key, is_plain, partition_of_key
from kvnode.core.messages.scans import ScanDetail
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.writes.put import Put
from kvnode.redis.values import commits, leases, rewrites
from kvnode.runtime.clients.requests import ConditionalCall, Read, ScanRequest, Write
from kvproto.formats.conditional import Action, ConditionalRequest
from kvproto.formats.parts import is_card_key
from tests.unit.core.builders import topology
from tests.unit.redis.builders import lose_latches, on_a_node

pytestmark = pytest.mark.slow

HISTORIES = {
    "new key": [],
    "deleted counter": ["INCR k", "DEL k"],
    "expired counter": ["INCR k", "PEXPIRE k 1"],
    "deleted list": ["RPUSH k x", "DEL k"],
    "emptied list": ["RPUSH k x", "LPOP k"],
}


@pytest.fixture(params=["one node", "competing nodes"])
def contention(request, monkeypatch):
    """Let the commands take turns, or else compete as they do without latches."""
    if request.param == "competing nodes":
        lose_latches(monkeypatch)


async def absent_after(site, history):
    redis = site.connect()
    await redis.pipeline(*HISTORIES[history])
    while await redis("EXISTS k"):
        pass
    return redis


async def at_once(site, commands):
    replies = await asyncio.gather(*(site.connect()(command) for command in commands))
    assert site.node.latches.table.is_empty
    return replies


async def on_lease(site, action, **fields):
    """Make a conditional call on the lease of the key k, as another node would."""
    name = leases.lease_key("default", b"k", site.node.topology.partition_bits)
    return await site.execute(ConditionalCall("", name, ConditionalRequest(action, **fields)))


def before_the_write(monkeypatch, work):
    """Run a coroutine function between the read and the write of each lease holder."""
    write = rewrites._write

    def delayed(*arguments):
        yield work()
        yield from write(*arguments)

    monkeypatch.setattr(rewrites, "_write", delayed)


@pytest.mark.parametrize("history", HISTORIES)
async def test_concurrent_set_nx_has_one_winner(site, history, contention):
    redis = await absent_after(site, history)
    replies = await at_once(site, [f"SET k {number} NX EX 1000" for number in range(8)])
    assert sorted(replies, key=bool) == [None] * 7 + [b"OK"]
    assert await redis("INCR k") == replies.index(b"OK") + 1
    assert await redis("TTL k") > 0


@pytest.mark.parametrize("history", ["new key", "deleted counter"])
async def test_concurrent_appends_are_all_kept_and_one_getdel_returns_them(
    site, history, contention
):
    await absent_after(site, history)
    lengths = await at_once(site, [f"APPEND k {letter}" for letter in "abcdef"])
    value = bytes(letter for _, letter in sorted(zip(lengths, b"abcdef", strict=True)))
    assert sorted(await at_once(site, ["GETDEL k"] * 4), key=bool) == [None] * 3 + [value]


async def test_getset_keeps_an_increment_that_arrives_between_its_read_and_its_write(
    site, monkeypatch
):
    redis = site.connect()
    await redis("INCRBY k 10")
    lose_latches(monkeypatch)
    before_the_write(monkeypatch, lambda: site.connect()("INCR k"))
    assert await redis.pipeline("GETSET k 0", "GET k") == [b"10", b"1"]


async def test_a_command_waits_for_the_lease_of_a_dead_node_to_expire(site):
    redis = site.connect()
    await redis("INCR k")
    await on_lease(site, Action.PUT, ttl_ms=50)
    assert await redis("GETDEL k") == b"1"
    assert (await on_lease(site, Action.READ)).value is None


async def test_a_lease_that_stays_taken_fails_only_the_commands_that_would_write(site, monkeypatch):
    redis = site.connect()
    await redis("INCR k")
    await on_lease(site, Action.PUT)
    assert await redis.pipeline("SET k 0 NX", "SET k 0 NX GET") == [None, b"1"]
    monkeypatch.setattr(rewrites, "now_us", count(step=2_000_000).__next__)
    replies = await at_once(site, ["GETDEL k", "APPEND k 1"])
    assert [reply.code for reply in replies] == ["TRYAGAIN"] * 2
    assert await redis("GET k") == b"1"


async def test_a_holder_that_outlives_its_lease_is_no_winner_and_does_not_undo_the_next(
    site, monkeypatch
):
    async def be_overtaken():
        monkeypatch.undo()
        lose_latches(monkeypatch)
        await on_lease(site, Action.DELETE)
        assert await site.connect()("SET k second XX") == b"OK"

    redis = site.connect()
    await redis("INCR k")
    before_the_write(monkeypatch, be_overtaken)
    assert (await redis("SET k first XX")).code == "UNCERTAIN"
    assert await redis("GET k") == b"second"


async def test_a_write_that_too_few_replicas_confirm_is_uncertain(site, monkeypatch):
    async def add_replicas():
        reach_majorities = commits._reach_majorities

        def with_other_replicas(session, writes, results):
            with monkeypatch.context() as patch:
                patch.setattr(type(site.node.topology), "current_replicas", lambda *_: (1, 2, 3))
                weak = [each._replace(is_weak=True) for each in results]
                first = next(steps := reach_majorities(session, writes, weak))
            steps.send((yield first))

        monkeypatch.setattr(commits, "_reach_majorities", with_other_replicas)

    redis = site.connect()
    await redis("INCR k")
    before_the_write(monkeypatch, add_replicas)
    assert (await redis("SET k v XX")).code == "UNCERTAIN"
    assert (await on_lease(site, Action.READ)).value is None


@pytest.mark.parametrize("command", ["APPEND k x", "GETSET k 0"])
async def test_a_flush_is_not_followed_by_a_value_that_was_computed_before_it(
    site, command, monkeypatch
):
    redis = site.connect()
    await redis("INCR k")
    before_the_write(monkeypatch, lambda: site.connect()("FLUSHDB"))
    assert (await redis(command)).code == "ERR"
    assert await redis("GET k") is None


async def test_a_lease_is_hidden_from_scans_and_counts(site):
    await on_lease(site, Action.PUT)
    assert await site.connect().pipeline("DBSIZE", "KEYS *") == [0, []]
    assert not (await site.execute(ScanRequest("", ScanDetail.ITEMS))).keys


@pytest.mark.parametrize("bits", [0, 4, 10])
def test_a_lease_has_the_replicas_of_its_key(bits):
    for key in (b"k", b"\0" * 4_096):
        name = leases.lease_key("db1", key, bits)
        own, lease = encode_key("db1", key), encode_key("db1", name)
        assert partition_of_key(lease, bits) == partition_of_key(own, bits)
        assert not is_plain(lease)
        assert not is_card_key(name)


def test_commands_see_the_newest_sibling_and_only_a_write_replaces_the_others(contention):
    async def test(site):
        redis = site.connect()
        for value in (b"old", b"new"):
            await site.execute(Write("", b"k", Put(value, is_explicit=True)))
        assert await redis.pipeline("GET k", "SETNX k x", "SET k x NX GET") == [b"new", 0, b"new"]
        assert len((await site.execute(Read("", b"k"))).detail.siblings) == 2
        assert sorted(await at_once(site, ["APPEND k !"] * 3)) == [4, 5, 6]
        found = await site.execute(Read("", b"k"))
        assert (found.value, found.detail) == (b"new!!!", None)

    keyspace = Keyspace(name="default", n=1, r=1, w=1, resolve=Resolve.SIBLINGS)
    on_a_node(test, topology(1, keyspaces=[keyspace]))
