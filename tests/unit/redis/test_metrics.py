"""The metrics and spans of Redis commands."""

from __future__ import annotations

import re

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

from kvnode.core.messages.events import ErrorCode, Failure, Outcome
from kvnode.redis.monitoring.spans import with_span
from kvnode.redis.monitoring.stats import outcome_of
from kvnode.redis.procedures.steps import error_of
from kvnode.redis.server.metrics import RedisMetrics
from kvnode.runtime.admin.metrics import Timings
from kvnode.runtime.span_export import SpanExporter
from tests.unit.redis.builders import on_a_node


def scrape(site, name: str) -> dict[tuple[str, ...], float]:
    """Return the samples of a metric that are not 0, by the values of their labels."""
    registry = CollectorRegistry()
    registry.register(RedisMetrics(site.redis.host))
    registry.register(Timings(site.clients.latencies))
    samples = [sample for family in registry.collect() for sample in family.samples]
    found = [each for each in samples if each.name == f"kvnode_{name}" and each.value]
    return {tuple(each.labels.values()): each.value for each in found}


def record_spans(site) -> InMemorySpanExporter:
    kept, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(kept))
    exporter = SpanExporter(provider)
    site.redis.host.begin_trace = exporter.begin_trace
    site.pump.tracing.begin_span = exporter.begin_span
    return kept


async def test_commands_are_counted_once_by_name_and_outcome(site):
    await site.connect().pipeline(
        "SET k v", "GET k", "PING", "PUBSUB NUMPAT", "HELLO 9", "made-up", "GET",
        "MULTI", "GET k", "PUBLISH a m", "EXEC",
    )  # fmt: skip
    once = ["set", "ping", "pubsub|numpat", "multi", "publish", "exec"]
    assert scrape(site, "redis_commands_total") == {
        **{(name, "ok"): 1 for name in once},
        ("get", "ok"): 2,
        ("hello", "invalid_request"): 1,
        ("unknown", "invalid_request"): 2,
    }
    assert scrape(site, "redis_command_seconds_total")["set",] > 0
    assert scrape(site, "operation_duration_seconds_count") == {
        ("redis_read", "ok"): 2,
        ("redis_write", "ok"): 1,
        ("redis_other", "ok"): 1,
    }
    stats = await site.connect()("INFO commandstats")
    assert b"\r\ncmdstat_get:calls=2,usec=" in stats
    assert b"cmdstat_echo" not in stats


async def test_info_distinguishes_rejected_from_failed_calls_and_counts_errors_by_code(site):
    await site.connect().pipeline("SET k v", "GET", "INCR k", "LLEN k", "made-up")
    await site.connect().pipeline("SUBSCRIBE a", "GET k")
    text = (await site.connect()("INFO commandstats errorstats stats")).decode()
    info = dict(
        line.split(":") for line in re.sub(r"usec\w*=[\d.]+,", "", text).split() if ":" in line
    )
    assert info["cmdstat_get"] == "calls=0,rejected_calls=2,failed_calls=0"
    assert info["cmdstat_incr"] == "calls=1,rejected_calls=0,failed_calls=1"
    assert (info["errorstat_ERR"], info["errorstat_WRONGTYPE"]) == ("count=4", "count=1")
    assert info["total_error_replies"] == "5"
    assert "cmdstat_unknown" not in info


async def test_failed_and_rejected_commands_count_among_the_nodes_errors(site):
    client, subscriber = site.connect(), site.connect()
    await subscriber.pipeline("SUBSCRIBE a", "GET k")
    site.clients.drain()
    assert (await client("SET k v")).code == "NOREPLICAS"
    assert scrape(site, "operation_duration_seconds_count") == {
        ("redis_other", "ok"): 1,
        ("redis_read", "invalid_request"): 1,
        ("redis_write", "unavailable"): 1,
    }


@pytest.mark.parametrize("code", ErrorCode)
def test_error_keeps_the_outcome_of_its_request_although_redis_has_fewer_codes(code):
    assert outcome_of(error_of(Failure(1, code, Outcome.NONE, "failed", 0, ()))) is code


async def test_connections_and_messages_are_counted(site):
    subscriber, publisher = site.connect(), site.connect()
    await subscriber.pipeline("SUBSCRIBE a", "PSUBSCRIBE a*", "SUBSCRIBE b")
    await publisher.pipeline("PUBLISH a m", "PUBLISH a m", "PUBLISH c m")
    expected = {
        "connections": 2, "connections_accepted_total": 2, "subscribers": 1, "subscriptions": 3,
        "messages_published_total": 3, "messages_delivered_total": 4,
    }  # fmt: skip
    assert {name: scrape(site, f"redis_{name}")[()] for name in expected} == expected


async def test_command_begins_a_trace_that_holds_none_of_its_arguments(site):
    kept, client = record_spans(site), site.connect()
    for command in ["SET secret secret", "AUTH secret", "PING", "secret"]:
        await client(command)
    put, command = kept.get_finished_spans()
    assert (put.name, command.name, command.parent) == ("put", "redis SET", None)
    assert put.parent.span_id == command.context.span_id
    assert command.attributes["db.namespace"] == "default"
    assert "secret" not in put.to_json() + command.to_json()


async def test_commands_of_a_pipeline_get_a_span_each_with_their_own_outcome(site):
    kept = record_spans(site)
    replies = await site.connect().pipeline("SET a 1", ("GET", bytes(5_000)), "GET b")
    assert (replies[0], replies[1].code, replies[2]) == (b"OK", "ERR", None)
    spans = kept.get_finished_spans()
    assert sorted((each.name, each.attributes.get("error.type", "")) for each in spans) == [
        ("redis GET", ""), ("redis GET", "invalid_request"), ("redis SET", ""),
    ]  # fmt: skip


def test_standard_sampler_setting_turns_the_spans_off(monkeypatch):
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "parentbased_always_off")

    async def test(site):
        kept = record_spans(site)
        assert await site.connect().pipeline("SET k v", "GET k") == [b"OK", b"v"]
        assert kept.get_finished_spans() == ()

    on_a_node(test)


async def test_traced_command_gets_the_exception_of_its_step_and_can_be_abandoned(site):
    def command():
        try:
            yield "first"
        except TimeoutError:
            yield "second"

    kept = record_spans(site)
    steps = with_span(command(), site.redis.host.begin_trace, "X", "default", is_alone=True)
    assert (next(steps), steps.throw(TimeoutError())) == ("first", "second")
    steps.close()
    assert [each.attributes["error.type"] for each in kept.get_finished_spans()] == ["gone"]
