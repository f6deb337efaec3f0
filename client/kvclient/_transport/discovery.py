"""Keeps a client in touch with its cluster while an operator replaces, moves or restores the nodes.

Nodes announce changes of their members on every open stream, so even an idle client keeps one
stream open. A client without one searches the seeds and the last known members.

A node with an older topology than the client's usually lags behind. However, the whole cluster may
have been *rolled back* to earlier snapshots, and the client's topology then no longer exists.

Invariants:
- Nothing is polled while a stream to the client's region is open and no node seems to lag.
- An older topology is applied only if no node that responds has reached the client's epoch. All its
  members must confirm that, or else a majority of them for `MAJORITY_S`.
- The cluster counts as replaced only if none of its nodes responds, and another cluster responds at
  all seeds or at most members' addresses. The search goes on, because the cluster may return.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from random import choice
from typing import Any, Protocol

from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient._routing.router import Topology
from kvclient._transport.auth_check import Rejection
from kvclient._transport.topology_codec import as_reached
from kvclient._transport.unary import UnaryCaller, first_answer
from kvclient.bounds import Bounds
from kvclient.errors import KVError
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, StreamEnded

POLL_S = 0.5
"""The pause between two searches, and between two checks for a rollback."""
MAJORITY_S = 3.0
"""The time that a majority gets to learn of a change which only an unreachable node has applied."""
_SEARCH_S = 2.0


class DiscoveredCluster(Protocol):
    """The interface that discovery needs from the cluster connection that owns it."""

    seeds: tuple[str, ...]
    bounds: Bounds
    engine: Engine
    unary: UnaryCaller
    rejection: Rejection
    closed: asyncio.Future[None]

    @property
    def topology(self) -> Topology:
        """The topology that is used for routing."""

    def on_topology(self, message: pb.Topology) -> None:
        """Apply a topology, unless it is older than the current one."""

    def adopt(self, message: pb.Topology) -> None:
        """Apply a topology of any epoch."""

    def dial(self, connection: NodeConnection) -> None:
        """Start connecting to a node."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine until the client closes."""


class Discovery:
    """Finds the current members of one client's cluster."""

    def __init__(self, cluster: DiscoveredCluster) -> None:
        self._cluster = cluster
        self._search: asyncio.Task[None] | None = None
        self._reconnection: asyncio.Task[None] | None = None
        self._rollback_check: asyncio.Task[None] | None = None

    @property
    def addresses(self) -> list[str]:
        """The seeds, followed by the last known addresses of the members."""
        members = (each.address for each in self._cluster.topology.members)
        return [*dict.fromkeys((*self._cluster.seeds, *members))]

    def keep_connected(self) -> None:
        """Open a stream in the background, unless the client has one to its region."""
        if self._may_start(self._reconnection):
            self._reconnection = self._cluster.spawn(self._reconnect())

    def on_older_epoch(self) -> None:
        """Find out in the background whether a node lags, or the cluster was rolled back."""
        if self._may_start(self._rollback_check):
            self._rollback_check = self._cluster.spawn(self._check_for_rollback())

    def on_wrong_node(self) -> None:
        """Fetch the topology in the background, because a node responds at another's address."""
        self._start_search(_SEARCH_S)

    async def search(self, timeout_s: float) -> None:
        """Fetch the topology from any seed or member. Concurrent callers share one search."""
        self._start_search(max(timeout_s, _SEARCH_S))
        if self._search is not None:
            await asyncio.wait((self._search,), timeout=timeout_s)

    def _start_search(self, timeout_s: float) -> None:
        if self._may_start(self._search):
            self._search = self._cluster.spawn(self._fetch_from_any(timeout_s))

    def _may_start(self, task: asyncio.Task[None] | None) -> bool:
        return (task is None or task.done()) and not self._cluster.closed.done()

    def _nearby(self, state: ConnectionState) -> list[NodeConnection]:
        engine = self._cluster.engine
        near = (each for each in engine.connections if each.region == engine.router.region)
        return [each for each in near if each.state is state]

    async def _reconnect(self) -> None:
        cluster = self._cluster
        while not self._nearby(ConnectionState.READY):
            if untried := self._nearby(ConnectionState.IDLE):
                cluster.dial(choice(untried))
            await asyncio.sleep(POLL_S)
            if not self._nearby(ConnectionState.READY):
                # The search must last long enough to get past every address that hangs.
                stagger_s = len(self.addresses) * cluster.bounds.seed_stagger_ms / 1000
                await self.search(_SEARCH_S + stagger_s)

    async def _fetch(self, address: str, timeout_s: float) -> pb.Topology:
        """Return a node's topology, or raise StreamEnded."""
        cluster, request = self._cluster, pb.GetTopologyRequest()
        found = await cluster.unary.call(address, "GetTopology", request, pb.Topology, timeout_s)
        if found.cluster_id != cluster.topology.cluster_id:
            raise StreamEnded(
                Code.PERMISSION_DENIED, "the node belongs to another cluster", Reason.OTHER_CLUSTER
            )
        return as_reached(found, cluster.seeds)

    async def _fetch_from_any(self, timeout_s: float) -> None:
        cluster = self._cluster
        foreign: set[str] = set()

        async def fetch(address: str, left_s: float) -> pb.Topology:
            try:
                return await self._fetch(address, left_s)
            except StreamEnded as ended:
                if ended.status.reason is Reason.OTHER_CLUSTER:
                    foreign.add(address)
                raise

        try:
            found = await first_answer(
                self.addresses,
                fetch,
                timeout_s,
                closed=cluster.closed,
                stagger_s=cluster.bounds.seed_stagger_ms / 1000,
                pauses_s=None,
            )
        except KVError:  # The application's calls report that no node can be reached.
            members = {each.address for each in cluster.topology.members}
            if foreign.issuperset(cluster.seeds) or 2 * len(foreign & members) > len(members):
                cluster.rejection.on_replaced()
        else:
            cluster.rejection.on_found()
            cluster.on_topology(found)

    async def _fetch_from_all(self, addresses: Iterable[str]) -> dict[str, pb.Topology]:
        found = {}

        async def fetch(address: str) -> None:
            with suppress(StreamEnded):
                found[address] = await self._fetch(address, _SEARCH_S)

        await asyncio.gather(*map(fetch, addresses))
        return found

    async def _check_for_rollback(self) -> None:
        cluster, loop, majority_since = self._cluster, asyncio.get_running_loop(), math.inf
        while True:
            epoch, known = cluster.topology.epoch, self.addresses
            found = await self._fetch_from_all(known)
            named = {member.address for each in found.values() for member in each.members}
            found |= await self._fetch_from_all(named.difference(known))
            if not found or cluster.topology.epoch != epoch:
                return
            newest = max(found.values(), key=lambda each: each.epoch)
            if newest.epoch >= epoch:
                cluster.on_topology(newest)
                await asyncio.sleep(POLL_S)  # Further responses of the lagging node start no check.
                return
            responding = sum(member.address in found for member in newest.members)
            has_majority = 2 * responding > len(newest.members)
            majority_since = min(majority_since, loop.time()) if has_majority else math.inf
            if responding == len(newest.members) or loop.time() - majority_since >= MAJORITY_S:
                cluster.adopt(newest)
                return
            await asyncio.sleep(POLL_S)
