"""The latency histograms as Prometheus reads them."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from kvnode.core.messages.events import ErrorCode
from kvnode.runtime.admin.metrics import Timings
from kvnode.runtime.clients.latencies import OPERATIONS, Latencies

NAME = "kvnode_operation_duration_seconds"


def test_latencies_are_a_histogram_by_operation_and_outcome():
    known, registry = Latencies(), CollectorRegistry()
    registry.register(Timings(known))
    for took_us in (900, 1_100, 20_000_000):
        known["get"][0].note(took_us)
    known["put"][ErrorCode.UNAVAILABLE].note(70_000)
    (family,) = text_string_to_metric_families(generate_latest(registry).decode())
    assert (family.name, family.type) == (NAME, "histogram")
    reported = {
        (one.name.removeprefix(NAME), *sorted(one.labels.items())): one.value
        for one in family.samples
    }
    get, put = ("operation", "get"), ("operation", "put")
    ok, failed = ("outcome", "ok"), ("outcome", "unavailable")
    buckets = {le: reported["_bucket", ("le", le), get, ok] for le in ("0.001", "0.0016", "+Inf")}
    assert buckets == {"0.001": 1, "0.0016": 2, "+Inf": 3}
    assert (reported["_count", get, ok], reported["_sum", get, ok]) == (3, 20.002)
    assert reported["_bucket", ("le", "0.1"), put, failed] == 1
    assert reported["_bucket", ("le", "0.063"), put, failed] == 0


def test_every_error_is_exported_at_zero_before_it_first_happens():
    registry = CollectorRegistry()
    registry.register(Timings(Latencies()))
    (family,) = registry.collect()
    counts = {
        (one.labels["operation"], one.labels["outcome"]): one.value
        for one in family.samples
        if one.name == f"{NAME}_count"
    }
    outcomes = ["ok", *(code.name.lower() for code in ErrorCode)]
    assert counts == {(operation, outcome): 0 for operation in OPERATIONS for outcome in outcomes}
