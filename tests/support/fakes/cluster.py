"""Fakes for the client's tests: nodes that speak kv.proto as a script says, and parts without I/O.

A `FakeCluster` runs its nodes in an event loop on its own thread. They share one table, so any node
answers for any key, and there are no quorums. Nothing here sleeps: a test calls `wait_for` to wait
until a node has received a request.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

import grpc
from grpc import aio

import kvclient
from kvclient._routing import kinds
from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState, NodeConnection, Operation
from kvclient._routing.router import KeyspaceSettings, Topology
from kvclient._sessions.session import Session, pack_pairs
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import REASON_TRAILER, Reason
from tests.support.processes.nodes import free_base

HOUR_MS = 3_600_000
EPOCH_HLC = 1_800_000_000_000 << 16
ACTOR = 7


def context_of(*pairs: tuple[int, int], dots: int = 0) -> bytes:
    """Return a context in the shape that nodes give out; so many last pairs are single dots."""
    return b"\x01" + dots.to_bytes(2, "little") + pack_pairs(pairs) + b"M" * 16


@dataclass(frozen=True)
class Row:
    """One operation as a node received it."""

    node: str
    kind: str
    id: int
    keyspace: str
    key: bytes
    value: bytes
    context: bytes
    watermark: bytes
    write_id: bytes
    timestamp: int
    expires_ms: int
    quorum: int
    timeout_ms: int
    flags: int
    collection: bytes
    region: str
    consistency: str

    @property
    def name(self) -> tuple[str, bytes]:
        """What the key is called in the nodes' table."""
        return self.keyspace, (self.collection and self.collection + b" / " + self.key) or self.key


@dataclass(frozen=True)
class Refuse:
    """Answer with a failure."""

    code: int
    outcome: int = pb.NOT_APPLIED
    message: str = "refused by the script"
    retry_after_ms: int = 0
    reason: str = ""


@dataclass(frozen=True)
class Newer:
    """Acknowledge a put, and say that an owner holds something newer."""

    hlc: int


class Break:
    """End the stream, with whatever else it owes. Of a change: make it, and die untold."""


class Hold:
    """Say nothing until `release`."""


class Siblings:
    """Answer a get with two concurrent values."""


Script = Callable[[Row], Any]
OnChange = Callable[[pb.ChangeTopologyRequest], Any]
"""How a node takes a change: None makes it; Break, Hold; or a gRPC status and its details."""


OnList = Callable[[pb.ListRequest], Any]
"""What is listed: a page, or its failure; or a status and details with which the stream ends."""


def rows_of(node: str, request: pb.PipelineRequest) -> Iterator[Row]:
    """Yield the operations of a frame."""
    names = list(request.keyspaces)
    both: tuple[tuple[str, Any], ...] = (("get", request.gets), ("put", request.puts))
    for kind, columns in both:
        for at in range(len(columns.id)):
            yield Row(
                node,
                kind,
                columns.id[at],
                names[_at(columns.keyspace, at, 0)],
                columns.key[at],
                _at(getattr(columns, "value", []), at, b""),
                _at(columns.context, at, b""),
                _at(getattr(columns, "watermark", []), at, b""),
                _at(getattr(columns, "write_id", []), at, b""),
                _at(getattr(columns, "timestamp", []), at, 0),
                _at(getattr(columns, "expires_ms", []), at, 0),
                _at(columns.r if kind == "get" else columns.w, at, 0),
                columns.timeout_ms[at],
                _at(columns.flags, at, 0),
                _at(columns.collection, at, b""),
                request.region,
                _at(columns.consistency, at, ""),
            )


def _at(column: Any, at: int, default: Any) -> Any:
    return column[at] if len(column) else default


class FakeNode(grpc.GenericRpcHandler):
    """One node: a gRPC server and the script of its behaviour."""

    def __init__(self, cluster: FakeCluster, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.id = f"n{number}"
        self.port = 0
        self.received: list[Row] = []
        self.region = ""
        self.frames = 0
        self.script: Script = lambda row: None
        self.is_draining = False
        self.is_clock_off = False
        self.loses_conflict_pages = False
        self.waiting = 0
        self.version = kvclient.__version__
        self.linked: list[str] = []
        """The peers that its status reports as up."""
        self.statuses = 0
        self.is_behind = False
        """Whether it has yet to hear of the latest topology."""
        self.hints = pb.Hints(node=self.id)
        self.convergence: list[pb.Convergence] = []
        """What to say, one after another; the last one again and again."""
        self.kicks: list[bool] = []
        self.changes: list[pb.ChangeTopologyRequest] = []
        self.on_change: OnChange = lambda wanted: None
        self.on_list: OnList = lambda requested: pb.ListResponse()
        self._server: Any = None
        self._held: list[tuple[Any, Row]] = []
        self._streams: list[Any] = []

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def service(self, details: Any) -> Any:
        """Route a method; the generic form, since there are no generated stubs."""
        methods: dict[str, Any] = {
            "/kvnode.v1.KV/Pipeline": grpc.stream_stream_rpc_method_handler(self._pipeline),
            "/kvnode.v1.KV/Lists": grpc.stream_stream_rpc_method_handler(self._lists),
            "/kvnode.v1.Cluster/GetTopology": grpc.unary_unary_rpc_method_handler(self._topology),
            "/kvnode.v1.Cluster/GetStatus": grpc.unary_unary_rpc_method_handler(self._status),
            "/kvnode.v1.Cluster/ListConflicts": grpc.unary_unary_rpc_method_handler(
                self._conflicts
            ),
            "/kvnode.v1.Cluster/GetHints": grpc.unary_unary_rpc_method_handler(self._hints),
            "/kvnode.v1.Cluster/GetConvergence": grpc.unary_unary_rpc_method_handler(
                self._convergence
            ),
            "/kvnode.v1.Cluster/ChangeTopology": grpc.unary_unary_rpc_method_handler(self._change),
            "/kvnode.v1.Cluster/PlanTopology": grpc.unary_unary_rpc_method_handler(self._plan),
        }
        return methods.get(details.method)

    def kill(self) -> None:
        """Close the port and every stream at once."""
        self.cluster.run(self._stop())

    def move(self) -> None:
        """Listen on another port from the next start on."""
        self.port = 0

    def start(self) -> None:
        """Listen, on the same port as before if there was one."""
        self.cluster.run(self._start())

    def release(self) -> None:
        """Answer what is held."""
        self.cluster.run(self._release())

    def rows(self, kind: str = "put") -> list[Row]:
        """Return what was received of a kind."""
        return [row for row in self.received if row.kind == kind]

    async def _start(self) -> None:
        self._server = aio.server(options=(("grpc.so_reuseport", 0),))
        self._server.add_generic_rpc_handlers((self,))
        # A port that the kernel chose could go to an outgoing connection while this node is down.
        self.port = self.port or free_base(1)
        self._server.add_insecure_port(f"127.0.0.1:{self.port}")
        await self._server.start()

    async def _stop(self) -> None:
        self._held.clear()
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)

    async def _release(self) -> None:
        held, self._held = self._held, []
        for context, row in held:
            response = self._response()
            self._answer(response, row, None)
            await context.write(response.SerializeToString())

    async def _lists(self, requests: Any, context: Any) -> None:
        async for data in requests:
            request = pb.ListRequest.FromString(data)
            answer = self.on_list(request)
            if not isinstance(answer, pb.ListResponse):
                await context.abort(*answer)
            answer.id = request.id
            answer.in_token_range = True
            await context.write(answer.SerializeToString())

    async def _topology(self, request: bytes, context: Any) -> bytes:
        return self.cluster.topology().SerializeToString()

    async def _change(self, request: bytes, context: Any) -> bytes:
        wanted = pb.ChangeTopologyRequest.FromString(request)
        with self.cluster.changed:
            self.changes.append(wanted)
            self.cluster.changed.notify_all()
        match self.on_change(wanted):
            case Break():
                self.cluster.change(wanted)
                await self._stop()
            case Hold():
                await asyncio.Event().wait()
            case (code, details):
                await context.abort(code, details)
        return pb.ChangeTopologyResponse(epoch=self.cluster.change(wanted)).SerializeToString()

    async def _plan(self, request: bytes, context: Any) -> bytes:
        wanted = pb.ChangeTopologyRequest.FromString(request)
        if (refusal := self.on_change(wanted)) is not None:
            await context.abort(*refusal)
        plan = pb.TopologyPlan(epoch=self.cluster.epoch, copies=len(wanted.changes))
        plan.MergeFrom(self.cluster.plan)
        return plan.SerializeToString()

    async def _status(self, request: bytes, context: Any) -> bytes:
        self.statuses += 1
        hlc = 0 if self.is_clock_off else EPOCH_HLC
        status = pb.Status(
            node=self.id,
            state="up",
            version=self.version,
            peers=[{"node": each, "state": "up"} for each in self.linked],
            epoch=self.cluster.epoch,
            hlc=hlc,
            wall_ms=EPOCH_HLC >> 16,
            limits=self.cluster.limits,
            region_links=[{"region": each.name} for each in self.cluster.moving.regions],
        )
        return status.SerializeToString()

    async def _hints(self, request: bytes, context: Any) -> bytes:
        return self.hints.SerializeToString()

    async def _convergence(self, request: bytes, context: Any) -> bytes:
        self.kicks.append(pb.GetConvergenceRequest.FromString(request).kick)
        more = len(self.convergence) > 1
        reported = self.convergence.pop(0) if more else self.convergence[0]
        return reported.SerializeToString()

    async def _conflicts(self, request: bytes, context: Any) -> bytes:
        requested = pb.ListConflictsRequest.FromString(request)
        number = int(requested.after or b"0")
        if number and self.loses_conflict_pages:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "broken by the script")
        page = pb.ListConflictsResponse(next=b"" if number else b"1")
        page.conflicts.add(
            keyspace="default",
            key=b"k%d" % number,
            siblings=[pb.Sibling(actor=self.number, counter=1, value=b"v")],
        )
        return page.SerializeToString()

    def _response(self) -> pb.PipelineResponse:
        hlc = 0 if self.is_clock_off else self.cluster.hlc
        return pb.PipelineResponse(
            format=1,
            epoch=self.cluster.epoch - self.is_behind,
            hlc=hlc,
            wall_ms=(self.cluster.hlc >> 16) - self.cluster.hlc_ahead_ms,
            draining=self.is_draining,
            waiting=self.waiting,
        )

    async def _pipeline(self, requests: Any, context: Any) -> None:
        owes_topology = False
        async for data in requests:
            request = pb.PipelineRequest.FromString(data)
            if request.cluster_id not in (b"", self.cluster.cluster_id):
                trailers = ((REASON_TRAILER, Reason.OTHER_CLUSTER.value),)
                await context.abort(
                    grpc.StatusCode.PERMISSION_DENIED, "of another cluster", trailers
                )
            response = self._response()
            owes_topology |= request.epoch < self.cluster.epoch
            self.frames += 1
            for row in rows_of(self.id, request):
                action = self.script(row)
                self._receive(row)
                if isinstance(action, Break):
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "broken by the script")
                elif isinstance(action, Hold):
                    self._held.append((context, row))
                else:
                    self._answer(response, row, action)
            is_answer = response.gets.id or response.puts.id or response.failures
            if is_answer or (owes_topology and not (request.gets.id or request.puts.id)):
                if owes_topology:
                    owes_topology = False
                    response.topology.CopyFrom(self.cluster.topology())
                await context.write(response.SerializeToString())

    def _receive(self, row: Row) -> None:
        with self.cluster.changed:
            self.received.append(row)
            self.cluster.received.append(row)
            self.cluster.changed.notify_all()

    def _answer(self, response: pb.PipelineResponse, row: Row, action: Any) -> None:
        match action:
            case Refuse():
                response.failures.add(
                    id=row.id,
                    code=action.code,
                    outcome=action.outcome,
                    message=action.message,
                    retry_after_ms=action.retry_after_ms,
                    reason=action.reason,
                )
            case Newer():
                self._acknowledge(response.puts, row, action.hlc)
            case Siblings():
                self._siblings(response.gets, row)
            case _ if row.kind == "put":
                self._acknowledge(response.puts, row, 0)
            case _:
                self._found(response.gets, row)

    def _acknowledge(self, puts: pb.PutResults, row: Row, newer: int) -> None:
        context = self.cluster.write(row)
        puts.id.append(row.id)
        puts.context.append(context)
        puts.acked.append(self.number.to_bytes(2, "little") + b"\x02\x00")
        puts.newer.append(newer)

    def _found(self, gets: pb.GetResults, row: Row) -> None:
        value, context, timestamp = self.cluster.table.get(row.name, (None, b"", 0))
        gets.id.append(row.id)
        gets.value.append(value or b"")
        gets.found.append(int(value is not None))
        gets.context.append(context)
        gets.timestamp.append(timestamp)
        gets.confidence.append(pb.AGREED)
        if row.flags & pb.GET_EXPLAIN:
            detail = gets.details.add(id=row.id)
            detail.explain.rule = "agreed"

    def _siblings(self, gets: pb.GetResults, row: Row) -> None:
        gets.id.append(row.id)
        gets.value.append(b"new")
        gets.found.append(1)
        gets.context.append(context_of((1, 1), (2, 1)))
        gets.timestamp.append(20)
        gets.confidence.append(pb.SIBLINGS)
        gets.details.add(
            id=row.id,
            siblings=[
                pb.Sibling(actor=1, counter=1, timestamp=10, value=b"old"),
                pb.Sibling(actor=2, counter=1, timestamp=20, value=b"new", won=True),
            ],
        )


class FakeCluster:
    """Some fake nodes, the table they share, and the thread they run in."""

    def __init__(self, count: int = 3, *, partitions: int = 16) -> None:
        self.partitions = partitions
        self.cluster_id = b"c" * 16
        self.epoch = 1
        self.hlc = EPOCH_HLC
        self.hlc_ahead_ms = 0
        self.limits: dict[str, float] = {}
        self.received: list[Row] = []
        self.changed = threading.Condition()
        self.table: dict[tuple[str, bytes], tuple[bytes | None, bytes, int]] = {}
        self._counter = 0
        self.keyspaces = {
            "default": pb.Keyspace(name="default", n=3, r=2, w=2),
            "brief": pb.Keyspace(name="brief", n=3, r=2, w=2, ttl_ms=HOUR_MS),
        }
        self.plan = pb.TopologyPlan()
        """What is said of every plan, beside its epoch and as many copies as changes."""
        self.moving = pb.Topology()
        """What the topology says besides."""
        self.made: dict[bytes, int] = {}
        """Changes by their ids, with the epoch that each has made."""
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.nodes = [FakeNode(self, number) for number in range(1, count + 1)]
        self.members = list(self.nodes)
        for node in self.nodes:
            node.start()

    @property
    def seeds(self) -> str:
        return ",".join(node.address for node in self.nodes)

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(10)

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def script(self, script: Script) -> None:
        """Give every node the same script."""
        for node in self.nodes:
            node.script = script

    def wait_for(self, condition: Callable[[], Any], timeout_s: float = 10.0) -> None:
        """Wait until what the nodes received meets a condition."""
        with self.changed:
            assert self.changed.wait_for(condition, timeout_s), len(self.received)

    def node(self, node_id: str) -> FakeNode:
        return next(node for node in self.nodes if node.id == node_id)

    def write(self, row: Row) -> bytes:
        self._counter += 1
        context = context_of((ACTOR, self._counter))
        value = None if row.flags & pb.PUT_DELETE else row.value
        self.table[row.name] = (value, context, row.timestamp)
        return context

    def change(self, wanted: pb.ChangeTopologyRequest) -> int:
        """Make a change of keyspaces, once; return the epoch that has it."""
        if wanted.id not in self.made:
            self.epoch += 1
            self.made[wanted.id] = self.epoch
            for each in wanted.changes:
                self.keyspaces.pop(each.drop_keyspace, None)
                for reported in (each.create_keyspace, each.alter_keyspace):
                    if reported.name:
                        usual = pb.Keyspace(name=reported.name, n=3, r=2, w=2, sloppy=True)
                        keyspace = self.keyspaces.setdefault(reported.name, usual)
                        keyspace.MergeFromString(reported.SerializeToString())  # the same fields
        return self.made[wanted.id]

    def topology(self) -> pb.Topology:
        numbers = [node.number for node in self.members]
        walk = []
        for partition in range(self.partitions):
            turn = partition % len(numbers)
            walk += numbers[turn:] + numbers[:turn]
        known = pb.Topology(
            cluster_id=self.cluster_id,
            name="fake",
            epoch=self.epoch,
            partitions=self.partitions,
            members=[
                pb.Member(id=node.id, number=node.number, address=node.address, region=node.region)
                for node in self.members
            ],
            keyspaces=self.keyspaces.values(),
            walk_length=len(numbers),
            walk=walk,
        )
        known.MergeFrom(self.moving)
        return known


class FakeWaiter:
    """Hears of one operation, without a loop."""

    def __init__(self) -> None:
        self.results: list[Any] = []

    def done(self) -> bool:
        return False

    def set_result(self, result: Any, /) -> None:
        self.results.append(result)


@dataclass
class Bench:
    """An engine with lanes that lead nowhere: a test plays the nodes, and is the clock."""

    count: int = 3
    n: int = 1
    """How many of the lanes are the keys' owners'."""
    bounds: Bounds = field(default_factory=Bounds)
    session: Session | None = None
    now: float = 1000.0
    slept_s: float = 0.0
    topology: Topology | None = None
    region: str = ""

    def __post_init__(self) -> None:
        self.alarms: list[float] = []
        self.suspected: list[str] = []
        self.dialled: list[str] = []
        self.engine = Engine(
            session=self.session,
            rng=Random(7),
            random_bytes=Random(8).randbytes,
            alarm=self.alarms.append,
            suspect=lambda connection: self.suspected.append(connection.node),
            slept_s=lambda: self.slept_s,
            bounds=self.bounds,
        )
        self.connections = [self._connection(number) for number in range(1, self.count + 1)]
        self.engine.connections = list(self.connections)
        walk = tuple(connection.number for connection in self.connections)
        self.engine.router.move_to(self.region)
        topology = self.topology or Topology(
            cluster_id=b"c" * 16,
            name="bench",
            epoch=1,
            partitions=1,
            members=(),
            keyspaces={"default": KeyspaceSettings("default", n=self.n, r=1, w=1)},
            walks=(walk,),
        )
        self.engine.router.install(
            topology, {connection.number: connection for connection in self.connections}
        )
        self.engine.clock.observe(EPOCH_HLC, EPOCH_HLC >> 16, self.now)

    def _connection(self, number: int) -> NodeConnection:
        node = f"n{number}"
        connection = NodeConnection(
            node,
            number=number,
            wake=lambda: None,
            dial=lambda: self.dialled.append(node),
            bounds=self.bounds,
        )
        connection.state = ConnectionState.READY
        return connection

    def put(
        self,
        key: bytes = b"k",
        *,
        timeout_s: float = 5.0,
        session: Session | None = None,
        **options: Any,
    ) -> Operation:
        operation = Operation("default", key, kinds.PUT, value=b"v", **options)
        return self.submit(operation, timeout_s, session)

    def get(
        self,
        key: bytes = b"k",
        *,
        timeout_s: float = 5.0,
        session: Session | None = None,
        **options: Any,
    ) -> Operation:
        operation = Operation("default", key, kinds.GET, **options)
        return self.submit(operation, timeout_s, session)

    def submit(
        self, operation: Operation, timeout_s: float = 5.0, session: Session | None = None
    ) -> Operation:
        operation.session = session
        operation.waiter = FakeWaiter()
        operation.deadline = self.now + timeout_s
        self.engine.submit(operation, self.now)
        self.engine._check()
        return operation

    def acknowledge(
        self,
        connection: NodeConnection,
        operation: Operation,
        *,
        context: bytes = b"",
        newer: int = 0,
        latest: int = 0,
    ) -> None:
        """The node of a lane answers a put."""
        if connection.unanswered.pop(operation.id, None) is not None:
            operation.seen, operation.newer, operation.detail = context, newer, b""
            operation.latest = latest
            self.engine.on_puts([operation], self.now)
        self.engine._check()

    def advance(self, seconds: float, *, received: tuple[NodeConnection, ...] = ()) -> None:
        """Let time pass, keeping every alarm; the nodes of some lanes say something all along."""
        end = self.now + seconds
        while self.alarms and min(self.alarms) <= end:
            self.now = max(self.now, min(self.alarms))
            self.alarms.clear()
            for connection in received:
                connection.last_activity_at = self.now
            self.engine.on_alarm(self.now)
            self.engine._check()
        self.now = end

    def holder(self, operation: Operation) -> NodeConnection:
        """Return the one lane that an operation is queued or unanswered on."""
        assert operation.connection is not None
        return operation.connection
