"""How typed keys are created, deleted, expired and replaced, with sets as the example."""

import pytest

from kvnode.core.messages.events import ErrorCode
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.writes.put import Put
from kvnode.redis.procedures.steps import sleep
from kvnode.redis.state.session import node_session
from kvnode.redis.typed.keys import TypedKey, member_id
from kvnode.redis.typed.sweeps import check, sweep
from kvnode.runtime.clients.requests import Read, Write
from kvproto.formats.reasons import Reason
from tests.support.clients.resp import Error
from tests.unit.redis.typed.builders import run_job, stored_header, stored_members


def is_wrong_type(reply):
    return isinstance(reply, Error) and reply.text.startswith("WRONGTYPE")


@pytest.mark.slow
async def test_a_deleted_key_starts_empty_when_it_is_created_again(site):
    redis = site.connect()
    for number in range(20):
        assert await redis("SADD", "k", "a", f"m{number}") == 2
        assert await redis("SMEMBERS", "k") == [b"a", b"m%d" % number]
        assert await redis("DEL", "k") == 1
        assert await redis.pipeline("SCARD k", "EXISTS k", "TYPE k") == [0, 0, b"none"]


async def test_a_key_is_a_set_a_string_and_a_counter_in_turn(site):
    redis = site.connect()
    for _ in range(2):
        assert await redis.pipeline("SADD k a", "TYPE k", "MGET k") == [1, b"set", [None]]
        for line in ("GET k", "INCR k", "APPEND k x", "STRLEN k", "GETDEL k", "SET k v GET"):
            assert is_wrong_type(await redis(*line.split())), line
        assert await redis.pipeline("SETNX k v", "SET k 5", "INCR k") == [0, b"OK", 6]
        assert is_wrong_type(await redis("SADD", "k", "a"))
        assert await redis.pipeline("DEL k", "SADD k b", "SMEMBERS k") == [1, 1, [b"b"]]
        assert await redis("DEL", "k") == 1


async def test_a_key_without_members_is_absent_for_every_command(site):
    redis = site.connect()
    cases = {
        "GET k": None, "INCR k": 1, "SETNX k v": 1, "APPEND k xy": 2, "EXISTS k": 0,
        "TTL k": -2, "EXPIRE k 100": 0, "DEL k": 0, "TYPE k": b"none", "KEYS *": [],
    }  # fmt: skip
    for line, expected in cases.items():
        replies = await redis.pipeline("DEL k", "SADD k a", "SREM k a", line)
        assert replies[1:] == [1, 1, expected], line


async def test_an_expiry_removes_the_members_and_is_not_inherited(site):
    redis, host = site.connect(), site.redis.host
    assert await redis.pipeline("SADD k a b", "EXPIRE k 100", "TTL k") == [2, 1, 100]
    assert await redis.pipeline("SREM k a b", "SADD k c", "TTL k") == [2, 1, -1]
    assert await redis("PEXPIRE", "k", 500) == 1
    while await redis("EXISTS", "k"):
        await site.run_steps(sleep(0.05))
    assert host.wall_ms() >= (await stored_header(site, b"k")).expiry
    assert await redis.pipeline("SADD k d", "SMEMBERS k", "TTL k") == [1, [b"d"], -1]


async def test_other_clients_get_a_wrong_type_error_and_cannot_reach_members(site):
    await site.connect()("SADD", "k", "a")
    failure = await site.execute(Read("default", b"k"))
    assert failure.code is ErrorCode.INVALID_REQUEST
    assert failure.message.startswith("wrong type: the key holds a set")
    assert failure.reason is Reason.WRONG_TYPE
    failure = await site.execute(Write("default", MEMBER_MARK + b"sx", Put(b"x"), b"k"))
    assert "reserved" in failure.message


async def test_a_sweep_removes_only_the_deleted_members_and_then_confirms_it(site):
    redis = site.connect()
    await redis("SADD", "k", *range(300))
    await redis.pipeline("DEL k", "SADD k 7 new")
    assert await run_job(site, sweep, b"k") == 299
    assert (await stored_header(site, b"k")).sweep_due() is not None
    assert await run_job(site, sweep, b"k") == 0
    assert (await stored_header(site, b"k")).sweep_due() is None
    assert await stored_members(site, b"k") == 2
    assert await redis.pipeline("SMEMBERS k", "SCARD k") == [[b"7", b"new"], 2]


async def test_a_check_retires_an_empty_key_and_restores_one_that_has_members(site):
    redis, session = site.connect(), node_session(site.redis.host, "default")
    await redis.pipeline("SADD k a", "SREM k a")
    racing = TypedKey(session, b"k", KeyType.SET, writes=True)
    await site.run_steps(racing.open())
    await run_job(site, check, b"k")
    assert (await site.execute(Read("default", b"k"))).value is None
    await site.run_steps(racing.write({b"s" + member_id(b"b"): b"b"}))
    assert await redis.pipeline("EXISTS k", "SMEMBERS k") == [0, [b"b"]]
    await run_job(site, sweep, b"k")
    assert await redis.pipeline("EXISTS k", "SMEMBERS k") == [1, [b"b"]]


@pytest.mark.parametrize("is_persisted", [False, True])
async def test_a_restored_type_keeps_the_expiry_of_the_counter_that_raced_it(site, is_persisted):
    redis, session = site.connect(), node_session(site.redis.host, "default")
    await redis.pipeline("SADD k a", "SREM k a")
    await site.run_steps(sleep(0.002))  # The counter clears the millisecond of the set's creation.
    racing = TypedKey(session, b"k", KeyType.SET, writes=True)
    await site.run_steps(racing.open())
    assert await redis("INCR", "k") == 1
    await site.run_steps(racing.write({b"s" + member_id(b"b"): b"b"}))
    expires_ms = site.redis.host.wall_ms() + 3_600_000
    assert await redis("PEXPIREAT", "k", expires_ms) == 1
    if is_persisted:
        assert await redis("PERSIST", "k") == 1
    await run_job(site, sweep, b"k")
    assert await redis("SMEMBERS", "k") == [b"b"]
    assert await redis("PEXPIRETIME", "k") == (-1 if is_persisted else expires_ms)


@pytest.mark.parametrize("write", ["INCR k", "SET k 1", "SETNX k 1"])
async def test_a_new_set_does_not_inherit_the_expiry_of_the_value_before_it(site, write):
    redis = site.connect()
    await redis.pipeline("SADD k a", "DEL k", write)
    await site.run_steps(sleep(0.002))
    assert await redis("EXPIRE", "k", 3_600) == 1
    for _ in range(2):
        await run_job(site, sweep, b"k")
    assert await redis.pipeline("GET k", "DEL k", "SADD k b", "TTL k") == [b"1", 1, 1, -1]


async def test_pipelined_adds_of_different_members_run_together_and_give_the_replies_of_redis(site):
    lines = [f"SADD k m{number % 7}" for number in range(20)] + ["SREM k m1", "SADD k m1"]
    assert await site.connect().pipeline(*lines) == [1] * 7 + [0] * 13 + [1, 1]
