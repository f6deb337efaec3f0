"""Fetches the status reports on which a client's failover between regions rests.

It sends no request while the client uses its own region and sees no failures.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvclient._routing.engine import Engine
from kvclient._routing.failover import Failover, NodeReport, RegionHealth
from kvclient._routing.operation import ConnectionState
from kvclient._transport.unary import UnaryCaller
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb


class RegionMonitor:
    """Checks the regions of one client. It calls `move_to` with a region and the reason."""

    def __init__(
        self,
        engine: Engine,
        unary: UnaryCaller,
        bounds: Bounds,
        move_to: Callable[[str, str], None],
    ) -> None:
        self._engine = engine
        self._unary = unary
        self._bounds = bounds
        self._move_to = move_to
        self._retries = 0
        self.has_failed_call = False
        """Whether a scan, feed or command has failed since the last check. The engine does not see
        those calls.
        """

    async def run(self, failover: Failover) -> None:
        """Check the regions periodically until cancelled."""
        while True:
            if self._engine.router.is_multi_region:
                await self._check(failover)
            await asyncio.sleep(self._bounds.failover_check_ms / 1000)

    async def _check(self, failover: Failover) -> None:
        router, loop = self._engine.router, asyncio.get_running_loop()
        current = router.region
        names = failover.regions_to_check(current, has_failures=self._saw_failures(loop.time()))
        health = dict(zip(names, await asyncio.gather(*map(self._health, names)), strict=True))
        chosen = failover.next_region(current, health, loop.time())
        if chosen != current == router.region:
            is_lost = current in health and health[current].is_lost
            reason = f"{current} has no quorum" if is_lost else f"{chosen} has recovered"
            self._move_to(chosen, reason)

    def _saw_failures(self, now: float) -> bool:
        engine = self._engine
        has_failed = self.has_failed_call or engine.metrics.retries != self._retries
        self.has_failed_call, self._retries = False, engine.metrics.retries
        return has_failed or any(
            each.state >= ConnectionState.DRAINING or each.is_silent(now)
            for each in engine.connections
            if each.region == engine.router.region
        )

    async def _health(self, region: str) -> RegionHealth:
        addresses = [each.address for each in self._engine.connections if each.region == region]
        # Each call opens a connection, which takes several round trips.
        found = await self._unary.statuses(addresses, self._bounds.reset_ms / 1000)
        topology = self._engine.router.topology
        assert topology is not None
        serving = [each for each in found.values() if each.state in ("up", "unproven")]
        return RegionHealth.of(topology, region, [*map(_report, serving)])


def _report(status: pb.Status) -> NodeReport:
    reached = {status.node, *(peer.node for peer in status.peers if peer.state == "up")}
    lags = {each.region: each.lag_ms for each in status.region_links if not each.is_lag_partial}
    return NodeReport(frozenset(reached), lags)
