"""Every writing command is applied whole or refused whole, whatever happens at any of its steps.

A case first runs undisturbed. It then runs once for each of its steps, with fresh keys, and is held
before that step while the space runs out, its keys expire, their eviction is requested, or the node
is overloaded.
"""

import asyncio
import re
from dataclasses import replace
from itertools import count

import pytest

from kvnode.core.jobs.rebalance.rebalancer import DiskUsage
from kvnode.core.keys import encode_key
from kvnode.core.messages.background import BackgroundRequests, EvictKeys, Victim
from kvnode.core.messages.events import ErrorCode
from kvnode.core.requests.quorum.refusals import refused
from kvnode.core.ring.member_status import MemberStatus
from kvnode.core.ring.rights import Role
from kvnode.core.ring.topology import Evict
from kvnode.core.tasks.steps import Fetch, Wait
from kvnode.core.writes.put import Delete, Put
from kvnode.redis.execution.admission import FREEING
from kvnode.redis.execution.table import all_commands
from kvnode.redis.lua.cache import sha_of
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import node_session
from kvnode.redis.typed.lists.procedures import list_give_back, list_pop
from kvnode.redis.values.stored import store
from kvnode.runtime import clock
from kvnode.runtime.clients.requests import Read, Write
from tests.support.clients.resp import Error
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.redis.builders import PATIENT, RedisSite, fails
from tests.unit.runtime.builders import ALONE, turns

pytestmark = pytest.mark.slow

VALUE_BYTES, LIMIT, TTL_MS = 4_096, 1 << 30, 20_000
LARGE = "x" * (10 * VALUE_BYTES)


def spread(pattern, size=130):
    """Return the arguments for more members than one step writes."""
    return " ".join(pattern.format(n) for n in range(size))


CONTENTS = {
    "str": ["SET @str 10"],
    "counter": ["INCRBY @counter 10"],
    "large": [f"SET @large {LARGE}"],
    "hash": ["HSET @hash a 1 b 2", "HINCRBY @hash n 5"],
    "set": ["SADD @set a b c"],
    "set2": ["SADD @set2 c d"],
    "single": ["SADD @single a"],
    "list": ["RPUSH @list a b a c"],
    "list2": ["RPUSH @list2 x"],
    "zset": ["ZADD @zset 1 a 2 b 3 c"],
    "zset2": ["ZADD @zset2 5 c 6 d"],
    "lex": ["ZADD @lex 0 a 0 b 0 c"],
    "stream": ["XADD @stream 1 f v", "XADD @stream 2 f v"],
    "hll": ["PFADD @hll a b"],
    "hll2": ["PFADD @hll2 c d e f"],
    "bighash": [f"HSET @bighash {spread('f{} v')}"],
    "biglist": [f"RPUSH @biglist {spread('i{}', 260)}"],
    "new": [],
    "new2": [],
}
"""The commands that create each key of a case. Every key that exists also gets an expiry."""
MOVE_JOB = "redis.call('rpush',KEYS[2],redis.call('lpop',KEYS[1]))"
SCRIPTS = {
    "MOVE_JOB": MOVE_JOB,
    "MOVE_JOB_SHA": sha_of(MOVE_JOB.encode()),
    "ARCHIVE": "redis.call('hset',KEYS[2],'f',redis.call('get',KEYS[1])) redis.call('del',KEYS[1])",
    "DOUBLE": "return redis.call('append',KEYS[1],redis.call('get',KEYS[1]))",
}
COMMANDS = (
    "APPEND @str x", "APPEND @large x", "APPEND @counter 1", "BLMOVE @list @list2 LEFT RIGHT 1",
    "BLMPOP 1 1 @list LEFT COUNT 2", "BLPOP @list 1", "BRPOP @list 1", "BRPOPLPUSH @list @new 1",
    "BZMPOP 1 1 @zset MIN COUNT 2", "BZPOPMAX @zset 1", "BZPOPMIN @zset 1", "COPY @hash @new",
    "COPY @large @new", "COPY @list @zset REPLACE", "DECR @counter", "DECRBY @str 3",
    "DEL @str @hash", "EVAL MOVE_JOB 2 @list @list2", "EVAL ARCHIVE 2 @str @hash",
    "EVAL DOUBLE 1 @str", "EVALSHA MOVE_JOB_SHA 2 @list @new", "EXPIRE @hash 999999 GT",
    "EXPIREAT @counter 99999999999 XX", "GETDEL @large", "GETEX @str PERSIST", "GETSET @counter 0",
    f"HDEL @bighash {spread('f{}')}", "HINCRBY @hash n 1", "HINCRBY @hash m 1",
    "HINCRBYFLOAT @hash a 0.5", "HMSET @hash a 2 c 3", f"HSET @hash {spread('f{} v')}",
    f"HSET @new {spread('f{} v')}", "HSETNX @hash c 3", "INCR @counter",
    "INCRBY @counter 9000000000000000000", "INCRBYFLOAT @str 0.5", "LINSERT @list BEFORE b x",
    "LMOVE @list @list2 LEFT LEFT", "LMPOP 1 @list RIGHT COUNT 2", "LPOP @list", "LPUSH @new a b",
    "LPUSHX @list x", "LREM @list 0 a", "LSET @list 1 longer", "LTRIM @biglist 0 0",
    f"MSET @str 1 @new {LARGE} @new2 2", "MSETNX @new 1", "PERSIST @zset", "PEXPIRE @list 99999999",
    "PEXPIREAT @str 99999999999999 GT", "PFADD @hll x y z", "PFMERGE @hll @hll2",
    f"PSETEX @str 999999999 {LARGE}", "RENAME @zset @hash", "RENAME @str @new",
    "RENAMENX @stream @new", "RPOP @list 2", "RPOPLPUSH @list @list",
    f"RPUSH @list {spread('i{}', 260)}", "RPUSHX @list x", "SADD @set x y",
    "SDIFFSTORE @set @set @set2",
    f"SET @str {LARGE}", "SET @str longer XX KEEPTTL GET", f"SETEX @new 999999 {LARGE}",
    "SETNX @new 1", "SETRANGE @str 5 x", "SINTERSTORE @str @set @set2", "SMOVE @set @set2 a",
    "SPOP @single", "SREM @set a b", "SUNIONSTORE @set @set @set2", "UNLINK @list @large",
    "XADD @stream MAXLEN 2 3 f v", "XDEL @stream 1", "XTRIM @stream MAXLEN 1",
    "ZADD @zset 9 a 4 d", "ZADD @zset GT 9 a 4 d", "ZDIFFSTORE @zset 2 @zset @zset2",
    "ZINCRBY @zset 5 a", "ZINTERSTORE @zset2 2 @zset @zset2", "ZMPOP 1 @zset MAX COUNT 2",
    "ZPOPMAX @zset", "ZPOPMIN @zset 2", "ZRANGESTORE @zset2 @zset 0 1", "ZREM @zset a b",
    "ZREMRANGEBYLEX @lex [a [b", "ZREMRANGEBYRANK @zset 0 1", "ZREMRANGEBYSCORE @zset 1 2",
    "ZUNIONSTORE @zset 2 @zset @zset2",
)  # fmt: skip
TRANSACTIONS = (
    "MULTI; DEL @list; RPUSH @list x y; EXEC",
    "MULTI; HGET @hash a; HSET @hash c 3; HINCRBY @hash m 1; HLEN @hash; EXEC",
    "MULTI; GET @counter; INCR @counter; INCR @str; APPEND @str 0; EXEC",
    "MULTI; LLEN @list; RPUSH @list x; LPOP @list; PERSIST @list; EXEC",
    "MULTI; SADD @set x; ZADD @zset 4 d; XADD @stream 3 f v; PFADD @hll x; EXEC",
    "MULTI; HSET @new a 1; PEXPIRE @new 1; HSET @new b 2; HLEN @new; EXEC",
    "MULTI; SREM @set a; LPOP @list; EXEC",
    "WATCH @hash; MULTI; DEL @str; HSET @hash c 3; EXEC",
    "MULTI; DEL @str; EVAL MOVE_JOB 2 @list @list2; EXEC",
)
READS = (
    "GET @large", "MGET @large @str", "HGETALL @bighash", "LRANGE @biglist 0 -1",
    "SUNION @set @set2", "ZUNION 2 @zset @zset2", "PFCOUNT @hll @hll2",
    "MULTI; LLEN @list; GET @str; LRANGE @list 0 -1; SCARD @set; EXEC",
)  # fmt: skip
READERS = {
    "GET @": r"@(str|counter|large|hll|new)",
    "HGETALL @": r"hash|HSET",
    "SMEMBERS @": r"@(set|single)",
    "LRANGE @ 0 -1": r"list|PUSH",
    "ZRANGE @ 0 -1 WITHSCORES": r"@(zset|lex)",
    "XRANGE @ - +": r"@stream",
}
"""For each type, a read that also shows members without a header, and the cases that need it."""
ABSENT = {"PTTL @": -2}


def test_every_writing_command_has_a_case():
    writing = {each.name for each in all_commands() if Role.WRITE in each.roles}
    assert {case.split()[0] for case in COMMANDS} == writing >= FREEING


def comparable(reply, prefix):
    if isinstance(reply, Error):
        return reply.text.split()[0]
    if isinstance(reply, list):
        return [comparable(each, prefix) for each in reply]
    return reply.removeprefix(prefix.encode()) if isinstance(reply, bytes) else reply


class Trial:
    """One run of a case, on keys of its own."""

    numbers = count()

    def __init__(self, site, case):
        self.site, self.redis, self.prefix = site, site.connect(), f"{next(self.numbers)}:"
        self.names = [*dict.fromkeys(re.findall(r"@(\w+)", case))]
        *self.before, self.last = map(self.words, case.split("; "))
        self.case, self.steps = case, 0

    def words(self, line):
        return [SCRIPTS.get(word, word.replace("@", self.prefix)) for word in line.split()]

    async def prepare(self, *, begins=True):
        lines = [line for name in self.names for line in CONTENTS[name]]
        lines += [f"PEXPIRE @{name} {TTL_MS}" for name in self.names]
        replies = await self.redis.pipeline(*map(self.words, lines), *self.before * begins)
        assert not any(isinstance(each, Error) for each in replies)
        return self

    async def run(self, at=None, event=None):
        """Return the reply. `event` happens just before the step with the number `at`."""
        executor, tasks = self.site.clients.executor, []
        start = executor.start

        async def start_after_event(*arguments):
            await event(self)
            start(*arguments)

        def start_step(*arguments, **options):
            self.steps += 1
            if self.steps - 1 == at:
                tasks.append(asyncio.create_task(start_after_event(*arguments)))
                return None
            return start(*arguments, **options)

        executor.start = start_step
        try:
            reply = await self.redis(*self.last)
        finally:
            del executor.start
        await asyncio.gather(*tasks)
        if at is not None and at >= self.steps:  # A background job has added steps to the model.
            await event(self)
        return comparable(reply, self.prefix)

    async def state(self):
        """Return what each kind of reader finds in each key, and whether the key has a TTL."""
        if "PEXPIRE @new 1" in self.case:
            await pass_time()
        reads = [line for line, cases in READERS.items() if re.search(cases, self.case)]
        states = []
        for name in self.names:
            lines = [self.words(line.replace("@", f"@{name}")) for line in ("PTTL @", *reads)]
            ttl, *found = comparable(await self.redis.pipeline(*lines), self.prefix)
            state = {"PTTL @": min(ttl, 0)}
            for line, reply in zip(reads, found, strict=True):
                if reply:
                    state[line] = (
                        sorted(reply) if line[0] in "HS" and type(reply) is list else reply
                    )
            states.append(state)
        return states


def site_with(**settings):
    keyspaces = tuple(replace(each, **settings) for each in ALONE.keyspaces)
    return RedisSite(replace(ALONE, keyspaces=keyspaces), value_bytes=VALUE_BYTES, **PATIENT)


async def undisturbed(site, case):
    if "SHA" in case:
        await site.connect()("SCRIPT", "LOAD", MOVE_JOB)
    trial = await Trial(site, case).prepare()
    reply = await trial.run()
    assert trial.steps and not re.search("ERR|WRONGTYPE|UNCERTAIN|TRYAGAIN", str(reply))
    return trial, reply


async def pass_time(_=None):
    clock.set_wall_offset(clock._Wall.skew_ms + TTL_MS + 1_000)


@pytest.fixture(autouse=True)
def real_time_afterwards():
    yield
    clock.set_wall_offset(0)


def for_cases(*cases):
    """Run a test for each case. CI runs those that once failed, and a write of each type."""
    in_ci = (
        "ZUNIONSTORE", "HSET @hash", "MULTI; DEL @list", "MULTI; HGET", "MULTI; SADD", "SMOVE",
        "MSET ", "INCR ", "LMOVE", "RENAME @zset", "GET ", "HGETALL", "EVAL MOVE_JOB",
        "MULTI; LLEN",
    )  # fmt: skip
    marks = {case: () if case.startswith(in_ci) else pytest.mark.long for case in cases}
    return pytest.mark.parametrize(
        "case", [pytest.param(case, id=case[:44], marks=marks[case]) for case in cases]
    )


class FullKeyspace:
    """Fills a keyspace by adding to the node's count of its live bytes."""

    settings = {"max_bytes": LIMIT}  # noqa: RUF012

    def __init__(self, site, monkeypatch):
        self.site = site

    async def set(self, is_full):
        counts = self.site.node.replica.live_bytes.keyspaces[b"default"]
        counts.total += (is_full - (counts.total >= LIMIT)) * LIMIT
        await self.site.execute(Write("default", b"turn", Delete()))
        refusal = await self.site.execute(Write("default", b"turn", Put(b"")))
        assert hasattr(refusal, "code") == is_full


class FullDisk:
    """Lets the free space fall below the watermark."""

    settings = {}  # noqa: RUF012

    def __init__(self, site, monkeypatch):
        self.site, self.is_full = site, False
        monkeypatch.setattr(FaultyEngine, "is_full", property(lambda _: self.is_full))

    async def set(self, is_full):
        self.is_full = is_full
        refusal = await self.site.execute(Write("default", b"turn", Put(b"")))
        assert hasattr(refusal, "code") == is_full


@for_cases(*COMMANDS, *TRANSACTIONS)
@pytest.mark.parametrize("kind", [pytest.param(FullKeyspace, marks=pytest.mark.long), FullDisk])
async def test_space_runs_out(case, kind, monkeypatch):
    async with site_with(**kind.settings) as site:
        space = kind(site, monkeypatch)
        model, reply = await undisturbed(site, case)
        applied = reply, await model.state()
        refused = "OOM", await (await Trial(site, case).prepare(begins=False)).state()
        for step in range(-1, model.steps):
            trial = await Trial(site, case).prepare()
            if step < 0:
                await space.set(True)
            reply = await trial.run(step, lambda _: space.set(True))
            outcome = reply, await trial.state()
            await space.set(False)
            only_frees = all(
                line.split()[0] in (*FREEING, "MULTI", "EXEC") for line in case.split("; ")
            )
            if only_frees or re.match("EVAL(SHA)? MOVE_JOB", case):  # It begins by freeing.
                assert outcome == applied, step
            elif step < 0:
                assert outcome == refused
            elif case.startswith("EVAL"):  # A script is admitted at its first write.
                assert outcome in (applied, refused), step
            else:
                assert outcome == applied, step


class Overload:
    """Makes admission control refuse the last operation of each of the next few batches."""

    def __init__(self, site):
        self.gate, self.left = site.clients.gate, 0
        self.admit, self.gate.enter = self.gate.enter, self.enter

    async def begin(self, _=None, batches=3):
        self.left = batches

    def enter(self, share, ops, *, size):
        if not self.left:
            self.admit(share, ops, size=size)
            return
        self.left -= 1
        last = (ops.puts or ops.gets).pop()
        if ops.gets or ops.puts:
            self.admit(share, ops, size=size)
        refusal = refused(last, ErrorCode.OVERLOADED, "node overloaded", retry_after_ms=1)
        self.gate._refuse(ops.session, [refusal])


@for_cases(*COMMANDS, *TRANSACTIONS)
async def test_node_is_overloaded(case):
    async with site_with() as site:
        overload = Overload(site)
        model, reply = await undisturbed(site, case)
        applied = reply, await model.state()
        untouched = "TRYAGAIN", await (await Trial(site, case).prepare(begins=False)).state()
        for step in range(model.steps):
            trial = await Trial(site, case).prepare()
            reply = await trial.run(step, overload.begin)
            overload.left = 0
            assert (reply, await trial.state()) in (applied, untouched), step


async def test_a_command_that_has_not_written_is_refused_at_once_by_an_overloaded_node():
    async with site_with() as site:
        await Overload(site).begin(batches=1)
        assert fails(await site.connect()("HSET", "k", "f", "v"), "TRYAGAIN ", "overloaded")


async def test_a_command_that_has_written_gives_up_if_the_overload_outlasts_the_timeout():
    async with RedisSite(timeout_ms=200) as site:
        overload = Overload(site)
        await overload.begin(batches=-1)
        assert fails(await site.connect()("MSET", "a", 1, "b", 2), "UNCERTAIN ")
        assert overload.left < -2


@for_cases(*COMMANDS, *TRANSACTIONS, *READS)
async def test_keys_expire(case):
    async with site_with() as site:
        model, reply = await undisturbed(site, case)
        await pass_time()
        expected = reply, await model.state()
        for step in range(model.steps):
            trial = await Trial(site, case).prepare()
            outcome = await trial.run(step, pass_time), await trial.state()
            # GET takes the time from its first read.
            assert outcome == expected or (case[:4], step, outcome[0]) == ("GET ", 0, None), step


async def evict(trial):
    """Request the eviction of a trial's keys, and let the job get as far as it can."""
    site = trial.site
    keys = [encode_key("default", (trial.prefix + name).encode()) for name in trial.names]
    victims = tuple(Victim(key, 1 << 60, 1) for key in keys)
    site.pump.submit(BackgroundRequests(1, [EvictKeys(victims)]))
    await evictor_rests(site)


async def evictor_rests(site):
    """Wait until no task waits for a record or a request. It may still wait for a latch."""
    runner = site.node.runner

    def is_working():
        steps = [task.step for task in runner._waiting.values()]
        return runner._ready or any(isinstance(step, Fetch | Wait) for step in steps)

    await turns()
    while is_working():  # noqa: ASYNC110
        await asyncio.sleep(0.001)


@for_cases(*COMMANDS, *TRANSACTIONS, *READS)
@pytest.mark.parametrize(
    "is_isolated",
    [True, pytest.param(False, marks=pytest.mark.long)],
    ids=["isolated", "not isolated"],
)
async def test_evictor_runs(case, is_isolated, monkeypatch):
    monkeypatch.setattr("kvnode.core.jobs.eviction.evictor.WARM_UP_US", 0)
    async with site_with(max_bytes=LIMIT, evict=Evict.LRU, isolate_commands=is_isolated) as site:
        model, expected = await undisturbed(site, case)
        states = await model.state()
        for step in range(model.steps):
            trial = await Trial(site, case).prepare()
            reply = await trial.run(step, evict)
            await evictor_rests(site)
            # Without isolation, GET does not keep its key from eviction.
            may_miss = case.startswith("GET ") and not is_isolated
            assert reply == expected or (may_miss and reply is None), step
            for found, whole in zip(await trial.state(), states, strict=True):
                assert found in (whole, ABSENT), step
        assert site.node.latches.table.is_empty
        if not case.startswith(("MULTI", "WATCH")):
            untouched = await Trial(site, case).prepare()
            await evict(untouched)
            assert await untouched.state() == [ABSENT] * len(untouched.names)


async def test_a_script_that_begins_by_freeing_is_refused_once_the_reserve_is_scarce(monkeypatch):
    async with site_with() as site:
        trial = await Trial(site, "EVAL MOVE_JOB 2 @list @list2").prepare()
        before = await trial.state()
        monkeypatch.setattr(FaultyEngine, "reserve_used", 0.5)
        await FullDisk(site, monkeypatch).set(True)
        assert fails(await trial.redis(*trial.last), "OOM ", "space")
        assert await trial.state() == before
        assert await trial.redis(*trial.words("LPOP @list")) == b"a"


MEMBERS = [f"{n}{'x' * 4_000}" for n in range(60)]
PAIRS = [each for n, member in enumerate(MEMBERS) for each in (f"k{n}", member)]


def report_free(site, free_bytes):
    """Let the node's latest status say how much of its small disk is free."""
    status = MemberStatus(site.node.topology.epoch, free_bytes=free_bytes)
    site.node.rebalancer.disk_usage = lambda: DiskUsage(0, free_bytes)
    site.node.rebalancer.on_status(site.node.number, status)


@pytest.mark.parametrize(
    "commands",
    [
        [["MSET", "d", "new", *PAIRS]],
        [
            [
                "EVAL",
                "redis.call('del', 'd') redis.call('sadd', 'd', unpack(ARGV))",
                1,
                "d",
                *MEMBERS,
            ]
        ],
        ["MULTI", "DEL d", ["HSET", "d", *PAIRS], "EXEC"],
        ["RENAME s d"],
        ["SUNIONSTORE d s"],
        ["ZUNIONSTORE d 1 s"],
    ],
    ids=["MSET", "EVAL", "EXEC", "RENAME", "SUNIONSTORE", "ZUNIONSTORE"],
)
async def test_a_command_that_would_outgrow_the_disk_changes_nothing(commands):
    async with RedisSite(**PATIENT) as site:
        redis = site.connect()
        assert await redis.pipeline(["SADD", "s", *MEMBERS], "SADD d old") == [60, 1]
        report_free(site, 2_000_000)
        assert fails((await redis.pipeline(*commands))[-1], "OOM ", "space")
        assert await redis.pipeline("SMEMBERS d", "SCARD s", "EXISTS k0") == [[b"old"], 60, 0]
        assert await redis("SADD", "d", "small") == 1
        report_free(site, 10**10)
        assert not isinstance((await redis.pipeline(*commands))[-1], Error)
        assert site.redis.host.disk_claims.running == 0


async def test_the_commands_that_are_running_count_against_the_disk():
    async with RedisSite(**PATIENT) as site:
        report_free(site, 8_000_000)
        replies = await asyncio.gather(*[site.connect()("HSET", key, *PAIRS) for key in "abc"])
        refused = [
            key for key, each in zip("abc", replies, strict=True) if comparable(each, "") == "OOM"
        ]
        assert (len(refused), replies.count(60)) == (2, 1)
        redis = site.connect()
        assert await redis.pipeline(*[f"HLEN {key}" for key in refused]) == [0, 0]
        assert await redis("HSET", refused[0], *PAIRS) == 60


async def test_a_large_value_that_would_outgrow_the_disk_is_refused():
    async with site_with() as site:
        redis = site.connect()
        assert await redis("SET", "k", "old") == b"OK"
        report_free(site, 2_000_000)
        assert fails(await redis("SET", "k", LARGE * 10), "OOM ", "space")
        assert await redis("GET", "k") == b"old"


async def test_a_large_value_of_which_only_some_parts_fit_is_refused(monkeypatch):
    async with site_with() as site:
        steps = store(node_session(site.redis.host, "default"), b"k", LARGE.encode())
        card = steps.send(await next(steps))
        parts = steps.send([await site.execute(card[0])])
        stored = await site.execute(parts[0])
        await FullDisk(site, monkeypatch).set(True)
        refused = await site.execute(parts[1])

        def remaining_steps():
            results = [stored, *[refused] * (len(parts) - 1)]
            while True:
                results = yield steps.send(results)

        with pytest.raises(CommandError, match=r"^OOM "):
            await site.run_steps(remaining_steps())
        for write in (card[0], parts[0]):
            assert (await site.execute(Read("default", write.key))).value is None


async def test_an_item_returns_to_a_full_keyspace(monkeypatch):
    async with site_with(max_bytes=LIMIT) as site:
        redis, session = site.connect(), node_session(site.redis.host, "default")
        await redis("RPUSH", "k", "job")
        await FullKeyspace(site, monkeypatch).set(True)
        _, held = await site.run_steps(list_pop(session, b"k", [b"c" * 12, b"", b"1"]))
        await site.run_steps(list_give_back(session, b"k", held))
        assert await redis("LRANGE", "k", 0, -1) == [b"job"]


async def test_a_script_may_return_the_refusal_that_it_has_caught(monkeypatch):
    script = "local x = redis.pcall('set', KEYS[2], 'x') redis.call('del', KEYS[1]) return x"
    async with site_with(max_bytes=LIMIT) as site:
        redis = site.connect()
        await redis("SET", "a", 1)
        await FullKeyspace(site, monkeypatch).set(True)
        assert fails(await redis("EVAL", script, 2, "a", "b"), "OOM ")
        assert await redis("EXISTS", "a", "b") == 0


@pytest.mark.parametrize("keys", [[], ["a"], ["a", "b"]])
async def test_time_stands_still_in_a_script(keys):
    script = "local a = redis.call('time') for i = 1, 2e6 do end return {a, redis.call('time')}"
    async with site_with() as site:
        first, second = await site.connect()("EVAL", script, len(keys), *keys)
        assert first == second
