"""Tests of the cluster-wide figures that a snapshot derives from the nodes' responses."""

from __future__ import annotations

import pytest

from kvnode.runtime.admin.web_ui.snapshot import DOWN, OperationRates, pending_hints
from tests.unit.runtime.admin.web_ui.builders import add_operations, snapshot, work


def test_latency_histograms_of_all_nodes_are_merged():
    one, other = work("n1"), work("n2")
    add_operations(one, "get", "ok", {1_000: 900})
    add_operations(other, "get", "ok", {1_000: 80, 63_000: 20})
    done = snapshot(one, other, DOWN).work["get"]
    assert done.per_s == 100
    assert 0.63 < done.quantile_ms(0.5) < 1.0
    assert 40 < done.quantile_ms(0.99) < 63
    assert done.quantile_ms(1.0) == 63


def test_rate_and_latency_are_zero_without_operations():
    assert OperationRates().quantile_ms(0.99) == 0
    assert OperationRates.together([]).per_s == 0


def test_histogram_with_different_buckets_is_ignored():
    node = work("n1")
    node.operations.add(operation="get", outcome="ok", counts=[1, 2, 3])
    assert snapshot(node).work == {}


def test_pending_hints_are_summed_per_target_node():
    one, other = work("n1"), work("n2")
    one.hints.add(owner="n3", pending=2, oldest_ms=500)
    other.hints.add(owner="n3", pending=5, oldest_ms=300)
    assert list(pending_hints(snapshot(one, other, DOWN))) == [("n3", 7, 300)]


@pytest.mark.parametrize(("response", "state"), [(DOWN, "down"), (work("n2", state="x"), "x")])
def test_node_state_comes_from_its_response_or_from_the_failed_poll(response, state):
    assert snapshot(work("n1"), response).states == {1: "up", 2: state}
