"""Tracks traced operations, propagates their trace context to peers, and creates their spans.

    client --trace context--> this node --its own span as parent--> replicas of the key

An operation is identified by its origin and its id. The origin is a client's session number, or the
negated number of a peer.

Invariants:
- Nothing is done or stored unless a request carries a trace context.
- The number of tracked operations is bounded, and each is dropped when it is answered or its origin
  disconnects.

See https://www.w3.org/TR/trace-context/. kvnode.runtime.span_export exports the spans.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import compress
from typing import Any, NamedTuple, Protocol

from kvnode.core.messages.events import (
    ClientWrite,
    Failure,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvproto import kv_pb2, peer_pb2
from kvproto.formats.conditional import Action
from kvproto.formats.traces import Carrier, Trace, extract, inject, of_header

OPEN_MAX = 4_096
"""The most operations that are traced at a time. Further ones run untraced."""
_REQUESTS = (ReplicaWrite, ReplicaRead, ClientWrite)


class Span(Protocol):
    """A span that this node records."""

    trace: Trace
    """The trace context for work done within this span."""

    def end(self, error: str) -> None:
        """End the span. `error` names the failure, and is empty on success."""


class Open(NamedTuple):
    """A traced operation that has not been answered yet."""

    trace: Trace
    span: Span | None


class Tracing:
    """Tracks the operations on one node that carry a distributed trace context.

    Given the id of a request sent to a peer, `origin_of` returns the client session or peer
    and the id of the operation that caused the request. A Paxos request serves a whole batch of
    conditional operations, for which `origins_of_round` returns the same. `begin_span` starts a
    named span, and is None if spans are not exported.
    """

    def __init__(
        self,
        origin_of: Callable[[int], tuple[int, int] | None],
        origins_of_round: Callable[[int], Iterable[tuple[int, int]]] = lambda _: (),
        begin_span: Callable[[str, Trace], Span] | None = None,
    ) -> None:
        self.open: dict[tuple[int, int], Open] = {}
        """The traced operations by origin and id. Callers skip tracing while this is empty."""
        self._origin_of = origin_of
        self._origins_of_round = origins_of_round
        self.begin_span = begin_span

    def on_client_frame(self, session: int, frame: kv_pb2.PipelineRequest) -> None:
        """Start tracking the traced operations in a client's frame."""
        names = dict.fromkeys(frame.gets.id, "get") | dict.fromkeys(frame.puts.id, "put")
        self._begin_traced(session, frame, names | conditional_names(frame.puts))

    def on_peer_frame(self, node: int, frame: peer_pb2.PeerFrame) -> None:
        """Start tracking the traced requests in a peer's frame."""
        reads, writes, forwards = frame.reads, frame.writes, frame.forwards.puts
        names = dict.fromkeys(reads.id, "replica get") | dict.fromkeys(writes.id, "replica put")
        names |= dict.fromkeys(compress(reads.id, reads.ballot), "replica prepare")
        are_proposals = (kind == WriteKind.PROPOSAL for kind in writes.kind)
        names |= dict.fromkeys(compress(writes.id, are_proposals), "replica accept")
        names |= dict.fromkeys(forwards.id, "put") | conditional_names(forwards)
        self._begin_traced(-node, frame, names)

    def _begin_traced(self, origin: int, frame: Carrier, names: Mapping[int, str]) -> None:
        for number, trace in extract(frame).items():
            if number in names:
                self.begin(origin, number, names[number], trace)

    def begin(self, origin: int, number: int, name: str, trace: Trace) -> None:
        """Start tracking one operation, unless too many are tracked already."""
        if len(self.open) < OPEN_MAX:
            span = self._begin_span(name, trace)
            self.open[origin, number] = Open(trace if span is None else span.trace, span)

    def propagate(self, frame: Carrier, messages: Iterable[Any]) -> None:
        """Add the trace context of the requests among `messages` to the frame that carries them."""
        requests = [message.id for message in messages if isinstance(message, _REQUESTS)]
        found = ((number, self._cause_of(number)) for number in requests)
        inject(frame, [(number, each.trace) for number, each in found if each is not None])

    def _cause_of(self, request_id: int) -> Open | None:
        """Return the first traced operation that a request to a peer serves, if there is one."""
        origins = (self._origin_of(request_id), *self._origins_of_round(request_id))
        return next((self.open[each] for each in origins if each in self.open), None)

    def end(self, origin: int, answers: Iterable[Any]) -> None:
        """End the spans of the operations that these answers complete."""
        for answer in answers:
            # One reply acknowledges a whole range of consecutive writes.
            more = answer.more if isinstance(answer, ReplicaWriteReply) else 0
            for number in range(answer.id, answer.id + more + 1):
                found = self.open.pop((origin, number), None)
                if found is not None and found.span is not None:
                    found.span.end(_error_of(answer))

    def end_call(self, session: int, answer: Any) -> None:
        """End all spans of a unary call that has been answered."""
        self._end_all(session, _error_of(answer))

    def forget(self, origin: int) -> None:
        """End the spans of a client session or peer that has disconnected."""
        self._end_all(origin, "gone")

    def close(self) -> None:
        """End the spans of all operations that are still unanswered, because the node stops."""
        for origin in dict.fromkeys(origin for origin, _ in self.open):
            self.forget(origin)

    def _end_all(self, origin: int, error: str) -> None:
        for key in [key for key in self.open if key[0] == origin]:
            span = self.open.pop(key).span
            if span is not None:
                span.end(error)

    def _begin_span(self, name: str, trace: Trace) -> Span | None:
        return self.begin_span(name, trace) if self.begin_span else None


def conditional_name(action: int) -> str:
    """Return the name of a conditional operation in spans and metrics."""
    return "get_latest" if action == Action.READ else "conditional"


def conditional_names(puts: kv_pb2.Puts) -> dict[int, str]:
    """Return the names of the conditional operations in a frame, by id. It may be malformed."""
    places = range(min(len(puts.id), len(puts.flags), len(puts.value)))
    return {
        puts.id[place]: conditional_name(int.from_bytes(puts.value[place][:1]))  # the action
        for place in places
        if puts.flags[place] & kv_pb2.PUT_CONDITIONAL
    }


def trace_of(metadata: Iterable[tuple[str, Any]]) -> Trace | None:
    """Return the trace context in a call's W3C `traceparent` and `tracestate` headers, if any."""
    parents, states = [], []
    for name, value in metadata:
        if name == "traceparent":
            parents.append(str(value))
        elif name == "tracestate":
            states.append(str(value))
    return next(filter(None, (of_header(each, ",".join(states)) for each in parents)), None)


def _error_of(answer: Any) -> str:
    """Return the name of the failure that an answer reports, or "" if it reports none."""
    if isinstance(answer, ReplicaWriteReply | ReplicaReadReply):
        return "" if answer.status in (Status.DONE, Status.UNPROVEN) else answer.status.name.lower()
    return answer.code.name.lower() if isinstance(answer, Failure) else ""
