"""Builds clients' requests, and sends them to a node in the process of the test."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import grpc
import pytest

from kvnode.core.messages.events import Instant, Result, SessionId
from kvnode.core.ring.rights import Right, Role, User
from kvnode.core.settings import Limits
from kvnode.runtime.access.principals import CALLER, Principal
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.pipeline import ClientStream
from kvnode.runtime.clients.rights.permits import AuthorizingValidator
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.pump import wall_ms
from kvproto import kv_pb2
from tests.support.core.topologies import born
from tests.unit.runtime.builders import Site, Talk, turns


def frame(*, gets: int = 0, puts: int = 0, value: bytes = b"v", epoch: int = 1) -> Any:
    """Return a frame of reads (ids 1 and up) and writes (ids 101 and up)."""
    request = kv_pb2.PipelineRequest(format=1, epoch=epoch)
    request.gets.id.extend(range(1, gets + 1))
    request.gets.key.extend(b"k%d" % number for number in range(gets))
    request.gets.timeout_ms.extend([5_000] * gets)
    request.puts.id.extend(range(101, 101 + puts))
    request.puts.key.extend(b"k%d" % number for number in range(puts))
    request.puts.value.extend([value] * puts)
    request.puts.write_id.extend(os.urandom(16) for _ in range(puts))
    request.puts.timestamp.extend(wall_ms() << 16 | number for number in range(1, puts + 1))
    request.puts.timeout_ms.extend([5_000] * puts)
    return request


async def next_response(talk: Talk) -> kv_pb2.PipelineResponse:
    return kv_pb2.PipelineResponse.FromString(await talk.receive())


async def asked(talk: Talk, request: Any) -> kv_pb2.PipelineResponse:
    await talk.send(request)
    return await next_response(talk)


class Unary:
    """Unary calls of one client."""

    def __init__(self, site: Site) -> None:
        self._channel = site.channel()

    async def call(self, method: str, request: Any, within_s: float = 10) -> Any:
        data = request if isinstance(request, bytes) else request.SerializeToString()
        call: Any = self._channel.unary_unary(f"/kvnode.v1.KV/{method}")
        kind = kv_pb2.GetResponse if method == "Get" else kv_pb2.PutResponse
        return kind.FromString(await call(data, timeout=within_s))

    async def refused(self, method: str, request: Any) -> tuple[grpc.StatusCode, kv_pb2.Failure]:
        """Make a call that must fail; return its status and the failure in its trailer."""
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await self.call(method, request)
        trailer = dict(failed.value.trailing_metadata() or ())
        found = trailer.get("kvnode-failure-bin", b"")
        return failed.value.code(), kv_pb2.Failure.FromString(found)


ADA = User(name="ada", rights=(Right(Role.READ, "default", b"a:"),))

KNOWN = replace(born(), users=(ADA,))

JUDGE = AuthorizingValidator(
    lambda: KNOWN, Limits(), cluster_key=bytes(32), now_us=lambda: Instant(0)
)


@contextmanager
def calling(user: User | None = ADA) -> Iterator[None]:
    here = CALLER.set(Principal("ada", find=lambda: user))
    try:
        yield
    finally:
        CALLER.reset(here)


class UnreadStream:
    """A client stream whose responses stay queued until `read` is called."""

    def __init__(
        self,
        *,
        requests: MemoryBudget | None = None,
        answers: MemoryBudget | None = None,
        **limits: Any,
    ) -> None:
        self.received: list[Result] = []
        self.frames = 0
        self.stream = ClientStream(
            SessionId(1),
            self._encode,
            Limits(**limits),
            waiting=lambda _: 0,
            requests=requests or MemoryBudget(math.inf),
            responses=answers or MemoryBudget(math.inf),
            latencies=Latencies(),
        )

    async def read(self) -> None:
        reading = asyncio.create_task(self.stream.outgoing.run(self._write))
        await turns()
        reading.cancel()

    def _encode(self, _: ClientStream, results: Sequence[Result]) -> bytes:
        self.received += results
        return b""

    async def _write(self, _: bytes) -> None:
        self.frames += 1
