"""Walks the command table with the most arguments, the largest replies and deep pipelines.

Work is the number of lines that the front end, the latches and the regex compiler run in one
callback of the event loop. The limits are scaled down, so the bounds are stated relative to them.
"""

from __future__ import annotations

import asyncio
import re
import sys
import tracemalloc
from collections import deque
from functools import cache

import pytest

from kvnode.core.constants import PAGE_BYTES
from kvnode.redis.commands import transactions
from kvnode.redis.execution import dispatch
from kvnode.redis.execution.table import NO_KEYS, READS, all_commands
from kvnode.redis.server import connection
from tests.support.clients.resp import packed
from tests.support.tiers import long_except
from tests.unit.redis.builders import on_a_node

ARGUMENTS, WAVE, CLIENT_BYTES = 200, 2, 4 << 20
DEPTH = 8
LINES_PER_ARGUMENT = 150
LINES_PER_TURN = 10_000
"""What a turn may do whatever its arguments. COMMAND may also describe the whole table."""

# A key is named after its type. The part after "|" is repeated, with a counter for "#". "N" is the
# number of repetitions. Any other command gets the key "string", and numbers.
_FORMS = {
    "DEL UNLINK EXISTS TOUCH MGET WATCH": "string | k#",
    "MSET": "| m# 1",
    "MSETNX": "string 1",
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
    "SMOVE": "set other 1",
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
    "ZUNION ZINTER ZDIFF": "2 zset zset | WITHSCORES",
    "ZINTERCARD": "N | k#",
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
}
FORMS = {name: form for names, form in _FORMS.items() for name in names.split()}
FORMS["MEMORY USAGE"] = "hash | SAMPLES 0"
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


async def fill(site, words: list[str], size: int) -> None:
    """Store those keys that are among the words, with seven members of `size` bytes."""
    redis, values = site.connect(), [b"%d" % number * size for number in range(7)]
    numbered = [each for pair in enumerate(values) for each in pair]
    writes = [
        ("SET", "string", values[1] * 2),
        ("HSET", "hash", *numbered),
        ("SADD", "set", *values),
        ("ZADD", "zset", *numbered),
        ("RPUSH", "list", *values),
        *[("XADD", "stream", "*", "f", value) for value in values],
    ]
    await redis.pipeline(*[each for each in writes if each[1] in words])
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
    return re.search(r"kvnode/(redis|core/latches)/|/re/", path) is not None


async def check_turns(site, command, arguments: int, depth: int) -> None:
    """Run a pipeline of one command, and check the work of each turn."""
    lines, begun, words = [0], [0], example(command, arguments)
    callback, prepare = asyncio.Handle._run.__code__, dispatch.prepare.__code__

    def on_line(*_):
        lines[-1] += 1
        return on_line

    def on_call(frame, *_):
        if (code := frame.f_code) is callback:
            lines.append(0)
            begun.append(0)
        elif code is prepare:
            begun[-1] += 1
        return on_line if is_counted(code.co_filename) else None

    earlier = sys.gettrace()
    sys.settrace(on_call)
    try:
        first = await run(site, packed(*words) * depth)
    finally:
        sys.settrace(earlier)
    assert command.keys == NO_KEYS or first[:1] != b"-", f"{command.name} needs a form: {first}"
    assert max(begun) <= 2 * WAVE + 1, command.name
    fixed = LINES_PER_TURN + (1_000 * len(all_commands()) if words[0] == "COMMAND" else 0)
    assert max(lines) <= fixed + LINES_PER_ARGUMENT * len(words), command.name


GROUPS = {each.group for each in all_commands()}
COSTLY_GROUPS = {"lists", "sets", "sorted_sets"}


@pytest.fixture
def short_turns(monkeypatch) -> None:
    """End every turn as early as the clock can."""
    monkeypatch.setattr(connection, "_TURN_S", -1)
    monkeypatch.setattr(connection, "_TURN_WORK", WAVE)
    monkeypatch.setattr(transactions, "_TURN_S", -1)


@pytest.mark.slow
@pytest.mark.usefixtures("short_turns")
@pytest.mark.parametrize("group", long_except(sorted(GROUPS), *GROUPS - COSTLY_GROUPS))
def test_no_command_exceeds_the_bounds_on_work_and_memory(group, monkeypatch) -> None:
    commands = [each for each in all_commands() if each.group == group]
    monkeypatch.setattr(dispatch, "ARGUMENTS_MAX", ARGUMENTS)

    async def largest_replies(site) -> None:
        site.post.to_clients = deque(maxlen=0)  # It would keep every result.
        reads = [each for each in commands if each.roles == READS]
        await fill(site, [word for each in reads for word in example(each)], CLIENT_BYTES // 8)
        for command in reads:
            tracemalloc.start()
            try:
                await run(site, packed(*example(command)) * DEPTH)
                peak = tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()
            # Each command has a page in flight, and the replies are copied while they are encoded.
            assert peak <= DEPTH * PAGE_BYTES + 4 * CLIENT_BYTES, command.name
            assert site.redis.host.large_bytes == 0

    async def longest_turns(site) -> None:
        await site.connect()("SCRIPT LOAD return")
        for command in commands:
            await fill(site, example(command), 1)
            await check_turns(site, command, 0, 4 * WAVE)
        await site.connect()("SCRIPT LOAD return")  # SCRIPT FLUSH has run.
        for command in commands:
            if example(command, ARGUMENTS) != example(command):
                await check_turns(site, command, ARGUMENTS, 1)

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
