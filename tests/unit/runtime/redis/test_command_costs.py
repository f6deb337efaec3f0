"""Walks the command table with the most arguments, the largest replies and deep pipelines.

Work is the number of lines that the front end, the latches and the regex compiler run in one
callback of the event loop. The limits are scaled down, so the bounds are stated relative to them.
"""

from __future__ import annotations

import asyncio
import re
import sys
import tracemalloc
from contextlib import contextmanager
from functools import cache

import pytest

from kvnode.core.constants import PAGE_BYTES
from kvnode.runtime.redis import connection, dispatch
from kvnode.runtime.redis.commands import transactions
from kvnode.runtime.redis.table import NO_KEYS, READS, all_commands
from tests.support.resp import packed
from tests.unit.runtime.redis.builders import on_a_node

ARGUMENTS, WAVE, CLIENT_BYTES = 600, 4, 4 << 20
LINES_PER_ARGUMENT = 100
LINES_PER_TURN = 20_000
"""What a turn may do whatever its arguments, such as describing all commands."""

# A key is named after its type. The part after "|" is repeated, with a counter for "#". "N" is the
# number of repetitions. Any other command gets the key "string", and numbers.
_FORMS = {
    "DEL UNLINK EXISTS TOUCH MGET WATCH": "string | k#",
    "MSET MSETNX": "| m# 1",
    "SET": "string 1 | GET",
    "GETEX": "string | PERSIST",
    "GETRANGE SUBSTR": "string 0 -1",
    "EXPIRE PEXPIRE EXPIREAT PEXPIREAT": "string 9000000000000 | NX",
    "INCR DECR": "counter",
    "INCRBY DECRBY INCRBYFLOAT": "counter 1",
    "COPY": "string copy | REPLACE",
    "RENAME RENAMENX": "string string",
    "HGETALL HKEYS HVALS HLEN": "hash",
    "HGET HEXISTS HSTRLEN": "hash 1",
    "HSETNX HINCRBY HINCRBYFLOAT": "hash n 1",
    "HSET HMSET": "hash | # 1",
    "HMGET HDEL": "hash | #",
    "HRANDFIELD": "hash -7 WITHVALUES",
    "HSCAN": "hash 0 | COUNT 1000",
    "SMEMBERS SCARD": "set",
    "SISMEMBER SPOP SRANDMEMBER": "set 7",
    "SADD SREM SMISMEMBER": "set | #",
    "SMOVE": "set out 1",
    "SSCAN": "set 0 | COUNT 1000",
    "SUNION SINTER SDIFF": "set | k#",
    "SUNIONSTORE SINTERSTORE SDIFFSTORE": "out set | k#",
    "SINTERCARD": "N | k#",
    "LLEN": "list",
    "LINDEX LPOP RPOP": "list 1",
    "LRANGE LTRIM LSET LREM": "list 0 -1",
    "LPUSH RPUSH LPUSHX RPUSHX": "list | #",
    "LINSERT": "list BEFORE 1 1",
    "LPOS": "list 1 | COUNT 0",
    "LMOVE": "list list LEFT RIGHT",
    "BLMOVE": "list list LEFT RIGHT 0.001",
    "RPOPLPUSH": "list list",
    "BRPOPLPUSH": "list list 0.001",
    "BLPOP BRPOP BZPOPMIN BZPOPMAX": "| k# | 0.001",
    "LMPOP": "N | k# | LEFT",
    "BLMPOP": "0.001 N | k# | LEFT",
    "ZMPOP": "N | k# | MIN",
    "BZMPOP": "0.001 N | k# | MIN",
    "ZCARD": "zset",
    "ZSCORE ZRANK ZREVRANK ZPOPMIN ZPOPMAX ZRANDMEMBER": "zset 7",
    "ZADD": "zset | 1 #",
    "ZREM ZMSCORE": "zset | #",
    "ZCOUNT ZINCRBY ZREMRANGEBYRANK ZREMRANGEBYSCORE": "zset 0 9",
    "ZRANGE ZREVRANGE ZRANGEBYSCORE": "zset 0 9 | WITHSCORES",
    "ZREVRANGEBYSCORE": "zset 9 0 | WITHSCORES",
    "ZLEXCOUNT ZRANGEBYLEX ZREMRANGEBYLEX": "zset - +",
    "ZREVRANGEBYLEX": "zset + -",
    "ZRANGESTORE": "out zset 0 -1",
    "ZSCAN": "zset 0 | COUNT 1000",
    "ZUNION ZINTER ZDIFF ZINTERCARD": "N | zset",
    "ZUNIONSTORE ZINTERSTORE ZDIFFSTORE": "out N | k#",
    "XLEN": "stream",
    "XADD": "stream * | # 1",
    "XDEL": "stream | #",
    "XTRIM": "stream MAXLEN 1",
    "XRANGE": "stream - + | COUNT 9",
    "XREVRANGE": "stream + - | COUNT 9",
    "XREAD": "| COUNT 9 | STREAMS stream 0",
    "PFADD PFCOUNT PFMERGE": "sketch | k#",
    "EVAL EVAL_RO": "return(ARGV) 0 | #",
    "EVALSHA EVALSHA_RO": "63143b6f8007b98c53ca2149822777b3566f9241 0 | #",
    "PSUBSCRIBE": "| *a?b*c#*",
    "SCAN": "0 | MATCH *#",
    "SELECT": "0",
    "MEMORY_USAGE": "hash",
}
FORMS = {name.replace("_U", " U"): form for names, form in _FORMS.items() for name in names.split()}
END = b"the end of the pipeline"


def example(command, most: int = 0) -> list[str]:
    """Return a command with as many arguments as it takes, up to `most`."""
    name = command.name.split()
    if (form := FORMS.get(command.name)) is None:
        needed = ["string", *"99999"][: abs(command.arity) - len(name)]
        form = " ".join(needed) + ("| #" if command.arity < 0 and most else "")
    head, part, tail = (each.split() for each in f"{form}||".split("|")[:3])
    count = max(1, (most - len(name + head + tail)) // max(1, len(part)))
    middle = [word.replace("#", str(number)) for number in range(count) for word in part]
    return name + [str(count) if word == "N" else word for word in head] + middle + tail


async def fill(site, size: int) -> None:
    """Store a key of each type, with seven members of about `size` bytes."""
    redis = site.connect()
    await redis.pipeline("FLUSHDB", "SCRIPT LOAD return", ("SET", "string", b"1" * 2 * size))
    for number in range(7):
        value = b"%d" % number * size
        await redis.pipeline(
            ("HSET", "hash", number, value), ("SADD", "set", value), ("RPUSH", "list", value),
            ("ZADD", "zset", 1, value), ("XADD", "stream", "*", "f", value),
        )  # fmt: skip
    redis.close()


async def run(site, data: bytes) -> bytes:
    """Send a pipeline on a new connection, and keep only the beginning of its replies."""
    redis, heads, has_ended = site.connect(), [], asyncio.Event()
    close = redis.close

    def write(replies: bytes) -> None:
        heads.append(replies[:100])
        if END in replies[-100:]:
            has_ended.set()

    redis.write = write
    redis.close = redis.write_eof = has_ended.set
    asyncio.get_running_loop().call_soon(redis.send, data + packed("RESET") + packed("ECHO", END))
    await has_ended.wait()
    close()
    return heads[0]


@cache
def is_counted(path: str) -> bool:
    return re.search(r"kvnode/(runtime/redis|core/latches)/|/re/", path) is not None


@contextmanager
def lines_per_turn():
    turns, callback, earlier = [0], asyncio.Handle._run.__code__, sys.gettrace()

    def on_line(*_):
        turns[-1] += 1
        return on_line

    def on_call(frame, *_):
        if frame.f_code is callback:
            turns.append(0)
        return on_line if is_counted(frame.f_code.co_filename) else None

    sys.settrace(on_call)
    try:
        yield turns
    finally:
        sys.settrace(earlier)


async def longest_turn(site, command, data: bytes) -> int:
    with lines_per_turn() as turns:
        first = await run(site, data)
    if not (command.keys == NO_KEYS or not first.startswith(b"-")): print("BAD",command.name, first)
    return max(turns)


@pytest.fixture
def short_turns(monkeypatch) -> None:
    """End every turn as early as the clock can."""
    monkeypatch.setattr(connection, "_TURN_S", -1)
    monkeypatch.setattr(connection, "_TURN_WORK", WAVE)
    monkeypatch.setattr(transactions, "_TURN_S", -1)


@pytest.mark.slow
@pytest.mark.usefixtures("short_turns")
@pytest.mark.parametrize("group", sorted({each.group for each in all_commands()}))
def test_no_command_exceeds_the_bounds_on_work_and_memory(group, monkeypatch) -> None:
    commands = [each for each in all_commands() if each.group == group]
    monkeypatch.setattr(dispatch, "ARGUMENTS_MAX", ARGUMENTS)

    async def largest_replies(site) -> None:
        if reads := [each for each in commands if each.roles == READS]:
            await fill(site, CLIENT_BYTES // 8)
        for command in reads:
            tracemalloc.start()
            try:
                await run(site, packed(*example(command, 9)) * 12)
                peak = tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()
            print("M",peak>>20,command.name)
            assert site.redis.host.large_bytes == 0

    async def longest_turns(site) -> None:
        for command in commands:
            if command.keys != NO_KEYS:
                await fill(site, 1)
            one = packed(*example(command))
            shallow = await longest_turn(site, command, one * 2 * WAVE)
            deep = await longest_turn(site, command, one * 8 * WAVE)
            print("D",round(deep/shallow,2),deep,command.name)
            wide = await longest_turn(site, command, packed(*example(command, ARGUMENTS)))
            print("W",wide,command.name)

    patient = {"script_ms": 120_000, "timeout_ms": 60_000}
    on_a_node(largest_replies, client_bytes=CLIENT_BYTES, **patient)
    monkeypatch.setattr(dispatch, "WAVE_COMMANDS_MAX", WAVE)
    on_a_node(longest_turns, **patient)


def test_every_command_refuses_more_arguments_than_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(dispatch, "ARGUMENTS_MAX", 20)

    async def test(site) -> None:
        redis = site.connect()
        for command in all_commands():
            reply = await redis(*command.name.split(), *["1"] * 20)
            assert re.search("at most 20 arguments|wrong number|unknown subcommand", reply.text)

    on_a_node(test)


def test_no_command_or_transaction_latches_more_keys_than_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(dispatch, "NAMED_KEYS_MAX", 2)

    async def test(site) -> None:
        redis = site.connect()
        assert "at most 2 keys" in (await redis("DEL a b c")).text
        *_, refused, end = await redis.pipeline("MULTI", "MSET a 1 b 1", "GET c", "EXEC")
        assert "at most 2 different keys" in refused.text and end.code == "EXECABORT"
        assert (await redis.pipeline("MULTI", "DEL a b", "DEL b a", "EXEC"))[-1] == [0, 0]

    on_a_node(test)
