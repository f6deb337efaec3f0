"""A cluster as one node sees it: what all did together."""

from __future__ import annotations

import pytest

from kvnode.runtime.admin.web_ui.snapshot import DOWN, OperationRates, holders_of_hints
from tests.unit.runtime.admin.web_ui.sights import did, seen, work


def test_latencies_of_all_nodes_are_joined_bucket_by_bucket():
    one, other = work("n1"), work("n2")
    did(one, "get", "ok", {1_000: 900})
    did(other, "get", "ok", {1_000: 80, 63_000: 20})
    done = seen(one, other, DOWN).work["get"]
    assert done.per_s == 100
    assert 0.63 < done.within_ms(0.5) < 1.0
    assert 40 < done.within_ms(0.99) < 63
    assert done.within_ms(1.0) == 63


def test_of_nothing_nothing_is_told():
    assert OperationRates().within_ms(0.99) == 0
    assert OperationRates.together([]).per_s == 0


def test_latencies_of_another_version_with_other_buckets_are_left_out():
    node = work("n1")
    node.operations.add(operation="get", outcome="ok", counts=[1, 2, 3])
    assert seen(node).work == {}


def test_writes_that_are_kept_are_told_by_whom_they_are_for():
    one, other = work("n1"), work("n2")
    one.hints.add(owner="n3", pending=2, oldest_ms=500)
    other.hints.add(owner="n3", pending=5, oldest_ms=300)
    assert list(holders_of_hints(seen(one, other, DOWN))) == [("n3", 7, 300)]


@pytest.mark.parametrize(("said", "state"), [(DOWN, "down"), (work("n2", state="x"), "x")])
def test_a_state_is_what_a_node_says_or_why_it_does_not(said, state):
    assert seen(work("n1"), said).states == {1: "up", 2: state}
