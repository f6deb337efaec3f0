"""What clients reach: `kvnode.v1.KV`, as a pipeline of frames and as unary calls.

Laws: every operation taken is answered once, or its stream ends; what one client may have in
flight is bounded, so is what all may have, and so are streams; a draining node refuses what is new
and says so; who means another cluster is told so before anything of his is read; a client that is
owed an answer hears from the node all the while.
Tests: tests/unit/runtime/clients/test_service.py, tests/cluster/.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

import grpc

from kvnode.core.constants import FRAME_OPERATIONS_MAX, OVERLOADED_RETRY_MS
from kvnode.core.messages import (
    ClientGet,
    ClientOps,
    ClientPut,
    ErrorCode,
    Failure,
    Instant,
    Result,
    SessionId,
)
from kvnode.core.node import Node
from kvnode.core.settings import Limits
from kvnode.runtime.clients.admission import AdmissionGate
from kvnode.runtime.clients.codec import FORMAT, encode_results, refuse_all, serialized
from kvnode.runtime.clients.hot_keys import HotKeys
from kvnode.runtime.clients.latencies import Latencies
from kvnode.runtime.clients.list_stream import ListStreams
from kvnode.runtime.clients.lists import ListCalls
from kvnode.runtime.clients.local_client import LocalClient
from kvnode.runtime.clients.part_guard import PartGuard
from kvnode.runtime.clients.pipeline import ClientStream, payload, shortened
from kvnode.runtime.clients.stream_pairs import StreamPairs
from kvnode.runtime.clients.unary import Context, UnaryCall, UnaryCalls, parse
from kvnode.runtime.clients.validation import InvalidOperation, Validator
from kvnode.runtime.duplex import converse
from kvnode.runtime.grpc_wire import Stream, StreamMethod, handlers
from kvnode.runtime.memory_budget import MemoryBudget
from kvnode.runtime.pump import BLOCKED, Pump, now_us, wall_ms
from kvnode.runtime.topology_codec import encode_topology
from kvproto import kv_pb2
from kvproto.status import Code, StreamEnded

OpT = TypeVar("OpT", ClientGet, ClientPut)
SERVICE = "kvnode.v1.KV"

_STOPPING = "this node is stopping"
_DELAY_MS_LEAST = 20
"""A frame that was under way for so much longer than usual has less time left than it says."""


class OtherCluster(Exception):
    """A client means another cluster, which had this address before."""


class ClientService:
    """`kvnode.v1.KV`."""

    def __init__(
        self,
        node: Node,
        validator: Validator,
        pump: Pump,
        limits: Limits,
        *,
        why_apart: Callable[[], str] = str,
        ask_for_news: Callable[[], None] = lambda: None,
    ) -> None:
        """Serve clients, but while `why_apart` tells why this node is of no living cluster.

        `ask_for_news` has other nodes tell their topology: a client knows of a newer one.
        """
        self._why_apart = why_apart
        self._ask_for_news = ask_for_news
        self.validator = validator
        self.limits = limits
        self.is_draining = False
        self.operations = 0
        self._node = node
        self._pump = pump
        self._sessions: dict[SessionId, ClientStream | UnaryCall] = {}
        self._last_session = 0
        self._streams = 0
        self._pairs = StreamPairs()
        self._asked = MemoryBudget(limits.clients_bytes)
        """Of requests that are not answered yet."""
        self._answers = MemoryBudget(limits.clients_bytes)
        """Of answers that are not read yet."""
        self._beat: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        insider = LocalClient(self, validator, node.clock)
        self._parts = PartGuard(insider, answer=self._push, fail=pump.fail)
        self.gate = AdmissionGate(
            limits, submit=pump.submit, refuse=self._parts.deliver, now_us=now_us
        )
        self.latencies, self.busy_keys = Latencies(pump.tracing), HotKeys()
        self.listings = ListCalls(pump.submit)
        self._unary = UnaryCalls(self, validator, limits, node.clock, self.listings, self.latencies)
        self._lists = ListStreams(
            self.listings,
            validator,
            self.latencies,
            why_closed=lambda: self.why_closed,
            fail=pump.fail,
        )
        self.streams: dict[str, StreamMethod] = {
            "Pipeline": self._pipeline,
            "Lists": self._lists.serve,
        }
        """The methods of the service that are streams."""

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the gRPC handlers."""
        return handlers(
            SERVICE,
            unary=self._unary.methods(),
            streams=self.streams,
            cluster_id=lambda: self.validator.topology.cluster_id,
        )

    @property
    def why_closed(self) -> str:
        """Why nothing new can be begun here; empty: it can."""
        return _STOPPING if self.is_draining else self._why_shut

    @property
    def _why_shut(self) -> str:
        """Why nobody is let in, nor answered; empty: they are."""
        return BLOCKED if self._pump.is_blocked else self._why_apart()

    @property
    def is_idle(self) -> bool:
        """Whether every client has its answers, and no call waits for its turn."""
        return not self.gate.waiting and not any(
            session.is_owing
            for session in self._sessions.values()
            if isinstance(session, ClientStream)
        )

    def answer(self, session: SessionId, results: list[Result]) -> None:
        """Send the core's results to a client; if it is gone they are dropped."""
        self._parts.deliver(session, results)
        self.gate.on_answered(session, results)

    def _push(self, session: SessionId, results: list[Result]) -> None:
        found = self._sessions.get(session)
        if found is not None:
            found.push(results)

    def _encode(self, stream: ClientStream, results: Sequence[Result]) -> bytes:
        """Return a frame of results."""
        now_ms = wall_ms()
        frame = encode_results(
            self.validator,
            results,
            hlc=self._node.time_for_clients(now_ms),
            wall_ms=now_ms,
            explain_bytes=self.limits.explain_bytes,
            node=self._node.number,
        )
        frame.draining = self.is_draining
        frame.waiting = self.gate.waiting_of(stream.session)
        if stream.owes_topology:
            stream.owes_topology = False
            frame.topology.CopyFrom(encode_topology(self.validator.topology))
        if stream.wants_bulk:
            stream.wants_bulk = False
            frame.wants_bulk = True
        return serialized(frame, results)

    def drain(self) -> None:
        """Refuse new operations from here on, and tell every client."""
        self.is_draining = True
        for session in self._sessions.values():
            if isinstance(session, ClientStream):
                session.outgoing.notice()

    def end_streams(self) -> None:
        """End every stream: what waits in them is of unknown age."""
        self._lists.end()
        for session in self._sessions.values():
            if isinstance(session, ClientStream):
                session.end()

    def turn_away(self) -> None:
        """Have whoever waits ask others: nothing is answered here for now."""
        self.end_streams()
        self.listings.turn_away(BLOCKED)
        for session in self._sessions.values():
            if isinstance(session, UnaryCall):
                session.turn_away(BLOCKED)

    # ---- pipeline ------------------------------------------------------------------------

    async def _pipeline(self, calls: Stream) -> None:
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
            asked=self._asked,
            answers=self._answers,
            latencies=self.latencies,
        )
        self._sessions[stream.session] = stream
        self._streams += 1
        refused = None
        try:
            await converse(
                hear=self._hear(stream, calls),
                speak=stream.outgoing.run(calls.write, calls),
                hush=stream.outgoing.close,
            )
        except OtherCluster as exc:
            refused = StreamEnded(Code.PERMISSION_DENIED, str(exc))
        except InvalidOperation as exc:
            refused = StreamEnded(Code.INVALID_ARGUMENT, str(exc))
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self._pump.fail(exc)
        finally:
            self._streams -= 1
            stream.outgoing.close()
            self._part(stream)
        if stream.is_too_slow:
            limit = f"{self.limits.outbox_bytes:,}"
            text = f"more than {limit} bytes of answers wait for this client to read them"
            refused = StreamEnded(Code.RESOURCE_EXHAUSTED, text)
        if refused is not None:
            raise refused

    async def _hear(self, stream: ClientStream, calls: Stream) -> None:
        stream.hearing = asyncio.current_task()
        while (data := await calls.read()) is not None:
            request = parse(kv_pb2.PipelineRequest, data)
            self._take_frame(stream, request, len(data))
        # Whoever has said his last word still gets what he is owed.
        await stream.outgoing.finish()

    def _take_frame(self, stream: ClientStream, request: kv_pb2.PipelineRequest, size: int) -> None:
        """Check a frame and hand what is sound to the core. Raises: Refused, OtherCluster."""
        if request.format != FORMAT:
            raise InvalidOperation(
                f"frame format {request.format} is not known here (this is {FORMAT})"
            )
        if request.cluster_id not in (b"", self.validator.topology.cluster_id):
            raise OtherCluster(f"this node is of another cluster ({self.validator.topology.name})")
        if request.pair:
            self._pairs.enter(stream, request.pair, is_bulk=request.bulk)
        if request.epoch < self.validator.topology.epoch:
            stream.owes_topology = True
        has_questions = request.gets.id or request.puts.id or request.digests.id
        if not has_questions and not request.bulk:
            stream.outgoing.notice()  # no answer will bring that, nor tell who speaks
        keyspaces = list(request.keyspaces)
        if request.digests.id:
            asked = self.validator.decode_digests(request.digests, keyspaces, epoch=request.epoch)
            stream.take_digests(*asked, submit=self._pump.submit)
        stream.unanswered.begin(request)
        if self._is_refused_unread(stream, request):
            return
        gets, failures = self.validator.decode_gets(request.gets, keyspaces, epoch=request.epoch)
        puts, more = self.validator.decode_puts(request.puts, keyspaces)
        failures += more
        if request.epoch > self.validator.topology.epoch:
            failures = self._for_want_of_news(stream, request.epoch, failures)
        if (delay_ms := stream.delay_ms(request.sent_ms, now_us() // 1_000)) > _DELAY_MS_LEAST:
            gets, puts = _hurried(gets, delay_ms), _hurried(puts, delay_ms)
        stream.owe(len(gets) + len(puts) + len(failures), size=size)
        self.operations += len(gets) + len(puts)
        self.busy_keys.note(gets)
        self.busy_keys.note(puts)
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
        if stream.owed:
            self._keep_beating()

    def _for_want_of_news(
        self, stream: ClientStream, epoch: int, failures: list[Failure]
    ) -> list[Failure]:
        """A client goes by a newer topology, which may have what is unknown here: others are to
        judge that. Nothing waits for the news: a node that is cut off gets none."""
        if stream.epoch < epoch:
            stream.epoch = epoch
            self._ask_for_news()
        behind = f"has yet to hear of epoch {epoch}"
        return [
            each._replace(code=ErrorCode.UNAVAILABLE, message=f"{behind}: {each.message}")
            for each in failures
        ]

    def _is_refused_unread(self, stream: ClientStream, request: kv_pb2.PipelineRequest) -> bool:
        """Refuse a frame by its ids alone, if nothing of this client can be let in now.

        That costs a twentieth of what reading the operations would, when there is no time to lose.
        """
        gets, puts = request.gets.id, request.puts.id
        count = len(gets) + len(puts)
        if self.is_draining or not 0 < count <= FRAME_OPERATIONS_MAX:
            return False
        refusal = self.gate.refusal(stream.session, count)
        if refusal is None:
            return False
        stream.owe(count)
        stream.push(refuse_all(gets, puts, ErrorCode.OVERLOADED, *refusal))
        return True

    def _part(self, stream: ClientStream) -> None:
        """A stream has ended."""
        del self._sessions[stream.session]
        stream.forget()
        self._parts.forget(stream.session)
        self.gate.leave(stream.session)
        self._pairs.leave(stream)

    def _on_beat(self) -> None:
        """Have every client that waits for an answer hear that this node lives."""
        self._beat = None
        self.gate.look()
        owing = self.gate.waiting > 0
        for session in self._sessions.values():
            if isinstance(session, ClientStream):
                owing |= session.beat()
        if owing:
            self._keep_beating()

    def _keep_beating(self) -> None:
        if self._beat is None:
            self._beat = self._loop.call_later(self.limits.client_beat_ms / 1_000, self._on_beat)

    def _refusal(self, stream: ClientStream, size: int) -> tuple[ErrorCode, str] | None:
        if self.is_draining:
            return ErrorCode.UNAVAILABLE, _STOPPING
        limit = self.limits.operations_per_client
        if stream.owed > limit:
            return ErrorCode.OVERLOADED, f"more than {limit:,} operations of this client in flight"
        if stream.owed_bytes > self.limits.client_bytes:
            text = f"more than {self.limits.client_bytes:,} bytes of this client in flight"
            return ErrorCode.OVERLOADED, text
        if not self._asked.has_room(size, beside=stream.held_bytes):
            return ErrorCode.OVERLOADED, self._crowded
        return None

    @property
    def _crowded(self) -> str:
        return f"clients have nearly {self.limits.clients_bytes:,} bytes in flight at this node"

    # ---- unary ---------------------------------------------------------------------------

    def begin(self, call: UnaryCall, share: object, ops: ClientOps, size: int) -> SessionId:
        """Hand the operation of a unary call to the core, in its turn."""
        ops.session = self._open_session()
        self._sessions[ops.session] = call
        call.size, call.is_write = size, bool(ops.puts)
        has_room = self._asked.has_room(size)
        self._asked.take(size)
        self.operations += 1
        self.busy_keys.note(ops.gets or ops.puts)
        if not has_room:
            ids = (get.id for get in ops.gets), (put.id for put in ops.puts)
            call.push(refuse_all(*ids, ErrorCode.OVERLOADED, self._crowded, OVERLOADED_RETRY_MS))
            return ops.session
        self._parts.admit(ops, partial(self._enter_unary, share, size))
        return ops.session

    def _enter_unary(self, share: object, size: int, ops: ClientOps) -> None:
        self.gate.enter(share, ops, size=size)
        if self.gate.waiting:
            self._keep_beating()

    def forget(self, session: SessionId) -> None:
        """A unary call has ended."""
        call = self._sessions.pop(session)
        assert isinstance(call, UnaryCall)
        self._asked.give_back(call.size)
        self._parts.forget(session)

    def kept(self, result: Result, context: Context) -> Result:
        """Return what to answer a unary call; its bytes count until the caller has read them."""
        if not self._answers.has_room(size := payload(result)):
            return shortened(result)
        self._answers.take(size)
        context.add_done_callback(lambda _: self._answers.give_back(size))
        return result

    def fail(self, exc: BaseException) -> None:
        """A call met a bug: end the node."""
        self._pump.fail(exc)

    def _open_session(self) -> SessionId:
        self._last_session += 1
        return SessionId(self._last_session)


def _hurried(ops: list[OpT], by_ms: int) -> list[OpT]:
    """Return operations with earlier deadlines."""
    return [op._replace(deadline_us=Instant(op.deadline_us - 1_000 * by_ms)) for op in ops]
