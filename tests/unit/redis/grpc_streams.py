"""Sends Redis commands over an in-memory gRPC stream."""

from __future__ import annotations

import asyncio
import os
from contextlib import asynccontextmanager

from kvclient._calls.commands import decoded, request_of
from kvproto import kv_pb2 as pb
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.transport.status import Code, StreamEnded
from tests.unit.runtime.builders import until


class Talk:
    """Both ends of a stream."""

    def __init__(self):
        self.requests, self.responses = asyncio.Queue(), asyncio.Queue()
        self.may_write = asyncio.Event()
        self.may_write.set()
        self.serving = None

    async def read(self):
        return None

    async def read_each(self, handle):
        while (data := await self.requests.get()) is not None:
            if isinstance(data, Exception):
                raise data
            if handle(data):
                return True
        return False

    async def write(self, *messages):
        await self.may_write.wait()
        for each in messages:
            self.responses.put_nowait(pb.CommandsResponse.FromString(each))

    def send(self, *commands, **fields):
        request = request_of("", [x.split() if isinstance(x, str) else x for x in commands])
        request.MergeFrom(pb.CommandsRequest(**fields))
        self.requests.put_nowait(request.SerializeToString())

    async def __call__(self, *commands, **fields):
        self.send(*commands, **fields)
        return await self.responses.get()


@asynccontextmanager
async def talking(site):
    talk, shared = Talk(), site.redis.grpc
    talk.serving = asyncio.create_task(shared.serve(talk))
    yield talk
    talk.requests.put_nowait(StreamEnded(Code.CANCELLED, "gone"))
    await asyncio.gather(talk.serving, return_exceptions=True)
    await until(lambda: not shared.running)
    assert shared.requests.free == shared.replies.free == site.limits.clients_bytes
    assert not shared.held.buffered_bytes


def in_ms(site, ms):
    """Return the node's timestamp some milliseconds from now."""
    return (site.redis.host.wall_ms() + ms) << LOGICAL_BITS


def values(response):
    assert not response.HasField("failure"), response
    return [x.error.code if x.HasField("error") else decoded(x) for x in response.replies]


class Call:
    """Sends the attempts of one call, as a client does that loses the responses."""

    def __init__(self, site, talk, command, **fields):
        self._site, self._talk, self._command = site, talk, command
        self._attempt = pb.Attempt(call_id=os.urandom(8), began=in_ms(site, 0), **fields)

    async def __call__(self):
        end = in_ms(self._site, 20_000)
        self.response = await self._talk(self._command, until=end, attempt=self._attempt)
        self._attempt.number += 1
        return values(self.response)[0]
