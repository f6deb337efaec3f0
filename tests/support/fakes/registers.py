"""Connections without a cluster, for tests of the conditional calls, locks and claims.

They decide each conditional operation with the nodes' own `apply_batch`. A test scripts the faults
and sets the time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import count

from kvclient import Bounds, Unavailable, Uncertain
from kvclient._base.key_names import Entry
from kvclient._calls.claim_cursors import ClaimCursors
from kvclient._calls.cleanups import AsyncCleanups, Cleanups
from kvclient._routing.conditional import NextStep
from kvnode.core.requests.conditional.apply import Attempt, apply_batch
from kvnode.core.requests.conditional.register import Register
from kvproto import kv_pb2 as pb

LOSE_REQUEST, LOSE_RESPONSE, REFUSE = "lose request", "lose response", "refuse"
FORGET = "apply, drop the receipts and lose the response"
ABSENT = Register(None, 0, 0, 0, b"")
START_MS = 1_800_000_000_000


class Registers:
    """The keys of a cluster, and the blocking connection to it."""

    timeout_s, bounds = 5.0, Bounds()

    def __init__(self):
        self.now = 0.0
        self.keys = {}
        self.faults = deque()
        """What happens to the next operations: a fault, None, or an exception to raise after the
        operation was applied.
        """
        self.requests = []
        self.unchosen = {}
        """By key, a Register that plain gets see instead of the committed one."""
        self.scanned = 0
        """The number of entries and tombstones that listings have read."""
        self.claim_cursors = ClaimCursors()
        self.cleanups = Cleanups()
        self._stamps = count(1)

    def sleep(self, seconds):
        self.now += seconds

    def value(self, name):
        return self.keys.get(name, ABSENT).value

    def fill(self, collection, items):
        for key, value in items.items():
            self.keys[Entry(collection, key)] = Register(value, 1, 0, 0, b"")

    def finish(self, operation, timeout, session, *, as_stored=False):
        now_ms = START_MS + round(self.now * 1000)
        if not operation.is_put:
            self._get(operation)
            return
        if not operation.write_id:
            operation.timestamp = (now_ms << 16) + next(self._stamps)
            operation.write_id = operation.timestamp.to_bytes(16)
            operation.set_ttl(now_ms)
        operation.begin_attempt()
        operation.tries += 1
        self.requests.append(operation.request)
        fault = self.faults.popleft() if self.faults else None
        if fault not in (LOSE_REQUEST, REFUSE):
            attempt = Attempt(operation.write_id, operation.timestamp, operation.request)
            state = self.keys.get(operation.key, ABSENT)
            state, _, (result,) = apply_batch(state, [attempt], now_ms=now_ms, default_ttl_ms=0)
            if fault == FORGET:
                state = state._replace(receipts=b"", horizon=operation.timestamp)
            self.keys[operation.key] = state
        if isinstance(fault, BaseException):
            raise fault
        if fault is None and operation.next_step(result.verdict) is NextStep.FINISH:
            operation.result = result
        elif operation.kind.is_write and (fault != REFUSE or operation.may_have_applied):
            operation.error = Uncertain("no response")
        else:
            operation.error = Unavailable("no quorum")

    def _get(self, operation):
        self.requests.append(operation)
        if self.faults and self.faults.popleft():
            operation.error = Unavailable("no quorum")
            return
        state = self.unchosen.get(operation.key) or self.keys.get(operation.key, ABSENT)
        operation.value, operation.timestamp = state.value, state.version

    def call(self, work, timeout, **_):
        try:
            work(None, timeout).send(None)
        except StopIteration as done:
            return done.value

    def page(self, request, timeout, ahead=None):
        page = pb.ListResponse()
        for name in sorted(self.keys):
            if name.collection == request.collection and name.key >= request.start:
                self.scanned += 1
                if (value := self.keys[name].value) is not None:
                    page.entries.add(
                        key=name.key, value=value, expires_ms=self.keys[name].expires_ms
                    )
                if len(page.entries) == request.limit:
                    break
        return page


class AsyncRegisters(Registers):
    """The same for the async API."""

    def __init__(self):
        super().__init__()
        self.cleanups = AsyncCleanups()

    async def finish(self, *arguments, **options):
        await asyncio.sleep(0)
        super().finish(*arguments, **options)

    async def call(self, *arguments, **options):
        return super().call(*arguments, **options)

    async def page(self, *arguments):
        await asyncio.sleep(0)
        return super().page(*arguments)
