"""Scripted nodes for the client's real pipelines and command streams, in virtual time."""

from __future__ import annotations

import asyncio
import selectors
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from kvclient._calls.commands import request_of
from kvclient._calls.pipeline import Pipeline
from kvclient._routing.engine import Engine
from kvclient._routing.operation import NodeConnection
from kvclient._transport import call_streams
from kvclient._transport.command_attempts import CommandAttempts
from kvclient._transport.version_gate import VersionGate
from kvclient.bounds import BOUNDS
from kvproto import kv_pb2 as pb
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.transport.status import Code, StreamEnded

DIES, FREEZES = "dies", "freezes"
"""What a node can do instead of responding to its first command."""
_EPOCH_MS = 1_800_000_000_000


class _SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer."""

    def __init__(self):
        self.now, selector = 1_000.0, selectors.DefaultSelector()
        selector.select = self._skip
        super().__init__(selector)

    def time(self):
        return self.now

    def _skip(self, timeout):
        assert timeout is not None, "all tasks wait for one another"
        self.now += timeout + 1e-6
        return []


class OpenGate(VersionGate):
    """Admits every node, without a request."""

    async def check(self, *_, **__):
        pass


class Node:
    """A node that gives every request with commands the same answer.

    Args:
        answer: A list of replies, `DIES`, `FREEZES`, or the StreamEnded with which dialling fails.
        run_s: How long the commands take.
        round_trip_s: How long any response takes.
        fields: Further fields of the responses.
    """

    is_writable = True

    def __init__(self, answer, *, run_s=0, round_trip_s=0.001, **fields):
        self.answer, self.run_s, self.round_trip_s = answer, run_s, round_trip_s
        self.fields = fields
        self.is_frozen = False
        self._unread = []
        self.messages = []
        self.received_at = 0.0

    @property
    def requests(self):
        """The messages with commands."""
        return [each for each in self.messages if each.commands]

    @property
    def end(self):
        """The latest timestamp with which the client has allowed this node to write."""
        return max(each.until for each in self.messages)

    def connect(self):
        if isinstance(self.answer, StreamEnded):
            raise self.answer
        self._responses = asyncio.Queue()
        return self

    async def write(self, *messages):
        for each in messages:
            self.write_nowait(each)

    def write_nowait(self, data):
        self.messages.append(request := pb.CommandsRequest.FromString(data))
        self._read(request)

    def resume(self):
        """End a freeze, and handle the messages that have arrived during it."""
        self.is_frozen, unread, self._unread = False, self._unread, []
        for request in unread:
            self._read(request)

    def _read(self, request):
        later = asyncio.get_running_loop().call_later
        if request.cancel:
            return
        if self.is_frozen:
            self._unread.append(request)
        elif not request.commands:
            later(self.round_trip_s, self._respond, {"id": request.id})
        elif self.answer == DIES:
            self._responses.put_nowait(None)
        elif self.answer == FREEZES:
            self.is_frozen = True
        else:
            fields = {"id": request.id, "replies": self.answer, **self.fields}
            later(self.round_trip_s + self.run_s, self._respond, fields)

    def _respond(self, fields):
        self.received_at = now = asyncio.get_running_loop().time()
        response = pb.CommandsResponse(**fields)
        response.wall_ms = _EPOCH_MS + int(1_000 * now)
        response.hlc = response.wall_ms << LOGICAL_BITS
        self._responses.put_nowait(response.SerializeToString())

    async def read(self):
        return await self._responses.get()

    async def read_each(self, handle):
        while (data := await self.read()) is not None:
            handle(data)
        raise StreamEnded(Code.UNAVAILABLE, "the connection was lost")

    def cancel(self):
        """Do nothing, because the next `connect` replaces the stream."""


class Connection:
    """The parts of a `ClusterConnection` that pipelines use. The nodes are tried in their order."""

    is_closed, tls = False, None
    pause, spawn = staticmethod(asyncio.sleep), staticmethod(asyncio.ensure_future)

    def __init__(self, count, bounds):
        loop = asyncio.get_running_loop()
        self.time, self.closed, self.bounds = loop.time, loop.create_future(), bounds
        self.engine = engine = Engine(
            session=None, rng=Random(1), random_bytes=Random(1).randbytes, alarm=None,
            suspect=None, bounds=bounds,
        )  # fmt: skip
        engine.connections = nodes = [
            NodeConnection(f"n{n}", number=n, address=str(n), wake=None, dial=None, bounds=bounds)
            for n in range(count)
        ]
        engine.router.coordinators = engine.router.replicas = lambda *_: nodes
        engine.router.partition, engine.router._n_of = lambda *_: 0, {"default": count}
        engine.router.keyspace_epoch = engine.router.generation_of = lambda _: 0
        now_ms = _EPOCH_MS + int(1_000 * self.time())
        engine.clock.observe(now_ms << LOGICAL_BITS, now_ms, self.time())
        members = [SimpleNamespace(address=each.address, id=each.node) for each in nodes]
        self.monitor, self.topology = SimpleNamespace(), SimpleNamespace(members=members)
        self.versions = OpenGate(None)
        self.commands = CommandAttempts(self)

    async def rediscover(self, _):
        """Do nothing, because the members never change."""

    async def run(self, *commands, repeat_writes=True, timeout_s=60, **terms):
        """Run commands such as "HGET k f" as one pipeline, and return its results."""
        request = request_of("default", [each.split() for each in commands], **terms)
        return await Pipeline(request, repeat_writes=repeat_writes).run(self, timeout_s)


def on_nodes(nodes, test, bounds=BOUNDS):
    """Return the result of `await test(connection)`, and the virtual seconds that it took."""

    async def dial(address, *_, **__):
        return nodes[int(address)].connect()

    async def main():
        connection = Connection(len(nodes), bounds)
        began = connection.time()
        return await test(connection), connection.time() - began

    with (
        patch.object(call_streams, "dial", dial),
        asyncio.Runner(loop_factory=_SkippingLoop) as runner,
    ):
        return runner.run(main())
