"""A node with the Redis front end in the test's own process, and connections without sockets."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, Self, cast

from argon2 import PasswordHasher

from kvnode.core.requests.latches.requester import Protection, _protect
from kvnode.core.requests.latches.table import LatchTable
from kvnode.core.ring.rights import User
from kvnode.core.ring.topology import Topology
from kvnode.redis.cluster.keyspaces import KeyspaceChanges
from kvnode.redis.execution.dispatch import prepare
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.server.service import RedisService
from kvnode.redis.state.session import node_session
from kvnode.runtime.access.certificates import NODE_URI, USER_URI
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.access.unauthenticated import Unauthenticated
from kvnode.runtime.clients.requests import Caller, Request
from kvnode.runtime.topology_codec import encode_topology
from kvproto.policy.key_lines import KeyLines
from tests.support.clients.resp import INCOMPLETE, Error, as_arguments, packed, reply_reader
from tests.unit.runtime.builders import ALONE, Site, auto_sync, run

PASSWORD = "a password"
PASSWORD_HASH = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash(PASSWORD)
"""A hash that is quick to check."""


def certificate(kind: str, *names: str) -> dict[str, Any]:
    """Return a verified certificate of a "user" or a "node", as the `ssl` module shows it."""
    prefix = USER_URI if kind == "user" else NODE_URI
    return {"subjectAltName": [("URI", prefix + name) for name in names]}


class FakeConnection(asyncio.Transport):
    """The client's view of a connection, and the transport that the node writes to."""

    def __init__(self, site: RedisSite, holder: Any = None, host: str = "127.0.0.1") -> None:
        ends = {"peername": (host, 50_000), "sockname": ("127.0.0.1", 7_001)}
        super().__init__(ends | {"peercert": holder})
        self.written = b""
        self.unsent_bytes = 0
        self.is_closed = self.is_read_paused = False
        self.protocol: Any = None
        self._reader = reply_reader()
        self._has_news = asyncio.Event()
        site.redis.accept(self, b"", site.unauthenticated.admit(lambda _: None), lambda: None)

    async def __call__(self, *arguments: Any) -> Any:
        """Send a command, and return its reply."""
        self.send(packed(*arguments))
        return await self.receive()

    async def pipeline(self, *commands: Any) -> list[Any]:
        self.send(b"".join(packed(*as_arguments(each)) for each in commands))
        return [await self.receive() for _ in commands]

    def send(self, data: bytes) -> None:
        self.protocol.data_received(data)

    async def receive(self) -> Any:
        while (reply := self._reader.gets()) is INCOMPLETE:
            if self.is_closed:
                raise ConnectionError("the node closed the connection")
            self._has_news.clear()
            await self._has_news.wait()
        return reply

    def set_protocol(self, protocol) -> None:
        self.protocol = protocol

    def write(self, data) -> None:
        self.written += data
        self._reader.feed(data)
        self._has_news.set()

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._has_news.set()
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    abort = write_eof = close

    def is_closing(self) -> bool:
        return self.is_closed

    def get_write_buffer_size(self) -> int:
        return self.unsent_bytes

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        """Do nothing, because a test calls `pause_writing` itself."""

    def pause_reading(self) -> None:
        self.is_read_paused = True

    def resume_reading(self) -> None:
        self.is_read_paused = False


class RedisSite(Site):
    """A node that is its cluster's only member.

    With `users`, it has a gate, which looks them up in that dictionary.
    """

    def __init__(
        self, cluster: Topology = ALONE, users: dict[str, User] | None = None, **limits: Any
    ) -> None:
        super().__init__(cluster, **limits)
        self.users = users
        self.gate = None if users is None else Gate(cast("Any", None), users.get)
        if self.gate is not None:
            self.gate.passwords._nobody = PASSWORD_HASH
        auto_sync(self)
        self.validator._topology = lambda: self.node.topology
        self.pump._on_decided = self.local.installer.on_decided
        self.node.proposer._encode = lambda each: encode_topology(each).SerializeToString()
        self.unauthenticated = Unauthenticated()
        self.redis = RedisService(
            self.node,
            self.clients.executor,
            self.limits,
            why_closed=lambda: self.clients.why_closed,
            gate=self.gate,
            feeds=self.clients.feeds,
            keyspaces=KeyspaceChanges(
                self.node, why_isolated=str, request_topology=lambda: None, wake=self.pump.wake
            ),
            latencies=self.clients.latencies,
            on_alarm=self.alarms.append,
            fail=self.pump.fail,
        )
        self.redis.host.random = Random(1)  # Commands do some of their upkeep by chance.
        self.pump._on_evicted = self.redis.on_evicted

    def _create_server(self) -> None:
        """Open no socket."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        self.redis.close()
        self.pump.close()
        assert error or self.alarms == [], self.alarms

    async def execute(self, request: Request) -> Any:
        """Run a request as a caller other than a Redis client would."""
        return (await self.clients.executor.execute([request], Caller(ANYBODY, "test")))[0]

    async def run_steps(self, steps: Steps[Any]) -> Any:
        """Run a generator as the node's own work, and return its result or raise its exception."""
        done = asyncio.get_running_loop().create_future()

        def report():
            try:
                done.set_result((yield from steps))
            except Exception as exc:  # noqa: BLE001 (passed on to the test)
                done.set_exception(exc)

        self.redis.host.spawn(report())
        return await done

    def connect(self, holder: Any = None, host: str = "127.0.0.1") -> FakeConnection:
        """Open a connection. `holder` is the client's certificate."""
        return FakeConnection(self, holder, host)


def hold(site, line, keyspace="default"):
    """Take the latches of a command, as if it were running."""
    call = prepare(node_session(site.redis.host, keyspace), line.encode().split())
    return site.node.latches.acquire({keyspace: call.latches})


def lose_latches(monkeypatch) -> None:
    """Let commands overlap from now on, as those of different nodes do after a latch is lost."""
    monkeypatch.setattr(LatchTable, "_is_grantable", lambda self, request: True)
    monkeypatch.setattr(KeyLines, "join", lambda *_: True)
    monkeypatch.setattr(KeyLines, "leave", lambda *_, **__: None)


def lose_held_latches(site: RedisSite) -> None:
    """Make the running commands find that their latches are lost."""
    for hold in site.node.latches.holds:
        _protect(hold, Protection.LOST)


def on_a_node(test: Callable[[RedisSite], Awaitable[None]], *arguments: Any, **limits: Any) -> None:
    """Run an async function with a new node, which must raise no alarm.

    Use it where the `site` fixture does not fit: for a node per Hypothesis example, for several
    nodes in turn, or for a node that depends on the test's set-up.
    """

    async def main() -> None:
        async with RedisSite(*arguments, **limits) as site:
            await test(site)

    run(main)


PATIENT = {"script_ms": 120_000, "timeout_ms": 60_000}
"""Limits that a loaded machine does not reach."""

INCREMENT = "local n = (redis.call('get', KEYS[1]) or 0) + 1 redis.call('set', KEYS[1], n) return n"
EACH_LINE = """
    local replies = {}
    for i, line in ipairs(ARGV) do
        local words = {}
        for word in line:gmatch('%S+') do words[#words + 1] = word end
        replies[i] = redis.pcall(unpack(words))
    end
    return replies
"""
"""Runs each argument as a command, and returns the replies."""


def fails(reply, *parts):
    return isinstance(reply, Error) and all(part in reply.text for part in parts)
