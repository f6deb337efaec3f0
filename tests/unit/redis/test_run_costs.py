"""A step of a long script or transaction costs no more than a step of a short one.

Work is the number of function calls. The thresholds for large keys are scaled down, so that loops
of a few dozen steps cross them.
"""

from __future__ import annotations

import cProfile
import re

import pytest

from kvnode.core.requests.scan import page, slices
from kvnode.core.writes.put import Delete
from kvnode.redis.commands import sets
from kvnode.redis.typed import summaries
from kvnode.redis.typed.lists import home
from kvnode.redis.typed.zsets import reads
from kvnode.redis.values import buffer, commits, draft_scans
from kvnode.runtime.clients.requests import Write
from tests.support.clients.resp import Error
from tests.support.tiers import long_except
from tests.unit.redis.builders import EACH_LINE, PATIENT, on_a_node
from tests.unit.runtime.builders import until

LIMITS = PATIENT | {"silence_ms": 60_000, "max_skew_ms": 600_000}
"""A loaded machine must not make a run start again, or store its buffer early."""
FEW, SHORT, LONG = 10, 40, 160
GROWTH_MAX = 1.15
"""A bisection takes a little longer in a longer run, and some calls depend on the time."""

# "#" is the number of the step, "@" is half of that, and "%" visits all those numbers out of order.
# A key that is "filled" begins with a member "m#" for each step.
LOOPS = {
    "string": [
        "INCR k", "INCR k#", "SET k #; GET k", "APPEND k x", "INCRBYFLOAT k 0.5", "SET k# 1 NX",
        "INCR k; EXPIRE k 999", "DEL k; INCR k", "SET k 1; RENAME k j", "PFADD k #; PFCOUNT k",
        "XADD k * f #; XLEN k", "XADD k MAXLEN 5 * f #",
    ],
    "hash": [
        "HSET k n# 1; HLEN k", "HINCRBY k f 1", "HINCRBY k m% 1; HLEN k", "HSETNX k n# 1",
        "HDEL k m#; HLEN k", "HDEL k m#; EXISTS k", "HSET k n# 1; EXPIRE k 999",
        "DEL k; HSET k n# 1; HGETALL k", "DEL k; HSET k n# 1 o# 1 p# 1 q# 1 r# 1; HLEN k",
    ],
    "set": [
        "SADD k n#; SCARD k", "SPOP k", "SADD k n#; SPOP k", "SREM k m#; EXISTS k",
        "EXPIRE k 999; SREM k m#", "SMOVE k j m#; SCARD j", "SADD k# a; SPOP k#",
        "SADD k n# then SPOP k",
    ],
    "sorted set": [
        "ZINCRBY k 1 a", "ZINCRBY k 1 m#", "ZADD k % n#; ZCARD k", "ZADD k % n#; ZRANGE k 0 0",
        "ZINCRBY k 1 a; ZRANGEBYSCORE k 0 +inf LIMIT 0 1", "ZADD k % n#; ZRANK k n#",
        "ZINCRBY k 7 m%; ZREVRANK k m%", "ZADD k % n#; ZCOUNT k 2 %", "ZADD k % n#; ZRANGE k @ @",
        "ZPOPMIN k", "ZADD k % n#; ZPOPMAX k", "ZREM k m#; ZRANGE k 0 0", "ZREM k m%; ZCARD k",
        "ZADD k # n#; ZREMRANGEBYSCORE k 0 @; ZCARD k", "ZADD k % n#; ZREMRANGEBYRANK k 0 -7",
        "ZADD k % n#; ZREMRANGEBYRANK k 6 -1", "ZADD k % n# then ZPOPMIN k",
    ],
    "list": [
        "RPUSH k #; LLEN k", "LPOP k; EXISTS k", "RPUSH k #; LPOP k", "RPUSH k #; RPOP k",
        "LPUSH k # #; LPOP k", "LPUSH k #; LTRIM k 0 5", "RPUSH k #; LINDEX k @",
        "RPUSH k #; LSET k @ x", "RPUSH k #; LRANGE k -3 -1", "LMOVE k k LEFT RIGHT",
        "LMOVE k j LEFT RIGHT", "RPUSH k n#; LREM k -1 n#", "RPUSH k# a; LPOP k#",
        "DEL k; RPUSH k #; LRANGE k 0 -1", "RPUSH k # then LPOP k", "RPUSH k # then RPOP k",
        "DEL k then RPUSH k #; LPOP k", "RPUSH k #; EXPIRE k 999; LPOP k",
    ],
}  # fmt: skip
MANY_KEYS = "ZINCRBY k# 1 a; ZINCRBY j# 1 a"
FILLS = {
    "hash": ("HSET", "m# 1"),
    "set": ("SADD", "m#"),
    "sorted set": ("ZADD", "# m#"),
    "list": ("RPUSH", "m#"),
}
CASES = [
    (loop, filled)
    for kind, loops in LOOPS.items()
    for loop in loops
    for filled in ("", *([kind] if kind in FILLS and "k#" not in loop else []))
]


@pytest.fixture(autouse=True)
def low_thresholds(monkeypatch) -> None:
    for module in (summaries, reads, home):
        monkeypatch.setattr(module, "SCANNED_MEMBERS", 4)
    monkeypatch.setattr(reads, "CHECKED_ENTRIES", 2)
    monkeypatch.setattr(sets, "_POP_AMONG", 2)


def lines_of(loop: str, steps: int) -> list[str]:
    return [
        line.replace("#", str(at)).replace("@", str(at // 2)).replace("%", str(at * 7_919 % steps))
        for part in loop.split(" then ")
        for at in range(steps)
        for line in part.split("; ")
    ]


def fill(kind: str, key: str, count: int) -> str:
    name, member = FILLS[kind]
    return " ".join([name, key, *lines_of(member, count)])


def script(lines: list[str], *, declares: bool = True) -> tuple[object, ...]:
    names = dict.fromkeys(re.findall(r"\b[jk]\d*\b", " ".join(lines)) if declares else ())
    return ("EVAL", EACH_LINE, len(names), *names, *lines)


RUNS = {
    "transaction": lambda lines: ["MULTI", *lines, "EXEC"],
    "watched": lambda lines: ["WATCH k", "MULTI", *lines, "EXEC"],
    "script": lambda lines: [script(lines)],
    "undeclared keys": lambda lines: [script(lines, declares=False)],
}


def calls_in(profile: cProfile.Profile) -> int:
    """Return the calls of the node's functions. Those of the event loop depend on the time."""
    entries = [each for each in profile.getstats() if not isinstance(each.code, str)]
    counted = re.compile(r"/(kvnode/(redis|core)|sortedcontainers)/").search
    return sum(each.callcount for each in entries if counted(each.code.co_filename))


def work_of(run: str, loop: str, filled: str, steps: int) -> int:
    profile = cProfile.Profile()

    async def measure(site) -> None:
        redis = site.connect()
        if filled:
            await redis.pipeline(fill(filled, "k", steps))
        with profile:
            replies = (await redis.pipeline(*RUNS[run](lines_of(loop, steps))))[-1]
            await until(lambda: site.redis.is_idle)
        assert isinstance(replies, list) and not any(isinstance(x, Error) for x in replies), replies

    on_a_node(measure, **LIMITS)
    return calls_in(profile)


def check_linear(run: str, loop: str, filled: str) -> None:
    """Compare the work of the late steps with that of the early ones."""
    few, some, many = (work_of(run, loop, filled, steps) for steps in (FEW, SHORT, LONG))
    short, long = (some - few) / (SHORT - FEW), (many - some) / (LONG - SHORT)
    assert long <= GROWTH_MAX * short


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "filled"),
    long_except(
        CASES,
        ("HSET k n# 1; HLEN k", "hash"),
        ("DEL k; HSET k n# 1; HGETALL k", ""),
        ("SPOP k", "set"),
        ("ZADD k % n#; ZRANK k n#", "sorted set"),
        ("SADD k n#; SPOP k", ""),
        ("RPUSH k #; LPOP k", ""),
    ),
)
def test_the_work_of_a_transaction_is_linear(loop, filled) -> None:
    check_linear("transaction", loop, filled)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "loop"),
    long_except(
        [
            (run, loop)
            for run in ("watched", "script", "undeclared keys")
            for loop in ("HSET k n# 1; HLEN k", MANY_KEYS, "RPUSH k #; LPOP k")
        ],
        ("script", "HSET k n# 1; HLEN k"),
        ("undeclared keys", MANY_KEYS),
    ),
)
def test_the_work_of_other_runs_is_linear(run, loop) -> None:
    check_linear(run, loop, "")


@pytest.mark.site(**LIMITS)
async def test_a_scan_in_a_run_goes_on_behind_pages_that_hold_only_tombstones(site, monkeypatch):
    monkeypatch.setattr(slices, "SLICE_OMITTED", 4)
    is_over = page.ScanPage.is_over
    monkeypatch.setattr(page.ScanPage, "is_over", lambda it, now: it.has_moved or is_over(it, now))
    redis = site.connect()
    await redis.pipeline(fill("sorted set", "k", 40), "ZREMRANGEBYSCORE k 1 37")
    lines = ["ZADD k 20 n", "ZRANGE k 0 -1", "ZREM k m39", "ZREVRANGE k 0 -1"]
    replies = (await redis.pipeline("MULTI", *lines, "EXEC"))[-1]
    assert replies == [1, b"m0 n m38 m39".split(), 1, b"m38 n m0".split()]


def test_ordering_the_writes_of_many_pushes_is_linear(monkeypatch) -> None:
    class Replicas(bytes):
        lookups = 0

        def __hash__(self) -> int:
            Replicas.lookups += 1
            return super().__hash__()

    monkeypatch.setattr(commits, "_replicas_of", lambda _, write: Replicas(write.key))
    writes = [Write("default", key, Delete()) for key in (b"hash", b"left", b"right")] * 200
    stages = commits.in_stages(None, writes, {("default", b"left"), ("default", b"right")})
    assert [write.key for write in stages[0]] == [b"hash"] * 200
    assert Replicas.lookups <= 10 * len(writes)


# ---- the replies -------------------------------------------------------------------------------

MEMBERS = 24
CHANGES_AND_READS = {
    "hash": (
        "HSET K m{a} 1", "HSET K m{a} 1 m{b} 2 m{c} 3", "HDEL K m{a} m{b}", "HINCRBY K m{a} 1",
        "HLEN K", "HLEN K", "EXISTS K",
    ),
    "set": (
        "SADD K m{a} m{b} m{c}", "SREM K m{a} m{b}", "SCARD K", "SINTERCARD 1 K", "EXISTS K",
    ),
    "sorted set": (
        "ZADD K {a} m{b} {b} m{c} {c} m{a}", "ZADD K {a} m{a}", "ZINCRBY K {a} m{b}", "ZREM K m{a}",
        "ZPOPMIN K", "ZPOPMAX K", "ZREMRANGEBYRANK K {a} {a}", "ZCARD K", "ZRANK K m{a}",
        "ZREVRANK K m{a}", "ZCOUNT K {a} {b}", "ZRANGE K {a} {b}", "ZREVRANGE K {a} -{b}",
        "ZRANGEBYSCORE K {a} +inf LIMIT {b} 2", "ZREVRANGEBYSCORE K {a} 3 LIMIT {b} 2",
    ),
    "list": (
        "RPUSH K {a} {b}", "LPUSH K {a} {b}", "LPOP K", "RPOP K", "LREM K 1 m{a}", "LTRIM K 1 -2",
        "LINSERT K AFTER m{a} {b}", "LSET K {a} {b}", "LINDEX K {a}", "LINDEX K -{a}",
        "LRANGE K {a} {b}", "LLEN K",
    ),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "memory"),
    long_except(
        [(kind, memory) for kind in FILLS for memory in ("ample", "few members", "few drafts")],
        *[(kind, "ample") for kind in FILLS],
        ("sorted set", "few members"),
        ("sorted set", "few drafts"),
    ),
)
@pytest.mark.site(**LIMITS)
async def test_a_run_on_a_large_key_replies_as_its_commands_do_one_by_one(
    site, rng, monkeypatch, kind, memory
) -> None:
    if memory == "few members":
        monkeypatch.setattr(draft_scans, "KEPT_BYTES_MAX", 2_000)
    if memory == "few drafts":
        monkeypatch.setattr(buffer, "RUN_WRITES_MAX", 20)

    def line() -> str:
        if not rng.randrange(80):
            return "DEL K"
        a, b, c = (rng.randrange(MEMBERS + 6) for _ in range(3))
        return rng.choice(CHANGES_AND_READS[kind]).format(a=a, b=b, c=c)

    redis = site.connect()
    for _ in range(3):
        await redis.pipeline(fill(kind, "one", MEMBERS), fill(kind, "all", MEMBERS))
        lines = [line() for _ in range(50)]
        expected = [await redis(*each.replace(" K", " one").split()) for each in lines]
        queued = [each.replace(" K", " all") for each in lines]
        assert (await redis.pipeline("MULTI", *queued, "EXEC"))[-1] == expected, lines
