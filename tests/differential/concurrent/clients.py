"""Sends the commands of a round to the nodes, and records when each had which reply."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from typing import NamedTuple

from tests.differential.concurrent.rounds import CLIENTS, SCRIPTS, Form, Group, Round, keys_of
from tests.differential.family import Case
from tests.differential.wire import Command, Connection, Reply

EXPIRY_WAIT_S = 0.005
"""The wait after a round's setup, in which a TTL of a millisecond ends."""
_RUN_ALL = b"""local replies = {}
for i, text in ipairs(ARGV) do replies[i] = redis.pcall(unpack(cjson.decode(text))) end
return replies"""
_CONTENTS = {
    b"none": ["EXISTS"],
    b"string": ["GET"],
    b"hash": ["HGETALL", "HLEN"],
    b"set": ["SMEMBERS", "SCARD"],
    b"zset": ["ZRANGE 0 -1 WITHSCORES", "ZCARD"],
    b"list": ["LRANGE 0 -1", "LLEN"],
    b"stream": ["XRANGE - +", "XLEN"],
}
_FAILURES = (b"NOREPLICAS", b"TRYAGAIN", b"NOTAPPLIED", b"UNCERTAIN")


class Unavailable(Exception):
    """A node has reported that a command failed, so the round has no defined result."""


class Operation(NamedTuple):
    """Commands with their replies, which must take effect at one instant between two times.

    Of a watched transaction that has aborted, only the read remains.
    """

    group: Group
    cases: Sequence[Case]
    began: float
    ended: float

    @property
    def has_aborted(self) -> bool:
        return self.group.form is Form.WATCHED and len(self.cases) == 1


History = list[list[Operation]]
"""The operations of each client in its order. The last client reads the final data."""


class Client:
    """A connection that sends groups of commands."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self._database = connection, b"0"
        self.send([(b"SCRIPT", b"LOAD", each) for each in SCRIPTS])

    def send(self, commands: Sequence[Command]) -> list[Reply]:
        """Send a pipeline. Raises: Unavailable."""
        replies = self._connection.pipeline(commands)
        for command, reply in zip(commands, replies, strict=True):
            if _has_failure(reply):
                raise Unavailable(f"{command[0].decode()} -> {reply}")
        return replies

    def run(self, group: Group) -> list[Operation]:
        if self._database != group.database:
            self.send([(b"SELECT", group.database)])
        selects = any(each[0] == b"SELECT" for each in group.commands)
        self._database = None if selects else group.database
        began, replies, ended = time.monotonic(), self._replies(group), time.monotonic()
        cases = list(map(Case, group.commands, replies))
        parts = [[each] for each in cases] if group.form is Form.PLAIN else [cases]
        return [Operation(group, part, began, ended) for part in parts]

    def _replies(self, group: Group) -> Sequence[Reply]:
        commands, read = group.commands, []
        if group.form is Form.PLAIN:
            return self.send(commands)
        if group.form is Form.WATCHED:
            try:
                read = self.send([(b"WATCH", commands[0][1]), commands[0]])[1:]
            except Unavailable:
                self.send([(b"UNWATCH",)])
                raise
            commands = commands[1:]
        if group.form is Form.SCRIPT:
            keys = sorted({key for each in commands for key in keys_of(each)})
            words = ([word.decode("latin-1") for word in each] for each in commands)
            texts = [json.dumps(each, ensure_ascii=False).encode("latin-1") for each in words]
            (reply,) = self.send([(b"EVAL", _RUN_ALL, b"%d" % len(keys), *keys, *texts)])
        else:
            reply = self.send([(b"MULTI",), *commands, (b"EXEC",)])[-1]
        if read and reply.value is None:
            return read
        assert (reply.kind, len(reply.value)) == ("*", len(commands)), (group, reply)
        return [*read, *reply.value]


class Clients:
    """The clients of a round, spread evenly over some nodes."""

    def __init__(self, stack: ExitStack, addresses: Sequence[str]) -> None:
        self._threads = stack.enter_context(ThreadPoolExecutor(CLIENTS))
        self._clients = [
            Client(stack.enter_context(closing(Connection(addresses[each % len(addresses)]))))
            for each in range(CLIENTS)
        ]

    def play(self, round_: Round) -> History:
        """Prepare the keys, run all programs at once, and read the keys. Raises: Unavailable."""
        self._clients[0].run(Group(Form.PLAIN, round_.setup))
        time.sleep(EXPIRY_WAIT_S)
        start = threading.Barrier(CLIENTS)

        def run(client: Client, program: Sequence[Group]) -> list[Operation]:
            start.wait()
            return [operation for group in program for operation in client.run(group)]

        pairs = zip(self._clients, round_.programs, strict=True)
        runs = [self._threads.submit(run, *pair) for pair in pairs]
        wait(runs)
        return [*(each.result() for each in runs), list(self._final_reads(round_))]

    def _final_reads(self, round_: Round) -> Iterator[Operation]:
        client = self._clients[1]
        for database in round_.databases:
            types = client.run(Group(Form.PLAIN, [(b"TYPE", key) for key in round_.keys], database))
            reads = [
                (name, key, *options)
                for key, found in zip(round_.keys, types, strict=True)
                for line in (*_CONTENTS[found.cases[0].kvnode.value], "PEXPIRETIME")
                for name, *options in [line.encode().split()]
            ]
            done = types + client.run(Group(Form.PLAIN, reads, database))
            yield done[0]._replace(cases=[each.cases[0] for each in done])


def _has_failure(reply: Reply) -> bool:
    if type(reply.value) is tuple:
        return any(map(_has_failure, reply.value))
    return reply.is_error and reply.value.startswith(_FAILURES)
