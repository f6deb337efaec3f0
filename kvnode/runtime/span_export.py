"""Exports a node's spans to a collector with the OpenTelemetry SDK.

The SDK is loaded only if the environment names an OTLP endpoint, and its other environment
variables apply as well. If the SDK is not installed, the node logs a warning and serves without it.
See https://opentelemetry.io/docs/specs/otel/protocol/exporter/.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Mapping
from typing import Any, Final

import kvnode
from kvproto.formats.traces import Trace

log = logging.getLogger(__name__)

_ENDPOINT_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_FLUSH_S: Final = 3.0
"""How long a node that stops waits for the collector to accept its last spans."""
_NO_PARENT: Final = Trace(bytes(16), bytes(8), 0, "")


class ExportedSpan:
    """An OpenTelemetry span, and the trace context for the work that is done within it."""

    def __init__(self, span: Any, parent: Trace) -> None:
        self._span = span
        own = span.get_span_context()
        self.trace = parent
        if own.is_valid:  # a disabled SDK may return a span without ids
            ids = own.trace_id.to_bytes(16, "big"), own.span_id.to_bytes(8, "big")
            self.trace = Trace(*ids, int(own.trace_flags), own.trace_state.to_header())

    def end(self, error: str) -> None:
        """End the span. `error` names the failure, and is empty if the operation succeeded."""
        if error:
            from opentelemetry.trace import StatusCode  # noqa: PLC0415 (optional)

            self._span.set_attribute("error.type", error)
            self._span.set_status(StatusCode.ERROR, error)
        self._span.end()


class SpanExporter:
    """Creates the spans of a node with an OpenTelemetry tracer provider."""

    def __init__(self, provider: Any) -> None:
        self._provider = provider
        self._tracer = provider.get_tracer("kvnode")

    def begin_span(self, name: str, trace: Trace) -> ExportedSpan:
        """Start a server span as a child of the remote span that `trace` identifies."""
        from opentelemetry import trace as api  # noqa: PLC0415 (optional)

        parent = api.SpanContext(
            int.from_bytes(trace.trace_id, "big"),
            int.from_bytes(trace.parent_id, "big"),
            is_remote=True,
            trace_flags=api.TraceFlags(trace.flags),
            trace_state=api.TraceState.from_header([trace.state]),
        )
        within = api.set_span_in_context(api.NonRecordingSpan(parent))
        return ExportedSpan(self._tracer.start_span(name, within, api.SpanKind.SERVER), trace)

    def begin_trace(self, name: str, attributes: Mapping[str, str]) -> ExportedSpan | None:
        """Start a server span without a parent. Return None if the sampler drops it."""
        from opentelemetry import trace as api  # noqa: PLC0415 (optional)

        span = self._tracer.start_span(name, kind=api.SpanKind.SERVER, attributes=attributes)
        return ExportedSpan(span, _NO_PARENT) if span.is_recording() else None

    def close(self) -> None:
        """Send the spans that are still queued. Blocks for a few seconds at most."""
        # The provider's shutdown takes no timeout, and keeps retrying if the collector is down.
        flush = threading.Thread(target=self._provider.shutdown, name="span-flush", daemon=True)
        flush.start()
        flush.join(_FLUSH_S)
        if flush.is_alive():
            log.warning("spans_not_flushed waited_s=%g", _FLUSH_S)


def exporter_for(node: str) -> SpanExporter | None:
    """Return the exporter for the node with this id, or None if spans are not exported."""
    if not any(map(os.environ.get, _ENDPOINT_VARIABLES)):
        return None
    try:
        # These packages are optional, and slow to import.
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import (  # noqa: PLC0415
            OTLPSpanExporter,
        )
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource  # noqa: PLC0415
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415
    except ImportError as exc:
        log.warning(
            "traces_not_exported why=a package is missing (%s): run pip install 'kvnode[traces]'",
            exc,
        )
        return None
    defaults = {
        "service.name": "kvnode",
        "service.instance.id": node,
        "service.version": kvnode.__version__,
    }
    # Merge in the environment's attributes, because those passed to `create` would override them.
    resource = Resource.create({**defaults, **OTELResourceDetector().detect().attributes})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    return SpanExporter(provider)
