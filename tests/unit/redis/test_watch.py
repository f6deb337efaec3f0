"""WATCH and EXEC on one node."""

import asyncio

import pytest

from kvnode.redis.isolation import contention, key_states
from kvnode.redis.state import watch
from tests.unit.redis.builders import INCREMENT, PATIENT, fails, on_a_node

pytestmark = pytest.mark.slow

CHANGES = [
    # The key's history, the reads after WATCH, another client's commands, and whether EXEC runs.
    ([], [], [], True),
    ([], ["GET k"], ["SET k 1"], False),
    ([], [], ["SADD k a"], False),
    ([], [], ["DEL k"], True),
    (["SET k 1"], ["GET k", "PTTL k", "MGET k other"], ["SET other 1"], True),
    (["SET k 1"], [], ["SET k 1"], False),
    (["SET k 1"], [], ["EXPIRE k 1000"], False),
    (["SET k 1"], [], ["DEL k"], False),
    (["SET k 1"], [], ["FLUSHDB"], False),
    (["INCR k", "EXPIRE k 1000"], ["GET k", "PTTL k"], [], True),
    (["INCR k"], [], ["INCR k"], False),
    (["SADD k a"], [], [], True),
    (["SADD k a"], ["EXISTS k"], ["SADD k b"], False),
    (["SADD k a"], [], ["SREM k a"], False),
    (["SADD k a"], ["SMEMBERS k"], [], True),
    (["SADD k a"], ["SMEMBERS k"], ["SADD k b"], False),
    (["SADD k a"], ["SCARD k"], ["EXPIRE k 1000"], False),
    (["SADD k a"], ["SCARD k"], ["SADD k b", "SREM k a"], False),
    (["SADD k a"], ["SCARD k", "SADD k b", "SREM k a"], [], False),
    (["SADD k a", "SREM k a"], ["SCARD k"], [], True),
    (["HSET k a 1 b 1"], ["HGET k a"], ["HSET k a 2"], False),
    (["HSET k a 1 b 1"], ["HGET k a"], ["HSET k b 2"], False),
    (["HSET k a 1 b 1"], [], ["HINCRBY k b 1"], False),
    (["HSET k a 1 b 1"], ["HRANDFIELD k"], [], True),
    (["RPUSH k a b"], ["LLEN k", "LRANGE k 0 -1"], [], True),
    (["RPUSH k a b"], [], ["LPOP k"], False),
    (["RPUSH k a b"], [], ["RPUSH k c"], False),
    (["ZADD k 1 a"], [], ["ZADD k 2 a"], False),
    (["XADD k * a 1"], [], ["XADD k * a 1"], False),
    (["PFADD k a"], [], ["PFADD k b"], False),
]


async def commit(redis, *commands):
    return (await redis.pipeline("MULTI", *commands, "EXEC"))[-1]


@pytest.mark.site(**PATIENT)
async def test_exec_runs_only_if_the_watched_key_is_unchanged(site):
    redis, other = site.connect(), site.connect()
    for number, (*lists, runs) in enumerate(2 * CHANGES):
        key = f"key{number}"
        before, reads, changes = (
            [line.replace(" k", f" {key}", 1) for line in each] for each in lists
        )
        await redis.pipeline(*before, f"WATCH {key}", *reads)
        await other.pipeline(*changes)
        written = key if number < len(CHANGES) else f"{key}:second"
        reply = await commit(redis, f"SET {written} done")
        assert reply == ([b"OK"] if runs else None), (number, lists)
        assert (await redis("MGET", written) == [b"done"]) == runs


LARGE = {
    "HSET": ("f{0} {0}", ["HSET k f300 x", "HINCRBY k f301 1", "HINCRBY k f301 1", "HDEL k f302"]),
    "SADD": ("m{0}", ["SREM k m300", "SADD k m300"]),
    "ZADD": ("{0} m{0}", ["ZINCRBY k 0.5 m300"]),
    "RPUSH": ("{0}", ["LSET k 300 x", "LPOP k"]),
}


@pytest.mark.site(**PATIENT)
@pytest.mark.parametrize("command", LARGE)
async def test_summaries_notice_a_change_of_any_member_and_nothing_else(site, command):
    redis, other, (member, changes) = site.connect(), site.connect(), LARGE[command]
    await redis.pipeline(f"{command} k " + " ".join(map(member.format, range(600))))
    for _ in range(5):  # The first of these has the summary built.
        await redis("WATCH", "k")
        assert await commit(redis, "SET other 1") == [b"OK"]
    for change in changes:
        await redis("WATCH", "k")
        await other.pipeline(change)
        assert await commit(redis, "SET other 1") is None, change


@pytest.mark.site(**PATIENT)
async def test_watchers_of_a_contended_key_take_turns(site, monkeypatch):
    monkeypatch.setattr(contention, "WAIT_S", 60)
    monkeypatch.setattr(contention, "_CONTENDED_S", 60)

    async def add_twenty(redis):
        results = []
        while results.count(True) < 20:
            _, count = await redis.pipeline("WATCH k", "HGET k count")
            results.append(bool(await commit(redis, f"HSET k count {int(count or 0) + 1}")))
        return results.count(False)

    conflicts = await asyncio.gather(*(add_twenty(site.connect()) for _ in range(3)))
    assert await site.connect()("HGET", "k", "count") == b"60"
    assert sum(conflicts) < 10


def test_a_change_of_any_member_is_found_without_a_summary(monkeypatch):
    monkeypatch.setattr(key_states, "FIRST_PAGE", 1)
    monkeypatch.setattr(key_states, "PAGE_KEYS", 2)
    monkeypatch.setattr(key_states, "PLACES", {})  # There are no summaries.

    async def test(site):
        redis, found = site.connect(), 0
        for member in "abcdef":
            await redis.pipeline("SADD k a b c d e f", "WATCH k")
            await site.connect()("SREM", "k", member)
            found += await commit(redis, "PING") is None
        assert found == 6
        for member in "abcdef":
            await redis.pipeline("SADD k a b c d e f", "WATCH k", f"SISMEMBER k {member}")
            await site.connect()("SREM", "k", member)
            assert await commit(redis, "PING") is None

    on_a_node(test, **PATIENT)


@pytest.mark.site(**PATIENT)
async def test_the_watch_ends_with_exec_discard_unwatch_and_reset(site):
    redis = site.connect()
    refused = ["MULTI", "NOTHING", "EXEC"]
    for ending in (["MULTI", "EXEC"], ["MULTI", "DISCARD"], refused, ["UNWATCH"], ["RESET"]):
        await redis.pipeline("WATCH k", "INCR k", *ending)
        assert await commit(redis, "PING") == [b"PONG"], ending
    await redis.pipeline("WATCH k", "INCR k", "WATCH k")
    assert await commit(redis, "UNWATCH") is None
    assert fails((await redis.pipeline("MULTI", "WATCH k"))[1], "WATCH inside MULTI")
    assert await redis("EXEC") == []


@pytest.mark.site(**PATIENT)
async def test_a_key_stays_watched_in_its_own_database(site):
    redis = site.connect()
    await redis.pipeline("WATCH k", "SELECT 1", "SET k 1")
    assert await commit(redis, "INCR k", "SELECT 0", "INCR k") == [2, b"OK", 1]
    await redis.pipeline("WATCH k", "INCR k", "SELECT 1")
    assert await commit(redis, "PING") is None


def test_a_watch_that_failed_or_outgrew_its_limit_runs_nothing(monkeypatch):
    monkeypatch.setattr(watch, "WATCH_BYTES_MAX", 2_000)

    async def test(site):
        redis = site.connect()
        assert fails(await redis("WATCH", *range(watch.WATCHED_KEYS_MAX + 1)), "at most 1,024")
        assert await commit(redis, "SET k 1") is None
        await redis.pipeline("WATCH k", *[f"GETRANGE k 0 {end}" for end in range(10)])
        assert fails(await commit(redis, "SET k 1"), "EXECABORT", "reads since WATCH")
        assert await redis("GET", "k") is None

    on_a_node(test, **PATIENT)


def test_concurrent_transactions_and_scripts_lose_no_update():
    async def increment(redis, keys):
        while True:
            _, value = await redis.pipeline(f"WATCH {keys[0]}", f"GET {keys[0]}")
            if await commit(redis, *[f"SET {key} {int(value or 0) + 1}" for key in keys]):
                return

    async def test(site):
        for keys in (["k"], ["a", "b"]):
            runs = [increment(site.connect(), keys) for _ in range(6)]
            runs += [site.connect()("EVAL", INCREMENT, len(keys), *keys) for _ in range(3)]
            await asyncio.gather(*runs)
            assert await site.connect()("GET", keys[0]) == b"9"

    on_a_node(test, **PATIENT)


@pytest.mark.site(**PATIENT)
async def test_a_script_in_a_watched_transaction_uses_the_locks_of_that_transaction(site):
    redis = site.connect()
    await redis("WATCH", "a")
    scripts = ("EVAL", INCREMENT, 2, "a", "b"), ("EVAL", INCREMENT, 1, "a")
    assert await commit(redis, *scripts) == [1, 2]


@pytest.mark.parametrize(
    ("before", "between", "after", "result"),
    [
        ("PING", "SADD k a", "DEL k", None),
        ("SADD k a", "PING", "SADD k b", None),
        ("SADD k a", "PING", "PING", [b"OK"]),
    ],
)
async def test_a_read_that_met_another_type_hides_no_change(
    site, before, between, after, result
) -> None:
    client, other = site.connect(), site.connect()
    await other(before)
    await client("WATCH k")
    await other(between)
    assert (await client("GET k")).code == "WRONGTYPE"
    await other(after)
    assert (await client.pipeline("MULTI", "SET k 1", "EXEC"))[-1] == result
