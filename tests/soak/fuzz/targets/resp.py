"""The Redis front end on an in-memory node. No input may raise an alarm or stop the node.

Input: a byte that chooses the caller, a byte for the size of the pieces, and the received bytes.
"""

from __future__ import annotations

import asyncio
import logging

from kvnode.core.ring.rights import Right, Role, User
from kvnode.redis.execution.table import all_commands
from tests.soak.fuzz.inputs import pieces, run_in_loop
from tests.support.clients.resp import INCOMPLETE, packed
from tests.unit.redis.builders import (
    PASSWORD,
    PASSWORD_HASH,
    FakeConnection,
    RedisSite,
    certificate,
)

_USER = User(name="ada", password=PASSWORD_HASH, rights=(Right(Role.WRITE, "default", b"a"),))
_CALLERS = _OPEN, _ANONYMOUS, _LIMITED = range(3)
_SCRIPTS = [
    "SET a 1 EX 100 GET;SET b x NX PX 5;INCRBY a 7;INCRBYFLOAT a 1e3;GETEX a PERSIST;TTL a",
    "MSET a 1 b 2;RENAME a c;COPY c d DB 0 REPLACE;SETRANGE b 3 x;GETRANGE b -2 9;EXPIRE b 9 GT",
    "SET a 1;SCAN 0 MATCH [a-c]* COUNT 5 TYPE string;KEYS \\a?;SELECT 1;FLUSHALL ASYNC",
    "MULTI;SET a 1;INCR a;MGET a b;EXEC;MULTI;HSET a b c;EXEC;RESET",
    "HELLO 3 SETNAME x;PSUBSCRIBE a*;SUBSCRIBE a;PUBLISH a b;PUBSUB NUMSUB a;UNSUBSCRIBE",
    "CLIENT LIST ID 1;COMMAND GETKEYS set a 1;CONFIG GET s*;CLIENT KILL TYPE normal SKIPME no",
]


def seeds():
    scripts = [b"".join(map(packed, script.split(";"))) for script in _SCRIPTS]
    ending = ("QUIT", "SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "MULTI")
    table = [
        " ".join((each.name.split() + ["a", "1"] * 4)[: max(abs(each.arity), 1)]).encode() + b"\n"
        for each in all_commands()
        if each.name not in ending
    ]
    login = packed("HELLO", 2, "AUTH", "ada", PASSWORD)
    return [
        *(bytes([_OPEN, 0]) + script for script in scripts),
        *(bytes([_OPEN, 0]) + b"".join(table[start::2]) for start in range(2)),
        bytes([_LIMITED, 7]) + scripts[0] + scripts[3],
        bytes([_ANONYMOUS, 0]) + b"PING\r\nAUTH x\r\n" + login + scripts[1],
        bytes([_OPEN, 1]) + b"SET \"a\\x00\" 'b c'\r\nPOST / HTTP/1.1\r\n",
    ]


def check(data):
    logging.disable(logging.WARNING)
    try:
        run_in_loop(_serve(sum(data[:1]) % len(_CALLERS), pieces(data[2:], sum(data[1:2]))))
    finally:
        logging.disable(logging.NOTSET)


class _Connection(FakeConnection):
    def check_replies(self) -> None:
        """Raise hiredis's error unless the node has written well-formed replies."""
        if b"HTTP/1.1 400" not in self.written:
            while self._reader.gets() is not INCOMPLETE:
                pass


async def _serve(caller, parts):
    faults = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
    site = RedisSite(users=None if caller == _OPEN else {"ada": _USER}, client_bytes=4 << 20)
    try:
        redis = _Connection(site, certificate("user", "ada") if caller == _LIMITED else None)
        for part in parts:
            if not redis.is_closed:
                redis.send(part)
        redis.protocol.eof_received()
        async with asyncio.timeout(25):
            while site.redis.host.sessions or not site.redis.is_idle:
                assert not faults and not site.pump.failed.done(), faults or site.pump.failed
                await asyncio.sleep(0)
        assert (site.alarms, faults, site.pump.failed.done()) == ([], [], False)
        redis.check_replies()
        host, shared = site.redis.host, site.redis._shared
        assert not (host.broker.subscriptions or host.large_bytes)
        assert not (site.unauthenticated.connections or shared.partial_messages.buffered_bytes)
    finally:
        site.redis.close()
        site.pump.close()
