"""The gRPC call `KV.Commands`: a stream on which a client runs several requests concurrently.

Invariants:
- Every request is answered once, or else its stream ends.
- When a stream ends, its blocking commands end, and none of its commands begins.
- An attempt ends at the latest `until` that arrived before its cancellation or its stream's end.
- After a pause of the process, a request that was not read is refused, and a running one writes
  nothing more if its caller has given up.
- The requests and replies that a node holds are limited in number and in size.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import count

from kvnode.core.constants import OVERLOADED_RETRY_MS
from kvnode.core.messages.events import ErrorCode
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.topology import Consistency
from kvnode.core.versions.hlc import Timestamp
from kvnode.redis.procedures.driver import Driver
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.server.grpc_requests import RunningRequest, commands_of, size_of
from kvnode.redis.server.grpc_terms import held_claims, terms_of
from kvnode.redis.state.logins import Callers, Login
from kvnode.redis.state.session import Host, Session
from kvnode.redis.state.terms import Allowance
from kvnode.runtime.access.gate import CallerConnection
from kvnode.runtime.access.principals import CALLER
from kvnode.runtime.clients.call_stream import CallStream, Delivery
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.clients.unary import parse
from kvnode.runtime.clients.validation import EXPIRED, InvalidOperation, require_epoch
from kvnode.runtime.clock import now_us
from kvnode.runtime.grpc_wire import OTHER_CLUSTER, Stream
from kvnode.runtime.memory_budget import MemoryBudget, PartialMessages
from kvnode.runtime.watchdog import CheckPause
from kvproto import kv_pb2
from kvproto.formats.reasons import Reason
from kvproto.transport.status import Code, StreamEnded

UNSENT_RESPONSES_MAX = 1_024
"""No further request of a stream is read while this many of its responses wait to be sent."""
_LEAVE_S = 1.0
"""How long a stream stays open after its client was asked to leave and has all its responses."""
_SENT_AWAY = "this node cannot serve clients now"
_WAS_PAUSED = "this node was suspended before it read the request"
_Response = kv_pb2.CommandsResponse | RunningRequest
"""A response that the stream has made itself, or a request that has ended and holds its own."""


class CommandStreams:
    """Serves the `Commands` streams of one node.

    Args:
        host: The parts of the node that commands use.
        driver: Runs the commands.
        held: Limits the memory that running commands hold.
        check_pause: Calls `on_resumed` if the process has just been paused.
    """

    def __init__(
        self, host: Host, driver: Driver, held: PartialMessages, check_pause: CheckPause
    ) -> None:
        self.host, self.driver, self.held, self.check_pause = host, driver, held, check_pause
        self.requests = MemoryBudget(host.limits.clients_bytes)
        self.replies = MemoryBudget(host.limits.clients_bytes)
        self.running = 0
        """The number of requests that have been accepted and have not ended."""
        self._callers = None if host.gate is None else Callers(host.gate)
        self._open: dict[_CommandStream, None] = {}
        self._numbers = count(1)

    @property
    def is_idle(self) -> bool:
        """Whether all responses have been sent."""
        return not any(stream.is_busy for stream in self._open)

    async def serve(self, calls: Stream) -> None:
        """Serve one stream until it ends.

        Raises:
            StreamEnded: The node has too many streams, or a request could not be parsed.
        """
        if len(self._open) >= (most := self.host.limits.client_streams):
            raise StreamEnded(Code.RESOURCE_EXHAUSTED, f"this node serves at most {most:,} streams")
        principal, login = CALLER.get(), None
        if self.host.gate is not None and self._callers is not None:
            # Dispatch checks the rights of a session only if it has a login.
            connection = CallerConnection(None, principal.address, principal.hang_up)
            login = Login(self.host.gate, connection, self._callers)
        stream = _CommandStream(self, Caller(principal, ("commands", next(self._numbers))), login)
        self._open[stream] = None
        try:
            await stream.serve(calls)
        finally:
            del self._open[stream]

    def send_away(self) -> None:
        """Make all clients move to other nodes, once their running commands have ended."""
        for stream in self._open:
            stream.send_away(self.host.why_closed() or _SENT_AWAY)

    def on_resumed(self) -> None:
        """Refuse the requests that have waited through a pause, so that they are repeated."""
        for stream in self._open:
            stream.on_resumed()


class _CommandStream(CallStream[_Response]):
    """The stream of one client."""

    def __init__(self, shared: CommandStreams, caller: Caller, login: Login | None) -> None:
        super().__init__()
        self._shared, self._host, self._caller, self._login = shared, shared.host, caller, login
        self._loop = asyncio.get_running_loop()
        self._running: dict[int, RunningRequest] = {}
        self._unconfirmed: dict[int, RunningRequest] = {}
        """The requests that have ended, and whose popped items are still claimed."""
        self._request_bytes = self._reply_bytes = self._held_bytes = 0
        self._allowance = Allowance()
        self._has_read = False
        self._why_sent_away = ""
        self._leave_timer: asyncio.TimerHandle | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a request has not been answered yet."""
        return bool(self._running or self._unsent)

    @property
    def _is_full(self) -> bool:
        return len(self._unsent) >= UNSENT_RESPONSES_MAX

    def evict(self) -> None:
        """End the stream, because the node needs the memory that its commands hold."""
        self.end()

    def send_away(self, why: str) -> None:
        """Refuse further requests, end those that wait, and ask the client to close the stream."""
        self._announce_close(why)
        for request in list(self._running.values()):
            request.send_away(why)

    def on_resumed(self) -> None:
        """Ask the client for a new stream. The running requests go on unless they are given up."""
        if self._has_read:  # Otherwise it is like a stream that was opened during the pause.
            self._announce_close(_WAS_PAUSED)
        for request in list(self._running.values()):
            request.on_resumed()

    def _announce_close(self, why: str) -> None:
        if not self._why_sent_away:
            self._why_sent_away = why
            self._respond(kv_pb2.CommandsResponse(closing=True))

    # ---- requests ------------------------------------------------------------------------

    def _on_request(self, data: bytes) -> bool:
        self._shared.check_pause()
        self._has_read = True
        message = parse(kv_pb2.CommandsRequest, data)
        if message.cancel:
            if (running := self._running.get(message.id)) is not None:
                running.abandon()
            elif (ended := self._unconfirmed.get(message.id)) is not None:
                ended.leave_in_doubt()
        else:
            try:
                self._extend_allowance(message)
                size = size_of(message, len(data))
                self._admit(message, size)
                request, steps = self._prepare(message)
            except InvalidOperation as exc:
                self._respond(_refusal(message.id, exc))
            else:
                self._start(request, steps, size, message.timeout_ms)
        return self._is_full

    def _extend_allowance(self, message: kv_pb2.CommandsRequest) -> None:
        """Let the running attempts go on. Raise InvalidOperation if the request is too late."""
        if not (until := Timestamp(message.until)):
            return
        clock, now_ms = self._host.clock, self._host.wall_ms()
        # A retry could not follow an end that the nodes' clocks do not accept.
        if is_plausible := not clock.is_too_far(until, now_ms):
            self._allowance.until = max(self._allowance.until, until)
        if message.commands and not (is_plausible and until > clock.read(now_ms)):
            raise InvalidOperation(EXPIRED, ErrorCode.TIMEOUT, Reason.ATTEMPT_EXPIRED)

    def _admit(self, message: kv_pb2.CommandsRequest, size: int) -> None:
        """Raise InvalidOperation if the node must not run a request now."""
        limits, topology = self._host.limits, self._host.node.topology
        if message.cluster_id not in (b"", topology.cluster_id):
            raise InvalidOperation(OTHER_CLUSTER, ErrorCode.UNAVAILABLE)
        if why := self._host.why_unable() or self._why_sent_away:
            raise InvalidOperation(why, ErrorCode.UNAVAILABLE)
        require_epoch(topology, message.epoch)
        if message.consistency and message.consistency not in [*Consistency]:
            text = f"consistency must be local, global or each, got {message.consistency[:32]!r}"
            raise InvalidOperation(text)
        if message.id in self._running:
            raise InvalidOperation(f"a request with the id {message.id} is still running")
        if size > (most := min(limits.client_bytes, limits.clients_bytes // 2)):
            raise InvalidOperation(f"a request must be at most {most:,} bytes, got {size:,}")
        # One stream can take half of what is free, so it cannot lock the other clients out.
        free = limits.redis_connections - self._shared.running
        if len(self._running) >= min(free, limits.operations_per_client):
            text = f"this node runs {self._shared.running:,} requests, and has no capacity for more"
            raise InvalidOperation(text, ErrorCode.OVERLOADED)
        has_room = self._shared.requests.has_room(size, held=self._request_bytes)
        if not has_room or self._request_bytes + size > limits.client_bytes:
            text = "node overloaded: the requests in flight fill its memory"
            raise InvalidOperation(text, ErrorCode.OVERLOADED)

    def _prepare(self, message: kv_pb2.CommandsRequest) -> tuple[RunningRequest, Steps[None]]:
        """Return a request and its steps, which have not begun, or raise InvalidOperation."""
        commands = commands_of(message)
        terms = terms_of(message, commands, self._allowance)
        level = region = ""
        if self._host.node.topology.is_multi_region:
            region = message.region
            level = message.consistency or ("" if region else Consistency.GLOBAL)
        if (level, region) != (self._caller.consistency, self._caller.region):
            # Requests share batches only as long as they share this object.
            self._caller = self._caller._replace(consistency=level, region=region)
        request = RunningRequest(
            message.id, self._caller.principal.address, on_hold=self._hold, reserve=self._reserve
        )
        request.fails_over = bool(message.until)
        request.session = Session(
            id=0,
            host=self._host,
            client=request,
            caller=self._caller,
            is_authenticated=True,
            login=self._login,
            keyspace=message.keyspace or DEFAULT_KEYSPACE,
            protocol=3,
            terms=terms,
        )
        is_confirmed, is_returned = message.HasField("confirmed"), message.HasField("returned")
        if is_confirmed + is_returned + bool(commands) > 1:
            raise InvalidOperation("a request has only one of commands, confirmed and returned")
        if not (is_confirmed or is_returned):
            return request, request.run(commands, message.after)
        claims = held_claims(message.confirmed if is_confirmed else message.returned)
        return request, request.end_claims(claims, is_confirmed=is_confirmed)

    def _start(
        self, request: RunningRequest, steps: Steps[None], size: int, timeout_ms: int
    ) -> None:
        self._running[request.response.id] = request
        self._shared.running += 1
        self._shared.requests.take(size)
        self._request_bytes += size
        timer = None
        if timeout_ms:
            request.deadline_us = now_us() + 1_000 * timeout_ms
            timer = self._loop.call_later(timeout_ms / 1_000, request.close)
        on_done = partial(self._on_done, request, size, timer)
        request.driven = self._shared.driver.run(steps, self._caller, on_done)

    def _on_done(
        self, request: RunningRequest, size: int, timer: asyncio.TimerHandle | None, _: None
    ) -> None:
        if timer is not None:
            timer.cancel()
        del self._running[request.response.id]
        request.driven = None
        self._shared.running -= 1
        self._shared.requests.give_back(size)
        self._request_bytes -= size
        if request.session.follow_ups:
            self._unconfirmed[request.response.id] = request
        self._respond(request)

    def _abandon_calls(self) -> None:
        for request in list(self._running.values()):
            request.abandon()

    def _hold(self, change: int) -> None:
        self._held_bytes += change
        self._shared.held.update(self, 0 if self._is_ended else self._held_bytes)

    def _reserve(self, size: int) -> bool:
        # A stream can always hold one reply, so that every client makes progress.
        if self._reply_bytes and not self._shared.replies.has_room(size, held=self._reply_bytes):
            return False
        self._shared.replies.take(size)
        self._reply_bytes += size
        return True

    # ---- responses -----------------------------------------------------------------------

    async def _encode(self, responses: Sequence[_Response]) -> list[bytes]:
        if self._leave_timer is not None:
            self._leave_timer.cancel()
        messages = [x.response if isinstance(x, RunningRequest) else x for x in responses]
        now_ms = self._host.wall_ms()
        hlc = self._host.node.time_for_clients(now_us(), now_ms)
        for each in messages:
            each.hlc, each.wall_ms = hlc, now_ms
        return [each.SerializeToString() for each in messages]

    def _release(self, response: _Response, delivery: Delivery) -> None:
        if isinstance(response, RunningRequest):
            self._shared.replies.give_back(response.reserved_bytes)
            self._reply_bytes -= response.reserved_bytes
            if delivery is Delivery.UNCERTAIN:
                response.leave_in_doubt()
            is_lost = response.has_gone or delivery is not Delivery.SENT
            if is_lost or not response.session.follow_ups:
                self._settle(response, is_lost)
            else:
                # The next pass first reads a cancellation that waited while the process was paused.
                self._loop.call_soon(self._settle, response, is_lost)
        if delivery is Delivery.SENT and self._why_sent_away and not self.is_busy:
            self._leave_timer = self._loop.call_later(_LEAVE_S, self.end)

    def _settle(self, request: RunningRequest, is_lost: bool) -> None:
        self._unconfirmed.pop(request.response.id, None)
        request.session.on_replied(is_lost=is_lost)


def _refusal(wire_id: int, why: InvalidOperation) -> kv_pb2.CommandsResponse:
    failure = kv_pb2.Failure(
        code=int(why.code),  # type: ignore[arg-type]
        outcome=kv_pb2.NOT_APPLIED,
        message=str(why),
        reason=why.reason.value,
        retry_after_ms=OVERLOADED_RETRY_MS if why.code is ErrorCode.OVERLOADED else 0,
    )
    return kv_pb2.CommandsResponse(id=wire_id, failure=failure)
