"""Tests of the timing of ring computations."""

from __future__ import annotations

import pytest

from bench import ring
from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvclient._routing.router import Router

pytestmark = pytest.mark.slow


def test_ring_benchmark_reports_every_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring, "REPEATS", 1)
    reported = ring.measured(20, 64, keys=500)
    assert (reported["nodes"], reported["partitions"]) == (20, 64)
    head, line = ring.cells([reported])
    assert len(head) == len(line) == len(reported) == 7
    assert line[:2] == ["20", "64"]


def test_routing_benchmark_uses_a_ring_whose_replicas_are_reachable() -> None:
    members = [ring._member(number) for number in range(1, 21)]
    owners = ring._assigned((), members, 64)
    router, _ = ring._following(members, owners)
    assert isinstance(router, Router)
    for key in (b"a", b"b", b"c"):
        operation = Operation("default", key, kinds.GET)
        operation.partition = router.partition("default", key)
        connection = router.choose(operation, 0.0)
        assert connection is not None
        assert connection.number == owners[operation.partition][0]
