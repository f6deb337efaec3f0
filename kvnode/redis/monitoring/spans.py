"""Records spans for Redis commands.

RESP carries no trace context, so each sampled command begins a trace of its own. A span holds the
command's name, its keyspace and its outcome, and never an argument or the text of an error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from kvnode.redis.monitoring.stats import outcome_of
from kvnode.redis.procedures.steps import Steps, Traced
from kvnode.redis.protocol.replies import CommandError, Reply
from kvnode.runtime.clients.latencies import OUTCOMES
from kvnode.runtime.tracing import Span
from kvproto.formats.traces import Trace

BeginTrace = Callable[[str, Mapping[str, str]], Span | None]
"""Starts a root span with a name and attributes. It returns None if the span is not sampled."""


def with_span(
    steps: Steps[Reply], begin_trace: BeginTrace, name: str, keyspace: str, *, is_alone: bool
) -> Steps[Reply]:
    """Run a command, within a span if the sampler chooses it.

    Args:
        steps: The command, which returns its errors instead of raising them.
        begin_trace: Starts the span.
        name: The command's name in the table.
        keyspace: The connection's keyspace.
        is_alone: Whether the command is the only one of its wave. Only then do its reads and writes
            get spans too, because the requests of a wave are combined into one batch.
    """
    attributes = {"db.system.name": "redis", "db.operation.name": name, "db.namespace": keyspace}
    if (span := begin_trace(f"redis {name}", attributes)) is None:
        return (yield from steps)
    error = "gone"
    try:
        reply = yield from (_with_trace(steps, span.trace) if is_alone else steps)
        error = OUTCOMES[outcome_of(reply)] if isinstance(reply, CommandError) else ""
        return reply
    finally:
        span.end(error)


def _with_trace(steps: Steps[Reply], trace: Trace) -> Steps[Reply]:
    """Pass a command's steps on, with the trace attached to those that are requests."""
    resume: Callable[[Any], Any] = steps.send
    value = None
    try:
        while True:
            step = resume(value)
            try:
                value = yield Traced(step, trace) if type(step) is list and step else step
                resume = steps.send
            except Exception as exc:  # noqa: BLE001 (passed on to the command)
                resume, value = steps.throw, exc
    except StopIteration as done:
        reply: Reply = done.value
        return reply
    finally:
        steps.close()
