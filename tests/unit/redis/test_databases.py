"""SELECT, FLUSHDB and FLUSHALL on a single node."""

import asyncio
import json
import logging
from dataclasses import replace

import pytest

from kvnode.core.constants import CHANGES_KNOWN
from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.core.ring.rights import Right, Role
from tests.support.clients.resp import Error
from tests.unit.core.builders import DEFAULT, topology
from tests.unit.redis.builders import on_a_node
from tests.unit.redis.users import connect_as_user


async def test_database_is_created_once_with_the_settings_of_default(site):
    first, *others = [site.connect() for _ in range(20)]
    await first("SET", "a", "0")
    before = site.node.topology
    await asyncio.gather(*(db("SELECT", 15) for db in others))
    assert site.node.topology.epoch == before.epoch + 1
    expected = replace(before.keyspace("default"), name="db15", generation=before.epoch + 1)
    assert site.node.topology.keyspace("db15") == expected
    assert [await db("GET", "a") for db in others] == [None] * len(others)
    await others[0]("SET", "a", "15")
    replies = await first.pipeline("SELECT db15", "GET a", "SELECT 0", "GET a")
    assert replies[1::2] == [b"15", b"0"]


def test_database_inherits_that_commands_are_not_isolated():
    async def test(site):
        assert await site.connect()("SELECT", 1) == b"OK"
        assert not site.node.topology.keyspace("db1").isolate_commands

    cache = replace(DEFAULT, n=1, r=1, w=1, isolate_commands=False)
    on_a_node(test, topology(1, keyspaces=[cache]))


@pytest.mark.slow
async def test_failed_select_keeps_the_database(site):
    db = site.connect()
    await db("SET", "a", "0")
    for number in (16, -1):
        assert (await db("SELECT", number)).text == "ERR DB index is out of range"
    assert (await db("SELECT", 1 << 31)).text.startswith("ERR value is out of range")
    assert "no keyspace is named" in (await db("SELECT", b"nope\xff")).text
    user = connect_as_user(site, Right(Role.WRITE), Right(Role.READ))
    assert (await user("SELECT", 1)).text.startswith("NOPERM ada may not create keyspace db1")
    assert await db("GET", "a") == await user("GET", "a") == b"0"


async def test_flushdb_empties_one_database_and_flushall_empties_all(site):
    zero, one = site.connect(), site.connect()
    await one("SELECT", 1)
    await zero("SET", "a", "0")
    await one("SET", "a", "1")
    assert (await zero("FLUSHDB", "later")).text == "ERR syntax error"
    assert await zero("GET", "a") == b"0"
    await zero("FLUSHDB", "async")
    assert (await zero("GET", "a"), await one("GET", "a")) == (None, b"1")
    await zero("SET", "a", "2")
    assert await zero("GET", "a") == b"2"
    epoch = site.node.topology.epoch
    await one("FLUSHALL", "SYNC")
    assert (await zero("GET", "a"), await one("GET", "a")) == (None, None)
    assert site.node.topology.epoch == epoch + 1


@pytest.mark.slow
async def test_flushes_neither_grow_the_topology_nor_displace_other_changes(site):
    db = site.connect()
    await db("SELECT", 1)
    (creation,) = site.node.topology.made
    for _ in range(CHANGES_KNOWN + 1):
        await db("FLUSHDB")
    topology = site.node.topology
    assert (topology.dropped, topology.made[0]) == ((), creation)
    assert len(topology.made) == 1 + CHANGES_KNOWN // 2


async def test_flushes_that_wait_together_share_an_epoch(site):
    epoch = site.node.topology.epoch
    replies = await asyncio.gather(*(site.connect()("FLUSHDB") for _ in range(30)))
    assert not any(isinstance(reply, Error) for reply in replies)
    assert epoch < site.node.topology.epoch <= epoch + 2


def test_flush_needs_the_admin_right_and_is_audited(caplog):
    async def test(site):
        await site.connect()("SELECT", 1)
        db = connect_as_user(site, Right(Role.ADMIN, "db1"), Right(Role.WRITE), Right(Role.READ))
        await db("SET", "a", "0")
        for name in ("FLUSHDB", "FLUSHALL"):
            assert (await db(name)).text.startswith(
                "NOPERM ada may not administer keyspace default"
            )
        assert await db("GET", "a") == b"0"
        await db.pipeline("SELECT 1", "FLUSHDB")

    with caplog.at_level(logging.INFO, "kvnode.audit"):
        on_a_node(test)
    entries = [json.loads(each.json) for each in caplog.records if each.name == "kvnode.audit"]
    assert [(each["action"], each["user"], each["outcome"]) for each in entries] == [
        ("change", "anybody", "made, epoch 2"),
        ("flush", "ada", "denied"),
        ("flush", "ada", "denied"),
        ("flush", "ada", "made, epoch 3"),
    ]
    assert entries[-1]["request"] == {"name": "db1"}


async def test_request_whose_generation_a_flush_has_ended_is_started_again(site, monkeypatch):
    db, executor = site.connect(), site.clients.executor
    await db("FLUSHDB")
    start = executor.start
    outcomes = [Outcome.UNCERTAIN, Outcome.NOT_APPLIED]

    def fail_once(requests, caller, on_response, *_):
        monkeypatch.setattr(executor, "start", start)
        on_response(0, Failure(1, ErrorCode.UNKNOWN_KEYSPACE, outcomes.pop(), "flushed", 0, ()))

    monkeypatch.setattr(executor, "start", fail_once)
    assert await db("SET a 1") == b"OK"
    monkeypatch.setattr(executor, "start", fail_once)
    assert (await db("SET a 2")).code == "UNCERTAIN"
    assert await db("GET a") == b"1"
