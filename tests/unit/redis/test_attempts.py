"""A node ends the attempts of a client's call, and a retry recognises the earlier ones."""

import asyncio
import os

import pytest

from kvnode.redis.typed import member_pops, named_pops
from kvnode.redis.typed.lists import claims
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.policy.command_retries import digest_of, score_text
from kvproto.policy.counter_writers import CounterWriter
from tests.unit.redis.builders import hold, lose_latches
from tests.unit.redis.grpc_streams import Call, in_ms, talking, values
from tests.unit.runtime.builders import until


async def test_a_request_that_arrives_after_its_end_is_refused(site):
    async with talking(site) as talk:
        await talk("HSET k f v")
        failure = (await talk("DEL k", until=in_ms(site, -1), attempt={})).failure
        assert (failure.outcome, failure.reason) == (pb.NOT_APPLIED, Reason.ATTEMPT_EXPIRED)
        assert values(await talk("HGET k f")) == [b"v"]


@pytest.mark.parametrize(
    ("fill", "late", "read"),
    [
        ("HSET k f v", "DEL k", "HGETALL k"),
        ("HSET k f v", "HSET k f w", "HGETALL k"),
        ("HSET k f 1", "HINCRBYFLOAT k f 1", "HGETALL k"),
        ("HSET k f v", "PEXPIRE k 500", "PTTL k"),
        ("SADD k a", "SREM k a", "SMEMBERS k"),
        ("ZADD k 1 a", "ZADD k GT 2 a", "ZSCORE k a"),
        ("RPUSH k a", "DEL k", "LRANGE k 0 -1"),
        ("RPUSH k a", "BLPOP k 0", "LRANGE k 0 -1"),
        ("PFADD k a", "PFADD k b", "PFCOUNT k"),
        ("SET k v", "SET k w", "GET k"),
    ],
)
async def test_an_attempt_that_waits_beyond_its_end_writes_nothing(site, fill, late, read):
    async with talking(site) as talk, talking(site) as other:
        _, before = values(await talk(fill, read))
        latch, end = hold(site, "EVAL script 1 k"), in_ms(site, 20_000)
        talk.send(late, until=end, attempt={})
        await until(lambda: site.redis.grpc.running)
        await other("SET retried elsewhere", after=end)
        site.node.latches.release(latch)
        (result,) = values(await talk.responses.get())
        assert result in ("TRYAGAIN", "UNCERTAIN")
        assert values(await talk(read)) == [before]


async def test_a_heartbeat_extends_the_running_attempts_of_its_stream_only(site):
    async with talking(site) as alive, talking(site) as gone, talking(site) as other:
        latch, end = hold(site, "SADD k a"), in_ms(site, 10_000)
        gone.send("SADD k late", until=end, attempt={})
        alive.send("SADD k extended", until=end, attempt={}, id=1)
        await alive(until=in_ms(site, 20_000))
        await other("SET retried elsewhere", after=end)
        site.node.latches.release(latch)
        await asyncio.gather(alive.responses.get(), gone.responses.get())
        assert values(await other("SMEMBERS k")) == [[b"extended"]]


@pytest.mark.parametrize(
    ("fill", "write", "meanwhile", "read", "expected"),
    [
        ("HSET k x 0", "HSET k f v", "HDEL k f", "HGET k f", None),
        ("HSET k x 0", "HSET k f v", "DEL k", "HGET k f", None),
        ("HSET k x 0", "HSET k f v", "HSET k f w", "HGET k f", b"w"),
        ("HSET k f v", "HDEL k f", "HSET k f w", "HGET k f", b"w"),
        ("HSET k x 0", "HSETNX k f v", "HDEL k f", "HGET k f", None),
        ("HSET k f v", "EXPIRE k 100", "PERSIST k", "TTL k", -1),
        ("HSET k f v", "EXPIRE k 100", "EXPIREAT k 4000000000", "EXPIRETIME k", 4_000_000_000),
        ("SADD k x", "SADD k a", "SREM k a", "SISMEMBER k a", 0),
        ("SADD k a", "SREM k a", "SADD k a", "SISMEMBER k a", 1),
        ("ZADD k 0 x", "ZADD k 1 a", "ZREM k a", "ZRANGE k 0 -1", [b"x"]),
        ("ZADD k 1 a", "ZREM k a", "ZADD k 2 a", "ZRANGE k 0 -1", [b"a"]),
        ("ZADD k 0 x", "ZINCRBY k 1 a", "ZREM k a", "ZRANGE k 0 -1", [b"x"]),
        ("ZADD k 1 a", "ZINCRBY k 1 a", "ZINCRBY k 10 a", "ZSCORE k a", 12),
    ],
)
async def test_a_retry_leaves_alone_what_another_client_did_meanwhile(
    site, fill, write, meanwhile, read, expected
):
    async with talking(site) as talk:
        await talk(fill)
        await (call := Call(site, talk, write))()
        await talk(meanwhile)
        await call()
        assert values(await talk(read)) == [expected]


@pytest.mark.parametrize(
    ("write", "reply"),
    [
        ("HSET h f w g v", 1), ("HDEL h f g", 1), ("HSETNX h g v", 1), ("HSETNX h f v", 0),
        ("HINCRBYFLOAT h f 0.5", b"1.5"), ("SADD s a b", 1), ("SREM s a b", 1), ("DEL s", 1),
        ("ZINCRBY z 2 a", 3), ("ZADD z GT CH 2 a", 1), ("ZREM z a", 1), ("LPOP l", b"a"),
        ("LMOVE l m LEFT RIGHT", b"a"), ("BLMOVE l m LEFT RIGHT 1", b"a"), ("SPOP s", b"a"),
        ("ZPOPMIN z", [b"a", 1]), ("BZPOPMAX z 1", [b"z", b"a", 1]),
    ],
)  # fmt: skip
async def test_every_attempt_gives_the_reply_of_the_first(site, write, reply):
    async with talking(site) as talk:
        await talk("HSET h f 1", "SADD s a", "ZADD z 1 a", "RPUSH l a b")
        call = Call(site, talk, write)
        assert [await call() for _ in range(3)] == [reply] * 3


async def test_a_repeated_total_counts_once_and_does_not_bring_back_a_removed_field(site):
    async with talking(site) as talk:
        (writer := CounterWriter()).waiting.append((5, None))
        write_id = writer.next_write(site.redis.host.wall_ms(), os.urandom).write_id
        call = Call(site, talk, "HINCRBY k f 5", increment_id=write_id, total=5)
        assert [await call(), await call()] == [5, 5]
        await talk("HDEL k f")
        await call()
        assert values(await talk("HGET k f")) == [None]


async def test_a_repeated_float_increment_counts_once_and_continues_its_writers_total(site):
    async with talking(site) as talk:
        writer = CounterWriter()
        for by, expected in (("0.1", b"0.1"), ("0.2", b"0.3"), ("-1", b"-0.7")):
            writer.waiting.append((0, None))
            write_id = writer.next_write(site.redis.host.wall_ms(), os.urandom).write_id
            call = Call(site, talk, f"HINCRBYFLOAT k f {by}", increment_id=write_id)
            assert [await call(), await call(), *values(await talk("HGET k f"))] == [expected] * 3
            writer.end(may_count=True)
        await talk("HDEL k f")
        await call()
        assert values(await talk("HGET k f")) == [None]


@pytest.mark.parametrize(("end", "left"), [("confirmed", [b"b"]), ("returned", [b"a", b"b"])])
async def test_a_popped_item_stays_claimed_until_any_stream_ends_its_claim(site, end, left):
    async with talking(site) as talk:
        await talk("RPUSH k a b")
        await (call := Call(site, talk, "LPOP k"))()
    async with talking(site) as talk:
        assert values(await talk("LRANGE k 0 -1")) == [[b"b"]]
        for _ in range(2):
            assert values(await talk(**{end: call.response.claims})) == []
        assert values(await talk("LRANGE k 0 -1")) == [left]


@pytest.mark.parametrize("end", ["confirmed", "returned"])
async def test_a_repeated_move_takes_one_item_which_stays_at_its_destination(site, end):
    async with talking(site) as talk:
        await talk("RPUSH k a b")
        call = Call(site, talk, "LMOVE k to LEFT RIGHT")
        assert [await call(), await call()] == [b"a", b"a"]
        assert values(await talk(**{end: call.response.claims})) == []
        assert values(await talk("LRANGE k 0 -1", "LRANGE to 0 -1")) == [[b"b"], [b"a"]]


async def test_a_move_whose_claim_comes_after_its_end_puts_the_item_back(site, monkeypatch):
    host, pop = site.redis.host, claims.pop

    def slow_pop(home, *arguments):
        popped = yield from pop(home, *arguments)
        host.clock.observe(home.session.terms.until + 1, host.wall_ms())
        return popped

    async with talking(site) as talk:
        await talk("RPUSH k a b")
        monkeypatch.setattr(claims, "pop", slow_pop)
        assert await Call(site, talk, "LMOVE k to LEFT RIGHT")() == "UNCERTAIN"
        await until(lambda: site.redis.is_idle)
        assert values(await talk("LRANGE k 0 -1", "LRANGE to 0 -1")) == [[b"a", b"b"], []]


async def test_a_member_that_an_attempt_has_only_chosen_goes_to_one_pop(site, monkeypatch):
    write_notes = member_pops.write_notes

    def interrupted(*arguments):
        yield from write_notes(*arguments)
        monkeypatch.undo()
        raise member_pops.CommandError("the node has died", "UNCERTAIN")

    async with talking(site) as talk:
        call = Call(site, talk, "BZPOPMIN k 1")
        await talk("ZADD k 1 a 2 b")  # The members are newer than the call, as after a wait.
        monkeypatch.setattr(member_pops, "write_notes", interrupted)
        assert await call() == "UNCERTAIN"
        assert values(await talk("ZPOPMIN k")) == [[b"a", 1]]
        assert [await call(), await call()] == [[b"k", b"b", 2]] * 2


async def test_pops_of_a_set_that_run_as_one_each_find_their_own_member_again(site):
    async with talking(site) as talk:
        await talk("SADD k a b c d e")
        latch, end = hold(site, "SPOP k"), in_ms(site, 20_000)
        attempts = [pb.Attempt(call_id=os.urandom(8), began=in_ms(site, 0)) for _ in range(3)]
        for number, attempt in enumerate(attempts, start=1):
            talk.send("SPOP k", until=end, attempt=attempt, id=number)
        await until(lambda: site.redis.grpc.running == 3)
        site.node.latches.release(latch)
        responses = sorted([await talk.responses.get() for _ in attempts], key=lambda x: x.id)
        for response, attempt in zip(responses, attempts, strict=True):
            attempt.number = 1
            assert values(await talk("SPOP k", until=end, attempt=attempt)) == values(response)
        assert len({values(each)[0] for each in responses}) == 3
        assert values(await talk("SCARD k")) == [2]


@pytest.mark.parametrize(
    ("fill", "pop", "found", "meanwhile", "read", "left"),
    [
        ("HSET k f new", "HDEL k f", b"new", ["HSET k f next"], "HGET k f", b"next"),
        ("HINCRBY k f 6", "HDEL k f", b"6", ["HINCRBY k f 1"], "HGET k f", b"1"),
        ("HINCRBY k f 6", "HDEL k f", b"6", ["HINCRBY k f 1", "HDEL k f"] * 6, "HGET k f", None),
        ("ZADD k 2.5 a", "ZREM k a", score_text(2.5), ["ZINCRBY k 1 a"], "ZSCORE k a", 1),
    ],
)
async def test_every_attempt_of_a_pop_by_name_returns_a_value_that_its_client_has_not_read(
    site, fill, pop, found, meanwhile, read, left
):
    async with talking(site) as talk:
        await talk(fill)
        call = Call(site, talk, pop, known_digest=digest_of(b"old"))
        assert (await call(), call.response.replaced_value) == (1, found)
        await talk(*meanwhile)
        assert (await call(), call.response.replaced_value) == (1, found)
        assert values(await talk(read)) == [left]


@pytest.mark.site(value_bytes=1_024)
async def test_a_pop_by_name_leaves_an_unread_value_that_is_too_large_to_keep(site):
    async with talking(site) as talk:
        await talk(("HSET", "k", "f", large := bytes(1_024)))
        call = Call(site, talk, "HDEL k f", known_digest=digest_of(b"old"))
        assert (await call(), call.response.replaced_value) == (0, large)
        assert await Call(site, talk, "HDEL k f", known_digest=digest_of(large))() == 1


@pytest.mark.parametrize(
    ("fill", "meanwhile", "left"),
    [("HINCRBY k f 1", "HINCRBY k f 4", b"5"), ("HSET k f 1", "HDEL k f", None)],
)
async def test_a_pop_by_name_that_loses_its_latch_does_not_return_an_outdated_value(
    site, monkeypatch, fill, meanwhile, left
):
    write_notes = named_pops.write_notes

    def stalled(*arguments):
        yield site.connect().pipeline(meanwhile)
        return (yield from write_notes(*arguments))

    async with talking(site) as talk:
        await talk(fill)
        lose_latches(monkeypatch)
        monkeypatch.setattr(named_pops, "write_notes", stalled)
        assert await Call(site, talk, "HDEL k f", known_digest=digest_of(b"1"))() == "TRYAGAIN"
        assert values(await talk("HGET k f")) == [left]


@pytest.mark.parametrize(
    ("fill", "increment", "pop", "known", "read"),
    [
        ("ZADD k 5 a", "ZINCRBY k 1 a", "ZREM k a", score_text(5.0), "ZSCORE k a"),
        ("HSET k f 5", "HINCRBYFLOAT k f 1", "HDEL k f", b"5", "HGET k f"),
    ],
)
async def test_an_increment_counts_although_its_member_was_popped_before_its_retry(
    site, fill, increment, pop, known, read
):
    async with talking(site) as talk:
        await talk(fill)
        retry = Call(site, talk, increment, number=1)  # The first attempt has reached no node.
        assert await Call(site, talk, pop, known_digest=digest_of(known))() == 1
        assert [float(await retry()), *map(float, values(await talk(read)))] == [1, 1]


CREATING_WRITES = [
    "HSET k f v", "HSETNX k f v", "HINCRBY k f 1", "HINCRBYFLOAT k f 0.5", "SADD k a", "ZADD k 1 a",
    "ZINCRBY k 1 a", "RPUSH k a", "PFADD k a", "PFMERGE k",
]  # fmt: skip


@pytest.mark.parametrize("write", CREATING_WRITES)
async def test_with_keep_ttl_a_write_sets_the_ttl_only_of_a_key_without_one(site, write):
    async def ttl_after_write(seconds):
        return values(await talk(write, "TTL k", ttl_ms=1_000 * seconds, keep_ttl=True))[1]

    async with talking(site) as talk:
        assert 500 < await ttl_after_write(600) <= 600
        assert 500 < await ttl_after_write(900) <= 600
        assert 500 < await ttl_after_write(300) <= 600
        await talk("PERSIST k")
        assert 200 < await ttl_after_write(300) <= 300
        await talk(write, expires_ms=1)
        assert 800 < await ttl_after_write(900) <= 900


@pytest.mark.parametrize(("keep_ttl", "seconds"), [(False, 900), (True, 600)])
async def test_a_hyperloglog_that_is_stored_as_a_string_takes_a_ttl(site, keep_ttl, seconds):
    async with talking(site) as talk:
        redis = site.connect()
        await redis("PFADD", "source", "a")
        await redis("SET", "k", await redis("GET", "source"), "EX", 600)
        _, ttl = values(await talk("PFADD k a", "TTL k", ttl_ms=900_000, keep_ttl=keep_ttl))
        assert seconds - 100 < ttl <= seconds


@pytest.mark.parametrize("write", CREATING_WRITES)
async def test_a_write_gives_a_new_or_an_existing_key_the_ttl_of_its_request(site, write):
    async with talking(site) as talk:
        for ttl_ms in (900_000, 600_000):
            _, left_ms = values(await talk(write, "PTTL k", ttl_ms=ttl_ms))
            assert ttl_ms - 100_000 < left_ms <= ttl_ms
        assert values(await talk(write, "EXISTS k", expires_ms=1))[1] == 0


@pytest.mark.parametrize(
    "fields",
    [
        {"ttl_ms": 1, "expires_ms": 1},
        {"attempt": {"number": 200}},
        {"attempt": {"call_id": b"short", "began": 1}},
        {"attempt": {"call_id": b"12345678"}},
        {"attempt": {"call_id": b"12345678", "began": 1, "increment_id": b"x" * 16}},
        {"confirmed": {"key": b"k"}},
    ],
    ids=str,
)
async def test_invalid_terms_are_refused(site, fields):
    async with talking(site) as talk:
        failure = (await talk("SADD k a", until=in_ms(site, 20_000), **fields)).failure
        assert (failure.code, values(await talk("EXISTS k"))) == (pb.INVALID_REQUEST, [0])


@pytest.mark.parametrize(
    ("write", "retried"),
    [("SADD k a", [1, 0, 0]), ("HSET k f v", [0, 0, 0]), ("ZADD k 1 a", [0, 0, 0])],
)
async def test_no_retry_of_writes_that_ran_as_one_adds_the_member_a_second_time(
    site, write, retried
):
    async with talking(site) as talk:
        latch, end = hold(site, "DEL k"), in_ms(site, 20_000)
        attempts = [pb.Attempt(call_id=os.urandom(8), began=in_ms(site, 0)) for _ in range(3)]
        for number, attempt in enumerate(attempts, start=1):
            talk.send(write, until=end, attempt=attempt, id=number)
            attempt.number = 1
        await until(lambda: site.redis.grpc.running == 3)
        site.node.latches.release(latch)
        responses = sorted([await talk.responses.get() for _ in attempts], key=lambda x: x.id)
        assert [values(each)[0] for each in responses] == [1, 0, 0]
        again = [await talk(write, until=end, attempt=each) for each in reversed(attempts)]
        assert [values(each)[0] for each in reversed(again)] == retried


def first_increment(site, talk, command, **fields):
    writer = CounterWriter()
    writer.waiting.append((amount := int(command.split()[-1]), None))
    write_id = writer.next_write(site.redis.host.wall_ms(), os.urandom).write_id
    return Call(site, talk, command, increment_id=write_id, total=amount, **fields)


@pytest.mark.parametrize("was_counter", [False, True])
@pytest.mark.parametrize(
    "stored", [0.5, 1e-5, 1e-30, 1e16, 1e20, 10**19, -1e19, 1e300, ".5", "+5", "0x10"]
)
async def test_a_client_adds_an_integer_once_to_every_number_that_takes_a_float(
    site, stored, was_counter
):
    async with talking(site) as talk:
        if was_counter:
            await talk("HINCRBY k f 7")
        await talk(f"HSET k f {stored} g {stored}")
        assert values(await talk("HINCRBY k f 16")) == ["ERR"]
        assert await first_increment(site, talk, "HINCRBY k f 16")() == "ERR"
        (expected,) = values(await talk("HINCRBYFLOAT k g 16"))
        call = first_increment(site, talk, "HINCRBY k f 16", allows_fraction=True)
        found = [await call(), await call(), *values(await talk("HGET k f"))]
        assert [*map(float, found)] == [float(expected)] * 3


@pytest.mark.parametrize("stored", [b"text", b"inf", b"%d" % (2**63 - 1)])
async def test_a_client_adds_no_integer_to_text_or_beyond_64_bits(site, stored):
    async with talking(site) as talk:
        await talk(("HSET", "k", "f", stored))
        assert await first_increment(site, talk, "HINCRBY k f 1", allows_fraction=True)() == "ERR"
        assert values(await talk("HGET k f")) == [stored]


@pytest.mark.parametrize("is_removed_again", [False, True])
@pytest.mark.parametrize("lost_attempts", [0, 1, 2])
@pytest.mark.parametrize(
    ("fill", "pop", "give_back", "read"),
    [
        ("HSET k m 1 x 1", "HDEL k m", "HSETNX k m 1", "HEXISTS k m"),
        ("HINCRBY k m 1", "HDEL k m", "HSETNX k m 1", "HEXISTS k m"),
        ("ZADD k 1 m 2 x", "ZREM k m", "ZADD k NX 1 m", "ZCOUNT k 1 1"),
        ("ZADD k 1 m 2 x", "ZPOPMIN k", "ZADD k NX 1 m", "ZCOUNT k 1 1"),
        ("SADD k m", "SPOP k", "SADD k m", "SISMEMBER k m"),
    ],
)
async def test_a_member_that_is_given_back_yields_to_a_later_removal_but_not_to_a_retry(
    site, fill, pop, give_back, read, lost_attempts, is_removed_again
):
    async with talking(site) as talk:
        await talk(fill)
        is_named = pop.endswith("m")
        popping = Call(site, talk, pop, known_digest=digest_of(b"old") * is_named)
        assert await popping()
        await until(lambda: in_ms(site, -2) > popping.response.hlc)
        if is_removed_again:
            await talk(fill, pop)
        if pop.startswith("Z"):  # Another client's retry leaves only a receipt.
            await Call(site, talk, "ZADD k XX 5 m", number=1)()
        await Call(site, talk, give_back, number=lost_attempts, failed_at=popping.response.hlc)()
        assert values(await talk(read)) == [int(not is_removed_again)]


@pytest.mark.parametrize(
    ("write", "read"), [("HSETNX k m 1", "HEXISTS k m"), ("ZADD k GT 1 m", "ZCARD k")]
)
async def test_resolving_a_conditional_write_that_never_arrived_makes_it(site, write, read):
    async with talking(site) as talk:
        failed_at = in_ms(site, -5)
        assert await Call(site, talk, write, number=1, failed_at=failed_at)() == 1
        assert values(await talk(read)) == [1]
