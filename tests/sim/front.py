"""The client service of a simulated node: the real validator, admission gate and codecs, no gRPC.

It mirrors kvnode.runtime.clients.service for one incarnation. Frames are encoded in both
directions.

Invariants:
- Every accepted operation gets exactly one response, unless its stream ends.
- After a long pause, a node closes all streams before it reads the frames that arrived meanwhile.

Not simulated: frame coalescing, bulk streams, draining and heartbeats (the simulated client checks
whether the node could have sent one).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from kvnode.core.messages import (
    ClientGet,
    ClientOps,
    ClientWrite,
    DigestResult,
    Failure,
    Instant,
    NodeNumber,
    Result,
    SessionId,
)
from kvnode.core.ring.topology import Topology
from kvnode.core.scan_messages import ClientList, ClientLists, ListResult
from kvnode.runtime.clients.admission import AdmissionGate
from kvnode.runtime.clients.codec import FORMAT, encode_results
from kvnode.runtime.clients.request_codec import (
    decode_digests,
    decode_gets,
    decode_puts,
)
from kvnode.runtime.clients.validation import Validator
from kvproto import kv_pb2
from tests.sim.host import CLUSTER_KEY, Host
from tests.sim.listing import check_page
from tests.sim.story import Broken
from tests.support.list_pages import encode_page, list_of

if TYPE_CHECKING:
    from tests.sim.client_stream import Stream
    from tests.sim.cluster import Cluster

_HURRY_MS = 20
"""A frame that was delayed by more than this has its deadlines shortened by the delay."""

_PAGE_MS = 5_000
_PendingPage = tuple[ClientList, int, Callable[[bytes | None], None]]
"""A pending scan page: its request, its start time and the callback for the response."""

OpT = TypeVar("OpT", ClientGet, ClientWrite)


class Front:
    """The client service of one incarnation of a node."""

    def __init__(self, world: Cluster, host: Host) -> None:
        self.node: NodeNumber = host.number
        self._world = world
        self._host = host
        self._incarnation = host.incarnation
        self._validator = Validator(
            self._topology, world.limits, cluster_key=CLUSTER_KEY, now_us=self._now
        )
        self._gate = AdmissionGate(
            world.limits, submit=host.submit, refuse=self._push, now_us=self._now
        )
        self._streams: dict[SessionId, Stream] = {}
        self._last_session = 0
        self._pages: dict[SessionId, _PendingPage] = {}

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
        identity = self._host.identity
        return self._host.is_blocked or identity is None or bool(identity.why_isolated)

    def open(self, stream: Stream) -> SessionId:
        """A client opens a stream."""
        self._last_session += 1
        session = SessionId(self._last_session)
        self._streams[session] = stream
        if self._world.supports_digests:
            # an empty frame that identifies the node
            self._host.soon(lambda: self._push(session, []))
        return session

    def has(self, session: SessionId) -> bool:
        """Return whether a stream is still open on the node's side."""
        return not self.is_over and session in self._streams

    def close(self, session: SessionId) -> None:
        """A client has ended its stream."""
        if self._streams.pop(session, None) is not None:
            self._gate.leave(session)

    def arrive(self, session: SessionId, data: bytes) -> None:
        """Deliver a frame to this machine. The process handles it as soon as it runs."""
        at = self._world.now_us
        self._host.soon(lambda: self._take(session, data, at))

    def _take(self, session: SessionId, data: bytes, arrived_us: int) -> None:
        if self._world.now_us - arrived_us > 1_000 * self._world.limits.silence_ms:
            self.end_streams()  # the process was paused
        if not self.has(session):
            return
        request = kv_pb2.PipelineRequest.FromString(data)
        keyspaces = list(request.keyspaces)
        gets, failures = decode_gets(self._validator, request.gets, keyspaces, epoch=request.epoch)
        puts, more = decode_puts(self._validator, request.puts, keyspaces)
        digest_requests, digests = decode_digests(
            self._validator, request.digests, keyspaces, epoch=request.epoch
        )
        if digest_requests:
            self._host.submit(ClientOps(session, (), (), digest_requests))
        if digests:
            self._push(session, [*digests])
        delay_ms = self._now() // 1_000 - request.sent_ms
        if delay_ms > _HURRY_MS:
            gets, puts = _hurried(gets, delay_ms), _hurried(puts, delay_ms)
        requests: list[ClientGet | ClientWrite] = [*gets, *puts]
        for each in requests:
            self._world.trace("request", session, self.node, each)
            self._world.watch.on_request(self.node, session, each)
        if gets or puts:
            self._gate.enter(session, ClientOps(session, gets, puts), size=len(data))
            self.check_gate()
        if failures or more:
            self._push(session, [*failures, *more])

    def check_gate(self) -> None:
        """Check 9-within-bounds: running and queued operations stay within their limits."""
        limits, small = self._world.limits, self._gate._small
        running, waiting = limits.operations_running, limits.operations_waiting
        if small.running > running or small.waiting > waiting:
            message = (
                f"{small.running:,} operations run and {small.waiting:,} wait at node {self.node}"
            )
            text = f"seed {self._world.seed}: {message}, {running:,} and {waiting:,} may"
            raise Broken("9-within-bounds", text)

    def answer(self, session: SessionId, results: list[Result]) -> None:
        """Send the core's results to a client; if it is gone they are dropped."""
        for result in results:
            if not isinstance(result, DigestResult):
                self._world.watch.on_answer(self.node, session, result)
        self._push(session, results)
        self._gate.on_answered(session, results)

    def _push(self, session: SessionId, results: list[Result]) -> None:
        stream = self._streams.get(session)
        if stream is None or self._incarnation is None:
            return
        for result in results:
            self._world.trace("answer", self.node, session, result)
        wall_ms = self._world.wall_ms + self._host.ahead_ms
        frame = kv_pb2.PipelineResponse(
            format=FORMAT,
            epoch=self._validator.topology.epoch,
            hlc=self._incarnation.time_for_clients(wall_ms),
            wall_ms=wall_ms,
            node=self.node if self._world.supports_digests else 0,
        )
        explain_bytes = self._world.limits.explain_bytes
        stream.send_back(session, encode_results(frame, results, self._validator, explain_bytes))

    def list_page(self, data: bytes, then: Callable[[bytes | None], None]) -> None:
        """Request a scan page. `then` receives the encoded response, or None on failure."""
        self._host.soon(lambda: self._list(data, then))

    def _list(self, data: bytes, then: Callable[[bytes | None], None]) -> None:
        if self.is_over or self.is_closed:
            return
        request = list_of(self._validator, kv_pb2.ListRequest.FromString(data), _PAGE_MS)
        self._last_session += 1
        session = SessionId(self._last_session)
        self._pages[session] = (request, self._world.now_us, then)
        self._host.submit(ClientLists(session, (request,)))

    def on_page(self, session: SessionId, page: ListResult | Failure) -> None:
        """Check a page that the core has produced, and pass it to the waiting callback."""
        request, began_us, then = self._pages.pop(session)
        if isinstance(page, Failure):
            then(None)
            return
        check_page(self._world, self.node, request, page, began_us)
        then(encode_page(self._validator, request, page).SerializeToString())

    def end_streams(self) -> None:
        """Close every stream, so that clients retry on other nodes."""
        for session in list(self._streams):
            self.close(session)

    def _topology(self) -> Topology:
        identity = self._host.identity
        return self._world.topology if identity is None else identity.topology

    def _now(self) -> Instant:
        return Instant(self._world.now_us)


def _hurried(ops: Sequence[OpT], by_ms: int) -> list[OpT]:
    return [op._replace(deadline_us=Instant(op.deadline_us - 1_000 * by_ms)) for op in ops]
