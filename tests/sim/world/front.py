"""Carries the real client service of a simulated node over virtual connections, without gRPC.

Pipeline streams run in kvnode.runtime.clients.service, and frames are encoded in both directions.
Pages of scans and of the change feed bypass the service, and go straight to the pump.

Invariants:
- Every accepted operation gets exactly one response, unless its stream ends.
- After a long pause, a node closes all streams before it reads the frames that arrived meanwhile.

Not simulated: frame coalescing, bulk streams, unary calls and draining. Heartbeats are not encoded:
the simulated client checks whether the node could have sent one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from kvnode.core.messages.events import (
    ClientOps,
    DigestResult,
    ErrorCode,
    Failure,
    NodeNumber,
    Result,
    SessionId,
)
from kvnode.core.messages.feed import ChangesRequest, ChangesResult, ClientChanges
from kvnode.core.messages.scans import ClientList, ClientLists, ListResult
from kvnode.runtime.clients.admission import AdmissionGate
from kvnode.runtime.clients.codec import FORMAT
from kvnode.runtime.clients.pipeline import ClientStream
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvproto import kv_pb2
from tests.sim.checks.expiries import check_expiry
from tests.sim.checks.history import Level
from tests.sim.checks.story import Broken
from tests.sim.workloads.listing import check_page
from tests.sim.world.host import CLUSTER_KEY, Host
from tests.sim.world.queues import Encode, ImmediateQueue
from tests.support.core.list_pages import encode_page, list_of

if TYPE_CHECKING:
    from tests.sim.world.client_stream import Stream
    from tests.sim.world.cluster import Cluster

_PAGE_MS = 5_000
_PendingPage = tuple[ClientList, int, Level, Callable[[bytes | None], None]]
"""A pending scan page: its request, start time and level, and the callback for the response."""


class CheckedService(ClientService):
    """The real client service, which shows the checker the operations that it admits."""

    def __init__(self, world: Cluster, host: Host) -> None:
        local, links = host.local, host.links
        validator = Validator(
            lambda: local.topology,
            world.limits,
            cluster_key=CLUSTER_KEY,
            now_us=host.pump.clock.now_us,
            number=host.number,
        )
        super().__init__(
            host.incarnation,
            validator,
            host.pump,
            world.limits,
            why_isolated=lambda: local.installer.why_isolated,
            request_topology=links.beat,
            check_pause=lambda: (world.now_us - host.resumed_us) / 1e6,
        )
        self._world = world
        self.is_sending_heartbeats = False
        self.gate.enter = self._enter
        self._admit_parts, self._parts.admit = self._parts.admit, self._admit
        self._sent = kv_pb2.Puts()

    def _take_operations(self, stream: ClientStream, request: kv_pb2.PipelineRequest, *more) -> int:
        self._sent = request.puts
        try:
            return super()._take_operations(stream, request, *more)
        finally:
            self._sent = kv_pb2.Puts()

    def _admit(self, ops: ClientOps, enter: Callable[[ClientOps], None]) -> None:
        for write in ops.puts if self._sent.id else ():  # The executor's writes have no frame.
            check_expiry(self._world.seed, write, self._sent, self._pump.clock.wall_ms())
        self._admit_parts(ops, enter)

    def _enter(self, session: SessionId, ops: ClientOps, *, size: int) -> None:
        world, node = self._world, self._node.number
        for each in (*ops.gets, *ops.puts):
            world.trace("request", session, node, each)
            world.watch.on_request(node, session, each)
        AdmissionGate.enter(self.gate, session, ops, size=size)
        self._check_gate()

    def _check_gate(self) -> None:
        """Check 9-within-bounds: running and queued operations stay within their limits."""
        small, node = self.gate._small, self._node.number
        limits = self._world.limits
        running, waiting = limits.operations_running, limits.operations_waiting
        if small.running > running or small.waiting > waiting:
            message = f"{small.running:,} operations run and {small.waiting:,} wait at node {node}"
            text = f"seed {self._world.seed}: {message}, {running:,} and {waiting:,} may"
            raise Broken("9-within-bounds", text)

    def _send_heartbeats(self) -> None:
        self.is_sending_heartbeats = True
        super()._send_heartbeats()
        self.is_sending_heartbeats = False


class _Connection:
    """The node's end of one client's connection."""

    def __init__(self, front: Front, client: Stream) -> None:
        self._front = front
        self._client = client
        self.stream = front.service.open_stream(partial(ImmediateQueue, self._send))
        self.stream.reader = self

    def cancel(self) -> None:
        """Close the connection, because the service has ended its stream."""
        self._front.close(self.stream.session)

    def _send(self, encode: Encode, results: Sequence[Result]) -> None:
        front, session = self._front, self.stream.session
        if not front.service.is_sending_heartbeats or results:
            for result in results:
                front.world.trace("answer", front.node, session, result)
            self._client.send_back(session, encode(results))


class Front:
    """The connections between clients and one incarnation of a node."""

    def __init__(self, world: Cluster, host: Host) -> None:
        self.node: NodeNumber = host.number
        self.world = world
        self.service = CheckedService(world, host)
        self._host = host
        self._incarnation = host.incarnation
        self._streams: dict[SessionId, ClientStream] = {}
        self._pages: dict[SessionId, _PendingPage] = {}
        self._consumers: dict[SessionId, Callable[[ChangesResult | Failure], None]] = {}

    @property
    def is_over(self) -> bool:
        """Whether this incarnation has ended."""
        return self._host.incarnation is not self._incarnation

    @property
    def is_silent(self) -> bool:
        """Whether the process is paused or dead, and therefore sends nothing."""
        return self.is_over or self._host.is_paused

    @property
    def is_closed(self) -> bool:
        """Whether the node refuses clients: its writes have stalled, it belongs to no cluster, or
        it does not know yet whether its peers hold data.
        """
        return bool(self.service.why_closed)

    def open(self, client: Stream) -> SessionId:
        """Open a client's stream. The node must not be silent or closed."""
        stream = _Connection(self, client).stream
        self._streams[stream.session] = stream
        if self.world.supports_digests:
            # The response to an empty frame identifies the node.
            self.arrive(stream.session, kv_pb2.PipelineRequest(format=FORMAT).SerializeToString())
        return stream.session

    def has(self, session: SessionId) -> bool:
        """Return whether a stream is still open on the node's side."""
        return not self.is_over and session in self._streams

    def close(self, session: SessionId) -> None:
        """A client has ended its stream."""
        if (stream := self._streams.pop(session, None)) is not None and not self.is_over:
            self.service.close_stream(stream)

    def arrive(self, session: SessionId, data: bytes) -> None:
        """Deliver a frame to this machine. The process handles it as soon as it runs."""
        at = self.world.now_us
        self._host.soon(lambda: self._take(session, data, at))

    def _take(self, session: SessionId, data: bytes, arrived_us: int) -> None:
        if self.world.now_us - arrived_us > 1_000 * self.world.limits.silence_ms:
            self.service.end_streams()  # the process was paused
        if self.has(session):
            self.service.take_frame(self._streams[session], data)

    def answer(self, session: SessionId, results: list[Result]) -> None:
        """Send the core's results to a client; if it is gone they are dropped."""
        for result in results:
            if not isinstance(result, DigestResult):
                self.world.watch.on_answer(self.node, session, result)
        self.service.answer(session, results)

    def list_page(self, data: bytes, then: Callable[[bytes | None], None]) -> None:
        """Request a scan page. `then` receives the encoded response, or None on failure."""
        self._host.soon(lambda: self._list(data, then))

    def _list(self, data: bytes, then: Callable[[bytes | None], None]) -> None:
        if self.is_over or self.is_closed:
            return
        sent = kv_pb2.ListRequest.FromString(data)
        try:
            request = list_of(self.service.validator, sent, _PAGE_MS)
        except InvalidOperation as rejection:
            if rejection.code is not ErrorCode.UNAVAILABLE:
                raise
            then(None)  # The client's region has been removed.
            return
        level = self.world.watch.levels.begin(request.span.start, sent.consistency, sent.region)
        session = self.service._open_session()
        self._pages[session] = (request, self.world.now_us, level, then)
        self._host.submit(ClientLists(session, (request,)))

    def on_page(self, session: SessionId, page: ListResult | Failure) -> None:
        """Check a page that the core has produced, and pass it to the waiting callback."""
        if session not in self._pages:  # The executor has requested it.
            self.service.answer_scan(session, page)
            return
        request, began_us, level, then = self._pages.pop(session)
        if isinstance(page, Failure):
            then(None)
            return
        check_page(self.world, self.node, request, page, began_us, level)
        then(encode_page(self.service.validator, request, page).SerializeToString())

    def changes(
        self, request: ChangesRequest, then: Callable[[ChangesResult | Failure], None]
    ) -> None:
        """Request a page of the change feed. `then` is not called if the node ends first."""
        session = self.service._open_session()
        self._consumers[session] = then
        keyspace = self._incarnation.topology.keyspace(request.keyspace.name)
        self._host.submit(ClientChanges(session, request._replace(keyspace=keyspace)))

    def on_changes(self, session: SessionId, page: ChangesResult | Failure) -> None:
        """Pass a page of the change feed to the consumer that requested it."""
        self._consumers.pop(session)(page)
