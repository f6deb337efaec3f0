"""Serves the web UI's data, and `kvnode.v1.Page`, by which nodes collect each other's activity.

HTTP requests arrive on the HTTP port's thread, which waits for the node's event loop. The node's
event loop never waits for an HTTP request.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any

import grpc

from kvnode.core.node import Node
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.admin.service import ClusterService
from kvnode.runtime.admin.web_ui.activity import ActivitySampler
from kvnode.runtime.admin.web_ui.event_log import EventLog
from kvnode.runtime.admin.web_ui.overview import Overview
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.clock import now_us
from kvnode.runtime.grpc_wire import handlers
from kvnode.runtime.peers.links import Links
from kvnode.runtime.ticker import Ticker
from kvproto import page_pb2

SERVICE = "kvnode.v1.Page"
_TIMEOUT_S = 3.0
_SAMPLE_INTERVAL_S = 1.0


class PageService:
    """Reports this node's activity to its peers, and the whole cluster's to the web UI."""

    def __init__(
        self,
        node: Node,
        clients: ClientService,
        links: Links,
        cluster: ClusterService,
        key_counts: Callable[[], Mapping[str, int]],
        *,
        gate: Gate | None = None,
    ) -> None:
        self._node = node
        self._certificates = None if gate is None else gate.certificates
        tls = None if gate is None else gate.certificates.as_client
        self._cluster = cluster
        self._sampler = ActivitySampler(clients.latencies, clients.busy_keys, now_us)
        self._events = EventLog(node, cluster.hints().node, now_us)
        self._overview = Overview(
            node, self.work, lambda member: links.peers[member.number].address, key_counts, tls=tls
        )
        self._loop = asyncio.get_running_loop()

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the gRPC handlers."""
        return handlers(SERVICE, unary={"GetWork": self._get_work})

    async def run(self, ticker: Ticker) -> None:
        """Sample this node's activity and events every second until cancelled."""
        while True:
            self._events.poll()
            await ticker.sleep(_SAMPLE_INTERVAL_S)
            self._sampler.take_sample()

    def work(self) -> page_pb2.Work:
        """Return this node's status and recent activity."""
        work = self._sampler.work(self._cluster.status())
        self._events.report(work)
        work.hints.extend(each for each in self._cluster.hints().ledgers if each.pending)
        work.exchanges = self._node.background.schedule.exchanges_in_flight
        if self._certificates is not None:
            work.certificate_s = int(self._certificates.seconds_left())
        return work

    async def cluster_json(self, known_epoch: int, shows_keys: bool) -> bytes:
        """Return the cluster as JSON. Runs on the HTTP port's loop, not on the node's.

        Raises:
            TimeoutError: The node's event loop is stalled or closed.
        """
        if self._loop.is_closed():
            raise TimeoutError
        overview = asyncio.run_coroutine_threadsafe(self._overview.collect(known_epoch), self._loop)
        async with asyncio.timeout(_TIMEOUT_S):
            cluster = await asyncio.wrap_future(overview)
        if not shows_keys:
            cluster["keys"] = []
        return json.dumps(cluster, separators=(",", ":")).encode()

    async def _get_work(self, _: bytes, __: Any) -> bytes:
        return self.work().SerializeToString()
