"""The `kvnode.v1.Cluster` service. It serves the topology and node status, and delegates the
rest.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any

import grpc

import kvnode
from kvnode.core.messages.events import NodeNumber
from kvnode.core.node import Node
from kvnode.runtime.access.audit import note
from kvnode.runtime.access.gate import Gate
from kvnode.runtime.admin.changes import ChangeCalls
from kvnode.runtime.admin.compactions import CompactionCalls, reclaimable_bytes
from kvnode.runtime.admin.conflicts import Conflicts
from kvnode.runtime.admin.convergence import ConvergenceCalls, Metric
from kvnode.runtime.admin.failed_jobs import failed_jobs
from kvnode.runtime.admin.keyspace_usage import limited_keyspaces
from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.admin.repairs import RepairCalls
from kvnode.runtime.admin.scrubbing import scrub_status
from kvnode.runtime.clients.validation import Validator
from kvnode.runtime.clock import machine_ms
from kvnode.runtime.grpc_wire import handlers, parsed
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.pump import Pump, now_us, wall_ms
from kvnode.runtime.topology_codec import encode_for_clients
from kvnode.storage.engine import RocksEngine
from kvnode.storage.memory_store import MemoryStore
from kvproto import kv_pb2

Context = Any  # grpc.aio.ServicerContext, whose stubs do not allow raw bytes


class ClusterService:
    """Implements `kvnode.v1.Cluster` for one node."""

    def __init__(
        self,
        node: Node,
        local: LocalMember,
        engine: RocksEngine | MemoryStore,
        validator: Validator,
        readiness: Readiness,
        pump: Pump,
        *,
        gate: Gate | None = None,
        region_status: Callable[[], kv_pb2.Status] = kv_pb2.Status,
        ailments: Callable[[], Iterable[kv_pb2.Ailment]] = tuple,
        own_place: tuple[str, str] = ("", ""),
    ) -> None:
        self._configured = kv_pb2.Member(region=own_place[0], rack=own_place[1])
        self._region_status = region_status
        self._ailments = ailments
        self._node = node
        self._local = local
        self._engine = engine
        self._readiness = readiness
        self._wake = pump.wake
        self.conflicts = Conflicts(node, validator, engine, pump.submit)
        self._hints = ConvergenceCalls(node, validator, node_id=local.id)
        self._repairs = RepairCalls(
            node,
            validator,
            engine,
            self._hints,
            node_id=local.id,
            wake=pump.wake,
            why_blocked=lambda: pump.why_blocked,
        )
        self._compactions = CompactionCalls(node, engine, node_id=local.id, wake=pump.wake)
        self._changes = ChangeCalls(
            node, why_isolated=lambda: local.installer.why_isolated, wake=pump.wake, gate=gate
        )

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the gRPC handlers."""
        return handlers(
            "kvnode.v1.Cluster",
            cluster_id=lambda: self._node.topology.cluster_id,
            unary={
                "GetTopology": self._get_topology,
                "GetStatus": self._get_status,
                "AcceptLoss": self._accept_loss,
                "ListConflicts": self.conflicts.answer,
                "RestoreConflicts": self.conflicts.restore,
                **self._hints.unary(),
                **self._repairs.unary(),
                **self._compactions.unary(),
                **self._changes.unary(),
            },
        )

    def metrics(self) -> Iterable[Metric]:
        """Yield the metrics of background work. This runs outside the node's thread."""
        yield from self._hints.metrics()
        yield from self._repairs.metrics()
        yield from self.conflicts.metrics()

    def hints(self) -> kv_pb2.Hints:
        """Return the statistics of the hints that this node stores for other nodes."""
        return self._hints.hints()

    def status(self) -> kv_pb2.Status:
        """Return this node's status."""
        topology = self._node.topology
        member = topology.by_number(self._node.number)
        if self._readiness.why_rejoining:  # The last poll may advise a step that has been taken.
            self._readiness.why_rejoining = self._node.rejoin.poll()
        status = kv_pb2.Status(
            node=self._local.id,
            cluster=topology.name,
            cluster_id=topology.cluster_id,
            epoch=topology.epoch,
            state=self._state(),
            why=self._readiness.why_not,
            why_not_ready=self._readiness.why_not_ready,
            incarnation=self._local.identity.incarnation,
            pid=os.getpid(),
            version=kvnode.__version__,
            records=self._node.replica.trees.census.records,
            bytes=self._engine.size_bytes(),
            reclaimable_bytes=reclaimable_bytes(self._node, self._engine),
            free_bytes=self._node.rebalancer.disk_usage().free_bytes,
            reserve_bytes=self._engine.reserve_bytes,
            open_conflicts=self._node.replica.conflicts.reported_open,
            settled_conflicts=self._node.replica.conflicts.entries,
            peers=[
                kv_pb2.PeerStatus(node=peer.id, state=self._state_of(peer.number))
                for peer in topology.members
                # A node that is not a cluster member has no peer connections, and would report all
                # peers as down.
                if peer.number != self._node.number and not self._local.installer.is_outside
            ],
            hlc=self._node.time_for_clients(now_us(), wall_ms()),
            address="" if member is None else member.address,
            wall_ms=machine_ms(),
            pending_hints=self._node.hints.pending,
            holds_unread=self._node.background.schedule.former.holds_unread,
            unproven_partitions=len(unproven := self._node.replica.proofs.unproven),
            unproven=unproven,
            failed_jobs=failed_jobs(self._node.jobs.failures, now_us()),
            limits=self._node.limits.overrides(),
            keyspaces=limited_keyspaces(self._node),
            configured=self._configured,
            ailments=self._ailments(),
            scrub=scrub_status(self._node.background.scrub),
            losses=[
                kv_pb2.Loss(keyspace=name, partitions=partitions)
                for name, partitions in self._node.replica.proofs.lost.losses().items()
            ],
        )
        status.MergeFrom(self._region_status())
        return status

    def _state(self) -> str:
        state = self._readiness.state
        return "unproven" if state == "up" and not self._node.replica.is_proven else state

    def _state_of(self, peer: NodeNumber) -> str:
        coordinator = self._node.coordinator
        if peer not in coordinator.reachable:
            return "down"
        return "suspect" if peer in coordinator.suspects else "up"

    async def _get_topology(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.GetTopologyRequest, data, context)
        # An isolated node's topology could send clients to addresses where no node is running.
        if why := self._local.installer.why_isolated:
            await context.abort(grpc.StatusCode.UNAVAILABLE, why)
        return encode_for_clients(self._node.topology).SerializeToString()

    async def _get_status(self, data: bytes, context: Context) -> bytes:
        await parsed(kv_pb2.GetStatusRequest, data, context)
        return self.status().SerializeToString()

    async def _accept_loss(self, data: bytes, context: Context) -> bytes:
        request = await parsed(kv_pb2.AcceptLossRequest, data, context)
        self._node.replica.proofs.lost.accept(request.keyspaces)
        self._wake()  # The next turn stores the change.
        note("accept_loss", "done", request)
        return self.status().SerializeToString()
