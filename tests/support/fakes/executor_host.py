"""A fake of the executor's host, whose results the test scripts."""

from __future__ import annotations

import asyncio
from typing import Any

from kvnode.core.messages.events import PutResult
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.hlc import HybridClock
from kvnode.runtime.access.principals import ANYBODY
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.tracing import Tracing
from tests.unit.core.builders import topology
from tests.unit.runtime.builders import validator

ME = Caller(ANYBODY, share="me")

WITH_TTL = topology(keyspaces=[Keyspace(name="default"), Keyspace(name="cache", ttl_s=60)])

STORED = PutResult(0, b"", (1,), 0, number=b"1")


class ScriptedHost:
    """Records the submitted reads and writes, and answers each with the next result of a script."""

    why_closed = ""

    def __init__(self, *script: Any, checks=None) -> None:
        self.script = list(script)
        self.reads: list[Any] = []
        self.writes: list[Any] = []
        self.open_sessions = 0
        clock = HybridClock(max_skew_ms=60_000)
        self.executor = Executor(
            self, checks or validator(WITH_TTL), clock, Tracing(lambda _: None)
        )

    def open_batch(self, _batch):
        self.open_sessions += 1
        return 1

    def begin(self, batch, _share, ops):
        for read in ops.gets:
            self.reads.append(read)
            if self.script:
                batch.push([self.script.pop(0)._replace(id=read.id)])
        for write in ops.puts:
            self.writes.append(write)
            if (result := self.script.pop(0) if self.script else STORED) is not None:
                batch.push([result._replace(id=write.id)])

    def forget(self, _session) -> None:
        self.open_sessions -= 1

    def fail(self, exc) -> None:
        raise exc

    def execute(self, *requests, caller=ME, **options):
        return asyncio.run(self.executor.execute(requests, caller, **options))
