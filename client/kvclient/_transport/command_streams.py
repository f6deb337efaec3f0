"""The streams that carry data commands. This module performs the I/O for their `CommandLink`s.

Invariants:
- A call is given up only if its node is suspected, and only if its caller has allowed that.
- No call is sent while its node is suspected.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sized
from typing import NamedTuple

from kvclient._routing.command_links import CommandLink
from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState, NodeConnection
from kvclient._transport.call_methods import COMMANDS
from kvclient._transport.call_streams import TIMED_OUT, CallStream, CallStreams
from kvclient._transport.version_gate import VersionGate
from kvclient.errors import KVError
from kvproto import kv_pb2 as pb
from kvproto.transport.status import Code, Status, StreamEnded
from kvproto.transport.stream import ClientEnd
from kvproto.transport.tls import TLS

_SILENT = Status(Code.UNAVAILABLE, "the node does not respond")
_INTERRUPTED = Status(Code.CANCELLED, "the call was cancelled")
_HEARTBEAT_ID = 0


class _Call(NamedTuple):
    may_give_up: bool
    is_blocking: bool
    key: bytes


class CommandStreams(CallStreams[pb.CommandsResponse]):
    """One client's command streams.

    Args:
        engine: Has the client's failure detector and clock.
        tls: The credentials, or None for plaintext.
        versions: Admits the nodes.
        on_unwanted: Gets the keyspace and the claims of items that a pop has taken too late.
    """

    def __init__(
        self,
        engine: Engine,
        tls: TLS | None,
        versions: VersionGate,
        on_unwanted: Callable[[str, pb.PopClaims], None],
    ) -> None:
        super().__init__(COMMANDS, tls, versions)
        self.engine, self.on_unwanted = engine, on_unwanted
        self._loop = asyncio.get_running_loop()
        self.keys_in_use: Counter[bytes] = Counter()
        """The number of outstanding calls for each key that has any."""
        self._watched: dict[CommandStream, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._poll_at = math.inf

    def stream_to(self, address: str) -> CommandStream:
        """Return the stream to a node, and open a new one if there is none that takes calls."""
        stream = super().stream_to(address)
        assert isinstance(stream, CommandStream)
        return stream

    def existing(self, addresses: list[str]) -> list[CommandStream]:
        """Return the latest streams to those of the nodes that have one."""
        return [x for x in map(self._latest.get, addresses) if isinstance(x, CommandStream)]

    def _open(self, address: str, *, is_retry: bool) -> CommandStream:
        return CommandStream(self, address, self._tls, is_retry=is_retry)

    def stop(self) -> None:
        """Cancel all streams without waiting."""
        super().stop()
        if self._timer is not None:
            self._timer.cancel()

    def watch(self, stream: CommandStream, at: float) -> None:
        """Poll a stream at a time, or earlier."""
        self._watched[stream] = None
        if at < self._poll_at and not self._is_stopped:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._poll_at = self._loop.call_at(at, self._poll), at

    def _poll(self) -> None:
        now = max(self._loop.time(), self._poll_at)
        late_s, self._poll_at = now - self._poll_at, math.inf
        streams, self._watched = [x for x in self._watched if not x.task.done()], {}
        for link in self.engine.detector.timed_out([x.link for x in streams], now, late_s):
            link.state = ConnectionState.SUSPECTED
        for stream in streams:
            stream.poll(now)


class CommandStream(CallStream[pb.CommandsResponse]):
    """The command stream to one node."""

    def __init__(
        self, streams: CommandStreams, address: str, tls: TLS | None, *, is_retry: bool
    ) -> None:
        super().__init__(
            COMMANDS, address, tls, streams.cluster_id, versions=streams.versions, is_retry=is_retry
        )
        self.address, self._streams, engine = address, streams, streams.engine
        known = (each for each in engine.connections if each.address == address)
        self._node: NodeConnection = next(known, engine.connections[0])
        self.link = CommandLink(
            self._node, engine.detector, engine.clock, lambda: self.received_at, self.opened_at
        )
        self._calls: dict[int, _Call] = {}
        self._pops: dict[int, str] = {}
        """The keyspaces of the pops that the node has not answered, even if they were given up."""
        self.arrived_pops = 0
        """The number of pops that have their response, but whose callers have not yet run."""
        self._next_sign: asyncio.Future[Status | None] | None = None

    @property
    def state(self) -> ConnectionState:
        """The state of the link, unless the stream takes no calls."""
        return self.link.state if self.is_usable else ConnectionState.DOWN

    @property
    def outbox(self) -> Sized:
        """The requests for the next write."""
        return self._unsent

    @property
    def unanswered(self) -> Sized:
        """The calls that await their responses."""
        return self._waiting

    @property
    def is_failing(self) -> bool:
        """Whether other nodes should be preferred."""
        return super().is_failing or self.link.state is ConnectionState.SUSPECTED

    @property
    def is_usable(self) -> bool:
        """Whether a call can be sent without `require_response`."""
        return self.is_ready and not self.is_failing

    async def require_response(self, deadline: float, least_s: float = 0) -> None:
        """Wait for a sign of life, or raise StreamEnded if the node stays silent for `least_s`."""
        if (sign := self._next_sign) is None:
            sign = self._next_sign = self._loop.create_future()
        now = self._loop.time()
        if self.link.is_answered:
            self._send_heartbeat(now)
        self.link.wait_for(now, least_s)
        self._streams.watch(self, now + self.link.heartbeat_s)
        await asyncio.wait((sign,), timeout=deadline - now)
        if status := (sign.result() if sign.done() else TIMED_OUT):
            raise StreamEnded(*status)
        if self.is_over:
            raise StreamEnded(Code.UNAVAILABLE, "the node closed the stream")

    def attempt(
        self,
        request: pb.CommandsRequest,
        deadline: float,
        *,
        key: bytes = b"",
        may_give_up: bool = True,
        least_s: float = 0,
        is_blocking: bool = False,
        is_pop: bool = False,
        may_write: bool = True,
    ) -> asyncio.Future[pb.CommandsResponse | KVError]:
        """Do as `call`. The stream must be ready.

        Args:
            request: The request.
            deadline: A time of the event loop.
            key: The key by which the call was routed.
            may_give_up: Whether the call fails once its node is suspected.
            least_s: The least allowance.
            is_blocking: Whether the call is meant to wait at the node.
            is_pop: Whether its response can have claims.
            may_write: Whether it needs an end.
        """
        link, now = self.link, self._loop.time()
        if may_write:
            request.until = link.extend(now, least_s, request.ByteSize())
        else:
            request.until = 0
            link.wait_for(now, least_s, request.ByteSize())
        answer = self.call(request, deadline)
        if answer.done():
            return answer
        self._calls[request.id] = _Call(may_give_up, is_blocking, key)
        self._streams.keys_in_use[key] += 1
        link.busy_calls += not is_blocking
        if is_pop:
            self._pops[request.id] = request.keyspace
        self._streams.watch(self, now + link.heartbeat_s)
        return answer

    def interrupt(self, number: int) -> None:
        """Fail a call that is unsent. Cancel a sent one, which still gets its response."""
        if number in self._unsent:
            self._fail(number, _INTERRUPTED)
        elif number in self._waiting:
            cancellation = pb.CommandsRequest(id=number, cancel=True).SerializeToString()
            self._send(-number, cancellation)  # Under its own id, the call would count as unsent.

    def poll(self, now: float) -> None:
        """Send a heartbeat if one is due, or give up the calls at a suspected node."""
        link = self.link
        if link.gives_up(now):
            self._wake(_SILENT)
            for number, call in self._calls.items():
                if call.may_give_up:
                    self._fail(number, _SILENT)
        elif link.is_answered and self._waiting and now >= link.sent_at + link.heartbeat_s:
            self._send_heartbeat(now)
        if self._waiting or self._next_sign is not None:
            dues = link.sent_at + link.heartbeat_s, link.end.at, now + link.heartbeat_s
            self._streams.watch(self, min(each for each in dues if each > now))

    def _send_heartbeat(self, now: float) -> None:
        self.link.on_heartbeat(now)
        until = self.link.extend(now)
        self._send(_HEARTBEAT_ID, pb.CommandsRequest(until=until).SerializeToString())

    def _on_call_ended(self, number: int, timer: asyncio.TimerHandle | None, _: object) -> None:
        call, in_use = self._calls.pop(number), self._streams.keys_in_use
        self.link.busy_calls -= not call.is_blocking
        if others := in_use.pop(call.key) - 1:
            in_use[call.key] = others
        super()._on_call_ended(number, timer, _)

    def _on_message(self, response: pb.CommandsResponse) -> None:
        now = self._loop.time()
        self.link.on_activity(now)
        self._streams.engine.on_time(self._node, now, response.hlc, response.wall_ms)
        keyspace = self._pops.pop(response.id, None)
        if keyspace is not None and response.HasField("claims"):
            answer = self._waiting.get(response.id)
            if answer is None or answer.done():
                self._streams.on_unwanted(keyspace, response.claims)
            else:
                self.arrived_pops += 1
        if self.is_ready:
            self._wake(None)

    def _on_ready(self, wire: ClientEnd) -> None:
        # A call that cannot be repeated keeps waiting here, while new calls get a new connection.
        wire.on_silence = self._leave
        self._wake(None)

    def _fail_all(self, _: object) -> None:
        super()._fail_all(_)
        self._wake(self._why)

    def _wake(self, status: Status | None) -> None:
        sign, self._next_sign = self._next_sign, None
        if sign is not None:
            sign.set_result(status)
