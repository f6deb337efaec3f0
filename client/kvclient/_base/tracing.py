"""Passes the caller's OpenTelemetry trace context on to the nodes.

This module never imports OpenTelemetry. A program that has not imported it traces nothing, and pays
one dictionary look-up per call. A trace that is not sampled is not sent. See
docs/operate/monitoring.md.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, Final, Protocol

from kvproto.formats.traces import Carrier, Trace, inject, valid_state

_API: Final = "opentelemetry.trace"


class Traced(Protocol):
    """An operation that may be part of a trace."""

    id: int
    trace: Trace | None


def current() -> Trace | None:
    """Return the context of the caller's current span, or None unless that span is sampled."""
    api: Any = sys.modules.get(_API)
    if api is None:
        return None
    span = api.get_current_span().get_span_context()
    if not (span.is_valid and span.trace_flags.sampled):
        return None
    ids = span.trace_id.to_bytes(16, "big"), span.span_id.to_bytes(8, "big")
    state = valid_state(span.trace_state.to_header()) if span.trace_state else ""
    return Trace(*ids, int(span.trace_flags), state)


def trace_request(request: Carrier) -> None:
    """Add the caller's trace context, if there is one, to a request for a single operation."""
    if (trace := current()) is not None:
        inject(request, [(0, trace)])


def trace_frame(frame: Carrier, operations: Iterable[Traced]) -> None:
    """Add trace contexts to a request frame. For a multi-key call, only the first operation is
    traced.
    """
    if _API not in sys.modules:
        return
    first: dict[Trace, int] = {}
    for each in operations:
        if each.trace is not None:
            first.setdefault(each.trace, each.id)
    if first:
        inject(frame, [(number, trace) for trace, number in first.items()])
