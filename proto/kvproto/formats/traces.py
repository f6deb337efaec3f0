"""Encodes W3C trace context for the traced operations of a frame.

    frame   for each operation: id u64 | trace id 16 bytes | parent id 8 bytes | flags u8
    header  00-<32 hex digits>-<16 hex digits>-<2 hex digits>

Numbers are little-endian. The `tracestate` of an operation travels in a field of its own,
`trace_state`, because the entries of `trace` have a fixed size.

Malformed trace context is ignored, and never fails a request. See
https://www.w3.org/TR/trace-context/
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, MutableMapping, Sequence
from typing import Final, NamedTuple, Protocol

_ENTRY: Final = struct.Struct("<Q16s8sB")
_HEADER: Final = re.compile(
    r"(?!ff)[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?"
)
_STATE_MEMBER: Final = re.compile(
    r"([a-z][a-z0-9_*/-]{0,255}|[a-z0-9][a-z0-9_*/-]{0,240}@[a-z][a-z0-9_*/-]{0,13})"
    r"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{1,256}"
)
SAMPLED: Final = 1
STATE_CHARS_MAX: Final = 512
"""The maximum length of a forwarded `tracestate` header. W3C requires support for this length."""
_STATE_MEMBERS_MAX: Final = 32
_LONG_MEMBER_CHARS: Final = 128


class Trace(NamedTuple):
    """The trace and the parent span that an operation belongs to."""

    trace_id: bytes
    parent_id: bytes
    flags: int = SAMPLED
    state: str = ""
    """The `tracestate` header: data of tracing vendors, which is passed on unchanged."""


class Carrier(Protocol):
    """A protobuf message that carries the trace context of its operations."""

    trace: bytes

    @property
    def trace_state(self) -> MutableMapping[int, str]:
        """The W3C `tracestate` header of each operation that has one, by operation id."""


def inject(message: Carrier, traced: Sequence[tuple[int, Trace]]) -> None:
    """Write the trace context of these operations, each given with its id, into a message."""
    message.trace = pack(traced)
    for number, trace in traced:
        if trace.state:
            message.trace_state[number] = trace.state


def extract(message: Carrier) -> dict[int, Trace]:
    """Return the trace context of a message's operations, by id."""
    traces, states = unpack(message.trace), message.trace_state
    for number in traces.keys() & states.keys():
        traces[number] = traces[number]._replace(state=valid_state(states[number]))
    return traces


def valid_state(header: str) -> str:
    """Return the part of a W3C `tracestate` header to forward, or "" if the header is malformed.

    If the header is too long, whole list entries are dropped: first the long ones, then those at
    the end.
    """
    parts = header.split(",", _STATE_MEMBERS_MAX)
    members = [member for part in parts if (member := part.strip(" \t"))]
    keys = {match[1] for match in map(_STATE_MEMBER.fullmatch, members) if match}
    if len(parts) > _STATE_MEMBERS_MAX or len(keys) != len(members):
        return ""
    while len(state := ",".join(members)) > STATE_CHARS_MAX:
        long = [member for member in members if len(member) > _LONG_MEMBER_CHARS]
        members.remove((long or members)[-1])
    return state


def pack(traced: Iterable[tuple[int, Trace]]) -> bytes:
    """Encode (operation id, trace) pairs for a frame's `trace` field."""
    return b"".join([_ENTRY.pack(number, *trace[:3]) for number, trace in traced])


def unpack(data: bytes) -> dict[int, Trace]:
    """Return the traces of a frame's operations, by id."""
    if len(data) % _ENTRY.size:
        return {}
    found = ((number, Trace(*rest)) for number, *rest in _ENTRY.iter_unpack(data))
    return {number: trace for number, trace in found if _is_one(trace)}


def of_header(text: str, state: str = "") -> Trace | None:
    """Return the trace that a `traceparent` header names, with its `tracestate` header."""
    match = _HEADER.fullmatch(text)
    if match is None:
        return None
    trace = Trace(bytes.fromhex(match[1]), bytes.fromhex(match[2]), int(match[3], 16))
    return trace._replace(state=valid_state(state)) if _is_one(trace) else None


def _is_one(trace: Trace) -> bool:
    """Return whether a trace's ids are valid. An id of all zeros is not."""
    return any(trace.trace_id) and any(trace.parent_id)
