"""The writes of a command, a transaction or a script wait in a buffer, and are stored once."""

import asyncio
import random

import pytest

from kvnode.redis.isolation import runs, scripts
from kvnode.redis.procedures.steps import wait
from kvnode.redis.values import buffer, commits
from kvnode.runtime.clients.requests import ConditionalCall, Read, Write
from kvnode.runtime.clock import now_us
from kvproto.formats.conditional import Action
from kvproto.formats.reserved import HIDDEN_KEY_MARK
from tests.support.clients.resp import Error, packed
from tests.unit.redis.builders import EACH_LINE, PATIENT, fails, lose_held_latches
from tests.unit.runtime.builders import until

pytestmark = pytest.mark.site(**PATIENT)


def record_steps(site, monkeypatch):
    """Return a list that gets the writes of each batch that the executor starts."""
    executor, batches = site.clients.executor, []
    start = executor.start

    def is_write(each):
        if isinstance(each, ConditionalCall):
            return each.request.action is not Action.READ
        return isinstance(each, Write) and not each.key.startswith(HIDDEN_KEY_MARK)

    def recording(requests, *arguments, **options):
        if writes := [*filter(is_write, requests)]:
            batches.append(writes)
        return start(requests, *arguments, **options)

    monkeypatch.setattr(executor, "start", recording)
    return batches


def as_script(*lines):
    return ("EVAL", EACH_LINE, 0, *lines)


def before_command(monkeypatch, name, action):
    """Await `action` once, before a script runs the command with this name."""
    run_alone, actions = scripts.run_alone, [action]

    def run(session, arguments):
        if arguments[0] == name and actions:
            yield from wait(actions.pop()())
        return (yield from run_alone(session, arguments))

    monkeypatch.setattr(scripts, "run_alone", run)


SET_UP = (
    "HSET h f 1", "HINCRBY h n 1", "SADD s a b", "ZADD z 1 a 2 b", "RPUSH l a b c a", "LLEN l",
    "SET text v", "INCR n", "PFADD p a", "SADD last a", "EXPIRE last 1000",
)  # fmt: skip
WRITES = (
    "HSET new f v", "HINCRBY new f 1", "ZADD z 3 a", "ZADD new 1 a", "ZREM z a", "SMOVE s new a",
    "RENAME h new", "RENAME l new", "RENAME z s", "MSET a 1 b 2", "DEL h s text", "SREM last a",
    "SUNIONSTORE z s", "ZREMRANGEBYSCORE z 0 9", "RPUSH new a b", "PFADD new a b c",
    "LTRIM l 1 1", "SPOP s 2", "ZPOPMIN z 2", "ZMPOP 1 z MAX COUNT 2", "ZADD z GT 5 a 5 b 5 c",
    "LREM l 0 a",
)  # fmt: skip
RUN = (
    "SADD s c", "ZINCRBY z 1 a", "HINCRBY h n 1", "HSETNX h g 1", "SPOP s", "ZPOPMIN z", "INCR n",
    "EXPIRE n 100", "EXPIRE text 100", "INCR new", "EXPIRE new 100", "DEL h", "HSET h f 2",
    "LPUSH l x", "LTRIM l 0 2", "LSET l 0 y", "LREM l 0 a", "LINSERT l after y z",
    "LMOVE l m left left",
    "EXPIRE l 100", "PFADD p b", "PFCOUNT p", "ZCARD z", "LRANGE l 0 -1", "PUBLISH c m",
)  # fmt: skip


@pytest.mark.parametrize(
    "commands",
    [
        *([each] for each in WRITES),
        pytest.param(["MULTI", *RUN, "EXEC"], id="transaction"),
        pytest.param(["WATCH h z", "MULTI", *RUN, "EXEC"], id="watched"),
        pytest.param([as_script(*RUN)], id="script"),
        pytest.param(["MULTI", "SET k 0 NX EX 9", "INCR k", "EXEC"], id="one string"),
    ],
    ids=str,
)
async def test_all_writes_are_stored_in_one_commit(site, monkeypatch, commands):
    redis = site.connect()
    for line in SET_UP:
        await redis(*line.split())
    batches = record_steps(site, monkeypatch)
    reply = (await redis.pipeline(*commands))[-1]
    assert not any(isinstance(x, Error) for x in (reply if isinstance(reply, list) else [reply]))
    (writes,) = batches
    assert len(writes) == 1 or (writes[0].commit and len({each.commit for each in writes}) == 1)


@pytest.mark.parametrize(
    ("commands", "keys"),
    [
        (["SMOVE s new a"], ["new", "s"]),
        (["RENAME h new"], ["new", "h"]),
        (["MULTI", "HSET h f 2", "SADD s c", "RPUSH l h", "ZREM z a", "EXEC"], ["h s", "l z"]),
        (["MULTI", "RPUSH l a b", "HSET h f 2", "EXEC"], ["h l"]),
        (["MULTI", "HSET h f 2", "RPUSH l h", "HSET h g 2", "RPUSH l g", "EXEC"], ["h", "l"]),
        (["MULTI", "RPUSH l a", "RPUSH m b", "RPUSH l c", "EXEC"], ["l", "m", "l"]),
    ],
    ids=str,
)
async def test_pushes_and_moves_wait_for_other_replicas(site, monkeypatch, commands, keys):
    redis = site.connect()
    for line in SET_UP:
        await redis(*line.split())
    monkeypatch.setattr(commits, "_replicas_of", lambda _, x: (x.keyspace, x.collection or x.key))
    batches = record_steps(site, monkeypatch)
    await redis.pipeline(*commands)
    stored = [sorted({(x.collection or x.key).decode() for x in batch}) for batch in batches]
    assert stored == [each.split() for each in keys]


def random_line(choose):
    key, other, member, n = choose("abc"), choose("abc"), choose("uvwxyz"), choose(range(-3, 4))
    return choose([
        f"SET {key} {n}", f"GET {key}", f"INCRBY {key} {n}", f"DEL {key}", f"EXISTS {key}",
        f"TYPE {key}", f"EXPIREAT {key} {4_000_000_000 + n}", f"PERSIST {key}",
        f"EXPIRETIME {key}", f"RENAME {key} {other}", f"SET {key} {n} NX", f"APPEND {key} 1",
        *[f"HSET h{key} {member} {n}", f"HINCRBY h{key} {member} {n}", f"HDEL h{key} {member}"] * 2,
        f"HSETNX h{key} {member} {n}", f"HLEN h{key}", f"HGET h{key} {member}", f"DEL h{key}",
        f"HSET {key} {member} {n}", f"SADD {key} {member}", f"SREM {key} {member}", f"SCARD {key}",
        *[f"ZADD z {n} {member}", f"ZINCRBY z {n} {member}", f"ZREM z {member}"] * 2,
        "ZPOPMIN z", "ZPOPMAX z", "ZRANGE z 0 -1 WITHSCORES", f"ZREVRANGE z 0 {n}", "ZCARD z",
        f"ZREMRANGEBYSCORE z {n} {n + 1}", f"ZRANK z {member}", f"ZADD z GT {n} {member}",
        *[f"RPUSH l{key} {member} u", f"LPUSH l{key} {member}"] * 3, f"LPOP l{key}",
        f"RPOP l{key} 2", f"LRANGE l{key} 0 -1", f"LLEN l{key}", f"LTRIM l{key} {n} 5",
        f"LREM l{key} {n} u", f"LSET l{key} {n} {member}", f"LINSERT l{key} before u {member}",
        f"LMOVE l{key} l{other} left right", f"DEL l{key}", f"EXPIREAT l{key} 4000000000",
        f"EXPIRETIME l{key}", f"RENAME l{key} l{other}",
    ])  # fmt: skip


def in_keyspace(prefix, line):
    name, *words = line.split()
    keys = 2 if name in ("RENAME", "LMOVE") else 1
    return " ".join([name, *[prefix + each for each in words[:keys]], *words[keys:]])


@pytest.mark.parametrize("seed", range(6))
async def test_a_transaction_replies_as_its_commands_do_one_by_one(site, seed):
    redis, choose = site.connect(), random.Random(seed).choice
    for _ in range(12):
        lines = [random_line(choose) for _ in range(choose([2, 8, 30]))]
        expected = [await redis(*in_keyspace("one:", each).split()) for each in lines]
        queued = [in_keyspace("all:", each) for each in lines]
        assert (await redis.pipeline("MULTI", *queued, "EXEC"))[-1] == expected, lines


async def test_scans_and_counts_of_a_large_key_include_the_buffer(site):
    redis, scores = site.connect(), {b"m%d" % each: each for each in range(600)}
    await redis("ZADD", "z", *[part for name, score in scores.items() for part in (score, name)])
    changes = [f"ZADD z {each}.5 n{each}" for each in range(0, 600, 3)]
    changes += [f"ZREM z m{each}" for each in range(100, 400)]
    reads = ["ZCARD z", "ZCOUNT z 50 (450", "ZRANGE z 0 -1", "ZREVRANGE z 200 210", "ZRANK z m500"]
    await redis.pipeline(*reads * 3)  # The replicas build summaries.
    inside = (await redis.pipeline("MULTI", *changes, *reads, "EXEC"))[-1][-len(reads) :]
    assert inside == await redis.pipeline(*reads)
    assert inside[0] == 500


async def test_a_transaction_above_the_limit_of_a_commit_is_stored_in_several(site, monkeypatch):
    monkeypatch.setattr(commits, "COMMIT_WRITES_MAX", 4)
    monkeypatch.setattr(buffer, "RUN_WRITES_MAX", 10)
    redis, batches = site.connect(), record_steps(site, monkeypatch)
    lines = [line for each in range(9) for line in (f"RPUSH l {each}", f"ZINCRBY z 1 {each % 5}")]
    await redis.pipeline("MULTI", *lines, "EXEC")
    assert max(map(len, batches)) == 4
    assert await redis.pipeline("LLEN l", "ZCOUNT z 2 2", "ZCARD z") == [9, 4, 5]


async def test_a_script_that_loses_its_latch_starts_again(site, monkeypatch):
    redis = site.connect()
    await redis("SADD", "s", "a")

    async def overlap():
        lose_held_latches(site)
        with monkeypatch.context() as patch:
            patch.setattr(type(site.node.latches.table), "_is_grantable", lambda *_: True)
            assert await site.connect()("SADD", "s", "b") == 1

    before_command(monkeypatch, b"DEL", overlap)
    members, _ = await redis(*as_script("SMEMBERS s", "DEL s"))
    assert sorted(members) == [b"a", b"b"]


async def test_a_script_that_loses_its_latch_after_a_stored_write_stores_no_more(site, monkeypatch):
    async def lose():
        lose_held_latches(site)

    before_command(monkeypatch, b"DEL", lose)
    redis = site.connect()
    await redis("SADD", "s", "a")
    assert (await redis(*as_script("XADD log * f v", "DEL s"))).code == "UNCERTAIN"
    assert await redis.pipeline("XLEN log", "SCARD s") == [1, 1]


async def test_a_latch_that_is_lost_during_the_commit_makes_the_run_uncertain(site, monkeypatch):
    commit = buffer.commit

    def losing(*arguments, **options):
        lose_held_latches(site)
        return commit(*arguments, **options)

    monkeypatch.setattr(buffer, "commit", losing)
    replies = await site.connect().pipeline("MULTI", "ZINCRBY z 1 a", "EXEC")
    assert replies[-1].code == "UNCERTAIN"


async def test_a_commit_that_a_stall_has_delayed_is_dropped_and_made_again(site, monkeypatch):
    commit, attempts = buffer.commit, []

    def stalling(session, writes, **options):
        attempts.append(writes)
        if len(attempts) == 1:
            stall_us = 1_000 * session.host.limits.silence_ms
            options["starts_by_us"] -= stall_us
            monkeypatch.setattr(buffer, "now_us", lambda: now_us() + stall_us)
        return commit(session, writes, **options)

    monkeypatch.setattr(buffer, "commit", stalling)
    redis = site.connect()
    assert (await redis.pipeline("MULTI", "INCR n", "ZINCRBY z 1 a", "EXEC"))[-1] == [1, b"1"]
    assert len(attempts) == 2
    assert await redis.pipeline("GET n", "ZSCORE z a") == [b"1", b"1"]


async def test_messages_follow_the_commit_and_a_stopped_script_sends_none(site):
    redis, subscriber = site.connect(), site.connect()
    await subscriber("SUBSCRIBE", "c")
    refusal = (
        "redis.call('publish', 'c', 'lost') redis.call('sadd', 's', 1) return {err='TRYAGAIN x'}"
    )
    assert (await redis("EVAL", refusal, 0)).code == "TRYAGAIN"
    running = asyncio.ensure_future(redis(*as_script("PUBLISH c sent", "SET k v", "SCARD s")))
    assert (await subscriber.receive())[-1] == b"sent"
    assert (await site.execute(Read("default", b"k"))).value == b"v"
    assert await running == [1, b"OK", 0]


@pytest.mark.parametrize("keys", [["k"], ["k", "other"]])
async def test_a_long_script_whose_client_has_gone_stores_nothing(site, monkeypatch, keys):
    monkeypatch.setattr(runs, "LONG_SCRIPT_MS", 0)
    # On a slow machine, the client would count as having given up, which is another error.
    monkeypatch.setattr("kvnode.redis.server.connection._WAITS_S", 3_600)
    caller = site.connect()

    async def leave():
        caller.protocol.eof_received()

    before_command(monkeypatch, b"GET", leave)
    caller.send(packed("EVAL", EACH_LINE, len(keys), *keys, "SET k v", "GET k"))
    assert fails(await caller.receive(), "ERR")
    assert await site.connect()("GET", "k") is None


async def test_a_script_that_is_killed_inside_a_transaction_takes_the_transaction_with_it(site):
    redis, busy = site.connect(), site.redis.host.workers.busy
    endless = ("EVAL", "redis.call('sadd', 's', 1) redis.call('incr', 'n') while true do end", 0)
    running = asyncio.ensure_future(redis.pipeline("MULTI", "SET k v", endless, "EXEC"))
    await until(lambda: dict(site.redis.host.stats)["incr"].calls)
    busy[0].stop("a test has stopped it")
    assert fails((await running)[-1], "ERR")
    assert await redis("EXISTS", "k", "s", "n") == 0


async def test_a_home_counts_again_if_its_list_does_not_return(site, monkeypatch):
    redis = site.connect()
    await redis("RPUSH", "l", "a")
    monkeypatch.setattr("kvnode.redis.typed.lists.loans._give_back", lambda *_: iter(()))
    await redis.pipeline("MULTI", "RPUSH l b c", "EXEC")
    assert await redis.pipeline("LLEN l", "RPOP l") == [3, b"c"]


async def test_a_run_with_lists_needs_no_new_count_at_their_home(site):
    redis = site.connect()
    await redis.pipeline("RPUSH l a b c", "LLEN l")
    with site.redis.host.lists.use("default", b"l") as memory:
        before = memory.invalidations
        await redis(*as_script("RPUSH l d e", "LPOP l", "LREM l 0 c"))
        assert (memory.length, memory.invalidations) == (3, before)
    assert await redis("LRANGE", "l", 0, -1) == [b"b", b"d", b"e"]
