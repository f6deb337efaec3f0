"""The `kvnode.v1.KV` service, which clients use through a pipeline of frames or unary calls.

`open_stream`, `take_frame` and `close_stream` do no I/O and get the time from the pump's `Clock`,
so that the simulator can run them over its virtual connections.

Invariants:
- Every accepted operation is answered once, or else its stream ends.
- The operations and bytes in flight are limited per client and in total, as is the number of
  streams.
- A draining node rejects new operations and notifies its clients.
- A frame meant for another cluster is rejected before its operations are decoded.
- A client with outstanding operations receives regular heartbeats.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import TypeVar

import grpc

from kvnode.core.constants import FRAME_OPERATIONS_MAX, OVERLOADED_RETRY_MS
from kvnode.core.messages.events import (
    ClientGet,
    ClientOps,
    ClientWrite,
    ErrorCode,
    Failure,
    Instant,
    Result,
    SessionId,
)
from kvnode.core.messages.scans import ClientLists, ListResult
from kvnode.core.node import Node
from kvnode.core.ring.topology import Topology
from kvnode.core.settings import Limits
from kvnode.runtime.clients.admission import AdmissionGate
from kvnode.runtime.clients.batches import PendingBatch
from kvnode.runtime.clients.codec import FORMAT, encode_results, refuse_all
from kvnode.runtime.clients.executor import Executor
from kvnode.runtime.clients.expiries import correct_expiries
from kvnode.runtime.clients.feed_stream import FeedStream
from kvnode.runtime.clients.feeds import FeedService
from kvnode.runtime.clients.forwarding import Forwarder
from kvnode.runtime.clients.hot_keys import HotKeys
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.list_stream import ListStream
from kvnode.runtime.clients.local_client import LocalClient
from kvnode.runtime.clients.own_reads import OwnReads
from kvnode.runtime.clients.part_guard import PartGuard
from kvnode.runtime.clients.pipeline import ClientStream, payload, shortened
from kvnode.runtime.clients.request_codec import (
    decode_digests,
    decode_gets,
    decode_puts,
)
from kvnode.runtime.clients.stream_pairs import StreamPairs
from kvnode.runtime.clients.unary import Context, IsEmptied, UnaryCalls, parse
from kvnode.runtime.clients.validation import InvalidOperation, Validator, retryable
from kvnode.runtime.clock import Timer
from kvnode.runtime.duplex import converse
from kvnode.runtime.grpc_wire import Stream, StreamMethod, handlers
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.outbox import Outgoing, ReplyQueue
from kvnode.runtime.pump import BLOCKED, Pump
from kvnode.runtime.topology_codec import encode_topology
from kvnode.runtime.watchdog import CheckPause, never_paused
from kvproto import kv_pb2
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, StreamEnded

OpT = TypeVar("OpT", ClientGet, ClientWrite)
SERVICE = "kvnode.v1.KV"

_STOPPING = "this node is stopping"
_HEARTBEAT_DELAY_MS_MOST = 200
_DELAY_MS_LEAST = 20
"""A request frame's transit delay is subtracted from its timeouts if it exceeds this many ms."""


class OtherCluster(Exception):
    """The client's request is meant for another cluster, which probably used to have this
    address.
    """


class ClientService:
    """Implements `kvnode.v1.KV` for one node."""

    def __init__(
        self,
        node: Node,
        validator: Validator,
        pump: Pump,
        limits: Limits,
        *,
        why_isolated: Callable[[], str] = str,
        request_topology: Callable[[], None] = lambda: None,
        check_pause: CheckPause = never_paused,
        forwarder: Forwarder | None = None,
        serve_commands: StreamMethod | None = None,
        is_emptied: IsEmptied | None = None,
    ) -> None:
        """Create the service.

        Clients are rejected while `why_isolated` returns a reason why this node is not part of a
        live cluster. `request_topology` asks the peers for their topology, and is called when a
        client knows a newer one. `check_pause` is called before each frame is read, and calls
        `end_streams` if the process has been paused. `forwarder` passes the calls of stock gRPC
        clients to a peer while this node is sick. `serve_commands` serves the streams of Redis
        commands. `is_emptied` lets the unary calls treat a typed key without members as absent.
        """
        self.is_emptied = is_emptied
        self._why_isolated = why_isolated
        self._request_topology = request_topology
        self._check_pause = check_pause
        self.forwarder = forwarder or Forwarder(SERVICE)
        self.validator = validator
        self.limits = limits
        self.is_draining = False
        self.operations = 0
        self._node = node
        self._pump = pump
        self._sessions: dict[SessionId, ClientStream | ListStream | PendingBatch] = {}
        self._last_session = 0
        self._announced = _outline(validator.topology)
        self._streams = 0
        self._pairs = StreamPairs()
        self._own_reads = OwnReads(node, pump)
        self._requests = MemoryBudget(limits.clients_bytes)
        """Memory held by unanswered requests."""
        self._answers = MemoryBudget(limits.clients_bytes)
        """Memory held by responses that clients have not read yet."""
        self._heartbeat_timer: Timer | None = None
        self._heartbeat_due_us = 0.0
        self._clock = pump.clock
        self.executor = Executor(
            self, validator, node.clock, pump.tracing, check_pause, node.latches.own_copy.on_written
        )
        self._parts = PartGuard(
            LocalClient(self.executor),
            lambda: validator.topology,
            answer=self._push,
            fail=pump.fail,
        )
        self.gate = AdmissionGate(
            limits, submit=pump.submit, refuse=self._parts.deliver, now_us=self._clock.now_us
        )
        self.latencies, self.busy_keys = Latencies(pump.tracing), HotKeys()
        self.feeds = FeedService(validator, submit=pump.submit, why_closed=lambda: self.why_closed)
        self._unary = UnaryCalls(self, self.executor, validator, limits, self.latencies)
        self.streams: dict[str, StreamMethod] = {
            "Pipeline": self._pipeline,
            "Lists": self._lists,
            "ChangePages": self._change_pages,
        }
        """The service's streaming methods, by name."""
        if serve_commands is not None:
            self.streams["Commands"] = serve_commands

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the gRPC handlers."""
        return handlers(
            SERVICE,
            unary=self._unary.methods(),
            streams=self.streams,
            cluster_id=lambda: self.validator.topology.cluster_id,
            router=self.forwarder.serve_stream,
        )

    @property
    def why_closed(self) -> str:
        """The reason why new operations are rejected, or "" if they are accepted."""
        return _STOPPING if self.is_draining else self._why_shut

    @property
    def _why_shut(self) -> str:
        """The reason why clients are not served at all, or "" if they are served."""
        return BLOCKED if self._pump.is_blocked else self._why_isolated()

    @property
    def is_idle(self) -> bool:
        """Whether all responses have been sent and no operation is queued."""
        return not self.gate.waiting and not any(
            session.is_busy
            for session in self._sessions.values()
            if isinstance(session, ClientStream)
        )

    def answer(self, session: SessionId, results: list[Result]) -> None:
        """Send the core's results to a client. They are dropped if the client has disconnected."""
        self._parts.deliver(session, results)
        self.gate.on_answered(session, results)

    def answer_scan(self, session: SessionId, page: ListResult | Failure) -> None:
        """Send a scan page to a client. It is dropped if the client has disconnected."""
        found = self._sessions.get(session)
        if isinstance(found, (ListStream, PendingBatch)):
            found.push((page,))

    def _push(self, session: SessionId, results: list[Result]) -> None:
        found = self._sessions.get(session)
        if isinstance(found, (ClientStream, PendingBatch)):
            found.push(results)

    def _encode(self, stream: ClientStream, results: Sequence[Result]) -> bytes:
        """Encode results as a response frame."""
        now_ms = self._clock.wall_ms()
        frame = kv_pb2.PipelineResponse()
        frame.format, frame.epoch = FORMAT, self.validator.topology.epoch
        frame.hlc, frame.wall_ms = self._node.time_for_clients(self._clock.now_us(), now_ms), now_ms
        frame.node = self._node.number
        if self.is_draining:
            frame.draining = True
        if self.gate.waiting:
            frame.waiting = self.gate.waiting_of(stream.session)
        if stream.needs_topology:
            stream.needs_topology = False
            frame.topology.CopyFrom(encode_topology(self.validator.topology))
        if stream.wants_bulk:
            stream.wants_bulk = False
            frame.wants_bulk = True
        return encode_results(frame, results, self.validator, self.limits.explain_bytes)

    def announce_topology(self) -> None:
        """Send the topology to every client if the members or the set of keyspaces have changed.

        A client otherwise learns of a change only from a response, so one whose requests all go to
        nodes that are cut off would go on using the old keyspace. An idle client would not know
        the nodes that have replaced its own.
        """
        before, self._announced = self._announced, _outline(self.validator.topology)
        if self._announced != before:
            for session in self._sessions.values():
                if isinstance(session, ClientStream):
                    session.needs_topology = True
                    session.outgoing.force_frame()

    def drain(self) -> None:
        """Reject new operations from now on, and notify every client."""
        self.is_draining = True
        self.feeds.abort(_STOPPING)
        for session in self._sessions.values():
            if isinstance(session, ClientStream):
                session.outgoing.force_frame()

    def end_streams(self) -> None:
        """End every stream, because the requests buffered in them may be arbitrarily old."""
        for session in list(self._sessions.values()):
            if isinstance(session, ClientStream | ListStream):
                session.end()

    def turn_away(self) -> None:
        """Fail all pending requests, so that clients try other nodes while this one is blocked."""
        self.end_streams()
        self.feeds.abort(BLOCKED)
        for session in list(self._sessions.values()):
            if isinstance(session, PendingBatch):
                session.abort(BLOCKED)

    # ---- pipeline ------------------------------------------------------------------------

    def open_stream(self, new_queue: Callable[..., ReplyQueue[Result]]) -> ClientStream:
        """Start serving a Pipeline stream.

        The transport passes each of its frames to `take_frame`, and finally calls `close_stream`.

        Args:
            new_queue: Creates the queue of responses, from the arguments of `Outgoing`.

        Raises:
            StreamEnded: The node serves no clients now, or has too many streams.
        """
        if why := self._why_shut:
            raise StreamEnded(Code.UNAVAILABLE, why)
        if self._streams >= self.limits.client_streams:
            text = f"this node serves at most {self.limits.client_streams:,} streams"
            raise StreamEnded(Code.RESOURCE_EXHAUSTED, text)
        stream = ClientStream(
            self._open_session(),
            self._encode,
            self.limits,
            waiting=self.gate.waiting_of,
            requests=self._requests,
            responses=self._answers,
            latencies=self.latencies,
            new_queue=new_queue,
        )
        self._sessions[stream.session] = stream
        self._streams += 1
        return stream

    async def _pipeline(self, calls: Stream) -> None:
        stream = self.open_stream(Outgoing)
        assert isinstance(stream.outgoing, Outgoing)
        refused = None
        try:
            await converse(
                reader=self._read_frames(stream, calls),
                writer=stream.outgoing.run(calls.write, calls),
                stop_writer=stream.outgoing.close,
            )
        except OtherCluster as exc:
            refused = StreamEnded(Code.PERMISSION_DENIED, str(exc), Reason.OTHER_CLUSTER)
        except InvalidOperation as exc:
            refused = StreamEnded(Code.INVALID_ARGUMENT, str(exc))
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._pump.fail(exc)
        finally:
            self.close_stream(stream)
        if stream.is_too_slow:
            limit = f"{self.limits.outbox_bytes:,}"
            text = f"this client reads too slowly: more than {limit} bytes of responses are waiting"
            refused = StreamEnded(Code.RESOURCE_EXHAUSTED, text)
        if refused is not None:
            raise refused

    async def _read_frames(self, stream: ClientStream, calls: Stream) -> None:
        assert isinstance(stream.outgoing, Outgoing)
        stream.reader = asyncio.current_task()
        await calls.read_each(partial(self.take_frame, stream))
        # A client that has closed its side still receives its outstanding responses.
        await stream.outgoing.finish()

    def take_frame(self, stream: ClientStream, data: bytes) -> None:
        """Validate a frame, and submit its valid operations to the core.

        Raises:
            InvalidOperation: The frame itself is malformed.
            OtherCluster: The frame is meant for another cluster.
        """
        self._check_pause()
        if stream.outgoing.is_closed:
            return
        request, topology = parse(kv_pb2.PipelineRequest, data), self.validator.topology
        if request.format != FORMAT:
            raise InvalidOperation(
                f"unsupported frame format {request.format}; this node supports format {FORMAT}"
            )
        if request.cluster_id not in (b"", topology.cluster_id):
            raise OtherCluster(f"this node belongs to another cluster ({topology.name})")
        if request.pair:
            self._pairs.enter(stream, request.pair, is_bulk=request.bulk)
        if request.epoch < topology.epoch:
            stream.needs_topology = True
        delay_ms = stream.delay_ms(request.sent_ms, self._clock.now_us() // 1_000)
        keyspaces, count = request.keyspaces[:], 0
        if "digests" in request and request.digests.id:
            count += self._take_digests(stream, request, keyspaces, len(data))
        if "gets" in request or "puts" in request:
            count += self._take_operations(stream, request, keyspaces, len(data), delay_ms)
        if not count and not request.bulk:
            # Send an empty response, so that the client still learns the topology and this node's
            # id.
            stream.outgoing.force_frame()
        if self._heartbeat_timer is None and stream.outstanding:
            self._schedule_heartbeat()

    def _take_digests(
        self, stream: ClientStream, request: kv_pb2.PipelineRequest, keyspaces: list[str], size: int
    ) -> int:
        """Submit a frame's digest reads, and return their number.

        They bypass admission control, as the reads of other nodes do.
        """
        reads, results = decode_digests(
            self.validator, request.digests, keyspaces, epoch=request.epoch
        )
        # A frame's size counts only once, with its gets and puts if it has any.
        has_more = "gets" in request or "puts" in request
        stream.expect(len(reads) + len(results), 0 if has_more else size)
        if results:
            stream.push([*results])
        if reads:
            self._pump.submit(ClientOps(stream.session, (), (), reads))
        return len(reads) + len(results)

    def _take_operations(
        self,
        stream: ClientStream,
        request: kv_pb2.PipelineRequest,
        keyspaces: list[str],
        size: int,
        delay_ms: int,
    ) -> int:
        """Admit or reject a frame's gets and puts, and return their number."""
        stream.pending.begin(request)
        if self.gate.waiting and (count := self._refuse_unread(stream, request)):
            return count
        gets: list[ClientGet] = []
        puts: list[ClientWrite] = []
        failures: list[Failure] = []
        is_behind = request.epoch > self.validator.topology.epoch
        epochs = request.keyspace_epochs if is_behind else ()
        if "gets" in request:
            gets, failures = decode_gets(
                self.validator, request.gets, keyspaces,
                epoch=request.epoch, keyspace_epochs=epochs, region=request.region,
            )  # fmt: skip
            self.busy_keys.note(gets)
        if "puts" in request:
            puts, more = decode_puts(
                self.validator, request.puts, keyspaces,
                keyspace_epochs=epochs, region=request.region,
            )  # fmt: skip
            if request.puts.clock_ms:
                correct_expiries(puts, request.puts, self._pump.clock.wall_ms())
            failures += more
            self.busy_keys.note(puts)
        if is_behind:
            failures = self._mark_retryable(stream, request.epoch, failures)
        if delay_ms > _DELAY_MS_LEAST:
            gets = _with_earlier_deadlines(gets, delay_ms)
            puts = _with_earlier_deadlines(puts, delay_ms)
        count = len(gets) + len(puts) + len(failures)
        stream.expect(count, size)
        self.operations += len(gets) + len(puts)
        refusal = self._refusal(stream, size)
        if refusal is not None:
            code, text = refusal
            retry_ms = OVERLOADED_RETRY_MS if code is ErrorCode.OVERLOADED else 0
            ids = (get.id for get in gets), (put.id for put in puts)
            failures += refuse_all(*ids, code, text, retry_ms)  # type: ignore[arg-type]
        elif gets or puts:
            stream.hold(size)
            ops = ClientOps(stream.session, gets, puts)
            self._parts.admit(ops, partial(self.gate.enter, stream.session, size=size))
        if failures:
            stream.push(list(failures))
        return count

    def _mark_retryable(
        self, stream: ClientStream, epoch: int, failures: list[Failure]
    ) -> list[Failure]:
        """Mark failures as retryable because the client's topology is newer, and fetch that
        topology.

        The newer topology may contain what this node rejected as unknown, such as a keyspace, so
        the client should try another node. The operations do not wait for the topology, because a
        node that is cut off would never get it.
        """
        if stream.epoch < epoch:
            stream.epoch = epoch
            self._request_topology()
        return retryable(failures, epoch)

    def _refuse_unread(self, stream: ClientStream, request: kv_pb2.PipelineRequest) -> int:
        """Reject a frame's operations undecoded if the client's queue is full.

        This costs a twentieth of decoding the operations, which matters under overload.

        Returns:
            The number of rejected operations, which is 0 if the queue has capacity.
        """
        gets, puts = request.gets.id, request.puts.id
        count = len(gets) + len(puts)
        if self.is_draining or not 0 < count <= FRAME_OPERATIONS_MAX:
            return 0
        refusal = self.gate.refusal(stream.session, count)
        if refusal is None:
            return 0
        stream.expect(count)
        stream.push(refuse_all(gets, puts, ErrorCode.OVERLOADED, *refusal))
        return count

    def close_stream(self, stream: ClientStream) -> None:
        """Release the resources of a stream that has ended."""
        self._streams -= 1
        stream.outgoing.close()
        del self._sessions[stream.session]
        stream.forget()
        self._parts.forget(stream.session)
        self.gate.leave(stream.session)
        self._pairs.leave(stream)

    def _send_heartbeats(self) -> None:
        """Send a heartbeat to every client that is waiting for a response."""
        self._heartbeat_timer = None
        self.gate.poll()
        is_busy = self.gate.waiting > 0
        for session in self._sessions.values():
            if isinstance(session, ClientStream):
                is_busy |= session.heartbeat()
        if is_busy:
            # A late timer means a starved node, which must not spend all its time on heartbeats.
            late_ms = (self._clock.now_us() - self._heartbeat_due_us) / 1_000
            self._schedule_heartbeat(min(late_ms, _HEARTBEAT_DELAY_MS_MOST))

    def _schedule_heartbeat(self, extra_ms: float = 0) -> None:
        if self._heartbeat_timer is None:
            delay_ms = self.limits.client_beat_ms + extra_ms
            self._heartbeat_due_us = self._clock.now_us() + 1_000 * delay_ms
            self._heartbeat_timer = self._clock.call_later(delay_ms / 1_000, self._send_heartbeats)

    def _refusal(self, stream: ClientStream, size: int) -> tuple[ErrorCode, str] | None:
        if self.is_draining:
            return ErrorCode.UNAVAILABLE, _STOPPING
        limit = self.limits.operations_per_client
        if stream.outstanding > limit:
            return ErrorCode.OVERLOADED, f"this client has more than {limit:,} operations in flight"
        # A single operation may exceed the limit, because a conditional one can carry two values.
        if stream.outstanding_bytes > self.limits.client_bytes and stream.outstanding > 1:
            text = f"this client has more than {self.limits.client_bytes:,} bytes in flight"
            return ErrorCode.OVERLOADED, text
        if not self._requests.has_room(size, held=stream.held_bytes):
            return ErrorCode.OVERLOADED, self._memory_error
        return None

    @property
    def _memory_error(self) -> str:
        return f"clients have nearly {self.limits.clients_bytes:,} bytes in flight at this node"

    # ---- scans and the change feed -------------------------------------------------------

    async def _lists(self, calls: Stream) -> None:
        session = self._open_session()
        stream = self._sessions[session] = ListStream(
            session,
            self.validator,
            self.latencies,
            submit=self._pump.submit,
            why_closed=lambda: self.why_closed,
        )
        try:
            await stream.serve(calls)
        except StreamEnded:
            raise
        except Exception as exc:  # noqa: BLE001 (passed on: it stops the node)
            self._pump.fail(exc)
        finally:
            del self._sessions[session]

    async def _change_pages(self, calls: Stream) -> None:
        await FeedStream(self.feeds, self.validator, self._answers, self.fail).serve(calls)

    # ---- unary ---------------------------------------------------------------------------

    def open_batch(self, batch: PendingBatch) -> SessionId:
        """Return a new session for a batch of the executor."""
        session = self._open_session()
        self._sessions[session] = batch
        return session

    def begin(self, batch: PendingBatch, share: Hashable, ops: ClientOps) -> None:
        """Submit the executor's operations through admission control."""
        size = batch.held_bytes = batch.size
        has_room = self._requests.has_room(size)
        self._requests.take(size)
        self.operations += len(ops.gets) + len(ops.puts)
        self.busy_keys.note(ops.gets)
        self.busy_keys.note(ops.puts)
        if batch.scans:
            self._begin_scans(batch)
        if not has_room:
            ids = (get.id for get in ops.gets), (put.id for put in ops.puts)
            batch.push(
                refuse_all(*ids, ErrorCode.OVERLOADED, self._memory_error, OVERLOADED_RETRY_MS)
            )
        elif ops.gets or ops.puts:
            self._parts.admit(ops, partial(self._enter_unary, share, size))

    def _begin_scans(self, batch: PendingBatch) -> None:
        pages, others = self._own_reads.scan(batch.scans)
        if others:
            self._pump.submit(ClientLists(batch.session, others))
        if pages:
            batch.push(pages)

    def _enter_unary(self, share: object, size: int, ops: ClientOps) -> None:
        results, others = self._own_reads.get(ops.session, ops.gets)
        if others or ops.puts:
            self.gate.enter(share, ClientOps(ops.session, others, ops.puts), size=size)
        if self.gate.waiting:
            self._schedule_heartbeat()
        if results:
            self._parts.deliver(ops.session, results)

    def forget(self, session: SessionId) -> None:
        """Release the resources of an executor's batch that has ended."""
        batch = self._sessions.pop(session)
        assert isinstance(batch, PendingBatch)
        self._requests.give_back(batch.held_bytes)
        self._parts.forget(session)

    def kept(self, result: Result, context: Context) -> Result:
        """Return the result of a unary call, or an overload error if it exceeds the memory budget.

        The result counts against the budget until the call ends.
        """
        if not self._answers.has_room(size := payload((result,))):
            return shortened(result)
        self._answers.take(size)
        context.add_done_callback(lambda _: self._answers.give_back(size))
        return result

    def fail(self, exc: BaseException) -> None:
        """Stop the node because a call hit a bug."""
        self._pump.fail(exc)

    def _open_session(self) -> SessionId:
        self._last_session += 1
        return SessionId(self._last_session)


def _outline(topology: Topology) -> tuple[set[str], dict[str, str]]:
    """Return the parts of a topology whose changes are announced to clients."""
    addresses: dict[str, str] = {each.id: each.address for each in topology.members}
    return {each.stored for each in topology.keyspaces}, addresses


def _with_earlier_deadlines(ops: list[OpT], by_ms: int) -> list[OpT]:
    """Return the operations with their deadlines moved `by_ms` earlier."""
    return [op._replace(deadline_us=Instant(op.deadline_us - 1_000 * by_ms)) for op in ops]
