"""The gRPC health service (`grpc.health.v1`), backed by kvnode.runtime.admin.readiness.

`Check` returns the state at the moment of the call. `Watch` reports a change at the next `poll`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import grpc
from grpc_health.v1 import health_pb2
from grpc_health.v1.health import aio

from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.waits import Waits


class Health(aio.HealthServicer):
    """Reports one status for the whole node ("") and for each of its services."""

    def __init__(self, readiness: Readiness, services: Iterable[str]) -> None:
        super().__init__()
        self._readiness = readiness
        self._names = ("", *services)
        self._status: int | None = None
        self._watches = Waits()

    async def Check(self, request: Any, context: Any) -> Any:  # noqa: N802  # noqa: N802
        """Return the current status."""
        await self.poll()
        return await super().Check(request, context)

    async def Watch(self, request: Any, context: Any) -> None:  # noqa: N802
        """Stream the status until the node closes its connections."""
        async with self._watches.until_ended():
            await super().Watch(request, context)
        await context.abort(grpc.StatusCode.UNAVAILABLE, self._readiness.why_not)

    def end_watches(self) -> None:
        """End every `Watch`, which a stopping node would otherwise wait for."""
        self._watches.end()

    async def poll(self) -> None:
        """Update the status from the node's readiness, and notify watchers if it changed."""
        response = health_pb2.HealthCheckResponse
        status = response.NOT_SERVING if self._readiness.why_not_ready else response.SERVING
        if status != self._status:
            self._status = status
            for name in self._names:
                await self.set(name, status)
