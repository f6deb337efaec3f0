"""A fake of the client's connection to a cluster, whose results the test scripts."""

# ruff: noqa: ASYNC109 (the signatures are those of the real connection)

from __future__ import annotations

from collections.abc import Callable

from kvclient._calls.async_connection_base import AsyncConnectionBase
from kvclient._calls.connection_base import ConnectionBase
from kvclient._routing.operation import Operation

NOW_MS = 1_700_000_000_000


class FakeConnection:
    """A fake connection that completes each operation with the test's function."""

    timeout_s = 5.0
    finish_steps, result = ConnectionBase.finish_steps, ConnectionBase.result
    make_resolvable, _resolve = ConnectionBase.make_resolvable, ConnectionBase._resolve

    def __init__(self, act: Callable[[Operation], None]) -> None:
        self._act = act
        self.seen: list[Operation] = []

    def finish(
        self, operation: Operation, timeout: float | None, session: object, **_: bool
    ) -> None:
        self.seen.append(operation)
        self._act(operation)

    def _now(self) -> float:
        return 0.0

    def wall_ms(self) -> int:
        return NOW_MS

    responder_ms = wall_ms


class AsyncFakeConnection(FakeConnection):
    finish_steps, _resolve = AsyncConnectionBase.finish_steps, AsyncConnectionBase._resolve

    async def finish(  # type: ignore[override]
        self, operation: Operation, timeout: float | None, session: object, **_: bool
    ) -> None:
        super().finish(operation, timeout, session)
