"""Injects a round's fault between the methods of AsyncClient and their connection.

The interceptor replaces methods of the connection's class during a block, so it reaches clients
that already exist, and costs nothing at other times. The client's own code builds the errors.

A lease retries failed requests until its `wait` has passed, and a lock that was not released stays
taken for its TTL. To wait for neither, the interceptor fails the methods of a lease as a whole.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from kvclient._api.async_lease import AsyncLease
from kvclient._base.key_names import Name
from kvclient._calls import large_values, validation
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.async_connection_base import Work
from kvclient._calls.batches import BatchPart
from kvclient._routing.operation import Operation
from kvclient._sessions.session import Session
from kvclient.testing.call_faults import requests
from kvclient.testing.call_faults.calls import current_site
from kvclient.testing.call_faults.outcomes import SENT, Outcome, possible_outcomes
from kvclient.testing.call_faults.patches import replace_method
from kvclient.testing.call_faults.script import Script


class AsyncInterceptor:
    """Applies a script to every AsyncClient, until `patches` is closed."""

    def __init__(self, script: Script, patches: ExitStack) -> None:
        self._script = script
        replace = partial(replace_method, patches)
        self._real_finish = replace(AsyncConnection, "finish", self._finish)
        self._real_finish_parts = replace(AsyncConnection, "_finish_parts", self._finish_parts)
        self._real_call = replace(AsyncConnection, "call", self._call)
        self._real_acquire = replace(AsyncLease, "acquire", self._acquire)
        self._real_renew = replace(AsyncLease, "renew", self._renew)
        self._real_release = replace(AsyncLease, "release", self._release)

    async def _decide(
        self,
        connection: AsyncConnection,
        request: str,
        keys: Sequence[Name],
        outcomes: Sequence[Outcome],
        timeout: float | None = None,
    ) -> Outcome | None:
        if (site := current_site(request)) is None or connection.is_closed:
            return None
        timeout_s = validation.timeout_seconds(timeout, connection.timeout_s)
        cluster_id = await connection._run(requests.cluster_id, timeout_s)
        if not self._script.covers(cluster_id):
            return None
        if outcome := self._script.decide(site, keys, outcomes):
            self._script.credentials = connection._tls
        return outcome

    # ---- gets and puts ----

    async def _finish(
        self,
        connection: AsyncConnection,
        operation: Operation,
        timeout: float | None,
        session: Session | None,
        *,
        as_stored: bool = False,
    ) -> None:
        (outcome,) = await self._decide_operations(connection, [operation], timeout)
        if outcome in SENT:
            await self._real_finish(connection, operation, timeout, session, as_stored=as_stored)
        elif operation.value and not as_stored:
            large_values.prepare(operation)
        await self._fail(connection, operation, session, outcome)

    async def _finish_parts(
        self,
        connection: AsyncConnection,
        parts: Iterable[BatchPart],
        timeout: float | None,
        session: Session | None,
    ) -> AsyncIterator[BatchPart]:
        parts = [*parts]
        operations = [operation for part in parts for operation in part.operations]
        decided = await self._decide_operations(connection, operations, timeout)
        outcomes = dict(zip(operations, decided, strict=True))
        for part in parts:
            sent = BatchPart((), [each for each in part.operations if outcomes[each] in SENT])
            async for _ in self._real_finish_parts(connection, [sent], timeout, session):
                pass
            for operation in part.operations:
                await self._fail(connection, operation, session, outcomes[operation])
            yield part

    async def _decide_operations(
        self, connection: AsyncConnection, operations: Sequence[Operation], timeout: float | None
    ) -> Sequence[Outcome | None]:
        if not operations:
            return []
        is_write, keys = operations[0].kind.is_write, [each.key for each in operations]
        possible = possible_outcomes(is_write=is_write, is_batch=len(keys) > 1)
        request = "write" if is_write else "read"
        outcome = await self._decide(connection, request, keys, possible, timeout)
        return [None] * len(keys) if outcome is None else outcome.of_items(len(keys))

    async def _fail(
        self,
        connection: AsyncConnection,
        operation: Operation,
        session: Session | None,
        outcome: Outcome | None,
    ) -> None:
        if outcome is not None and operation.error is None:
            fail = partial(requests.fail_operation, operation, session, outcome, self._script)
            await connection._run(fail, connection.timeout_s)

    # ---- commands, scans, the change feed and administration ----

    async def _call(
        self, connection: AsyncConnection, work: Work[Any], timeout: float | None, **options: Any
    ) -> Any:
        request, keys, possible = requests.describe(work)
        if outcome := await self._decide(connection, request, keys, possible, timeout):
            work = requests.failing(work, outcome, self._script)
        return await self._real_call(connection, work, timeout, **options)

    # ---- leases ----

    async def _acquire(self, lease: AsyncLease) -> AsyncLease:
        outcome = await self._decide_lease(lease, "lock", Outcome.REFUSED, Outcome.NEVER_APPLIED)
        if outcome and outcome is not Outcome.LEASE_LOST:
            lease._is_used = True
            raise requests.error_of(outcome, is_write=True)
        await self._real_acquire(lease)
        if outcome:
            await self._expire(lease)
        return lease

    async def _renew(self, lease: AsyncLease) -> None:
        outcome = await self._decide_lease(lease, "renew", Outcome.REFUSED, Outcome.NEVER_APPLIED)
        if outcome is Outcome.LEASE_LOST:
            await self._expire(lease)
        elif outcome:
            raise requests.error_of(outcome, is_write=True)
        await self._real_renew(lease)

    async def _release(self, lease: AsyncLease) -> None:
        outcome = None
        if lease.remaining:
            outcome = await self._decide_lease(lease, "release", Outcome.APPLIED)
        if outcome is Outcome.LEASE_LOST:
            await self._expire(lease)
        await self._real_release(lease)
        if outcome is Outcome.APPLIED:
            raise requests.error_of(outcome, is_write=True)

    async def _decide_lease(
        self, lease: AsyncLease, request: str, *outcomes: Outcome
    ) -> Outcome | None:
        possible = [*outcomes, Outcome.LEASE_LOST]
        return await self._decide(lease._connection, request, [lease._name], possible)

    async def _expire(self, lease: AsyncLease) -> None:
        """Free a lock as if its holder had been paused for longer than the TTL."""
        lease._is_lost = True
        await lease._withdraw()
