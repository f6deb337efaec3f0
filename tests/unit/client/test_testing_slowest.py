"""Tests of the report on the slowest operations."""

from __future__ import annotations

from kvclient import errors
from kvclient.testing.history import Recorder
from kvclient.testing.slowest import TOLD, slow, slowest
from tests.support.fakes.clock import FakeClock


def test_operation_is_shown_with_the_last_fault_before_its_end() -> None:
    clock = FakeClock()
    recorder = Recorder(now=clock)
    early = recorder.invoke(0, "put", "a", value="1")
    clock.now = 0.5
    recorder.fault("pause n2 begun")
    clock.now = 0.75
    read = recorder.invoke(1, "get", "b")
    clock.now = 2.5
    recorder.failed(read, errors.Timeout("late"))
    clock.now = 3.0
    recorder.fault("pause n2 ended")
    recorder.ok(early, nodes=["n1", "n3"])
    assert slow(recorder.history) == 2
    assert slowest(recorder.history) == (
        "3,000 ms: put, ok, held by n1 n3, begun 3.00 s before pause n2 ended",
        "1,750 ms: get, Timeout, begun 0.25 s after pause n2 begun",
    )


def test_only_the_slowest_few_finished_operations_are_listed() -> None:
    clock = FakeClock()
    recorder = Recorder(now=clock)
    recorder.invoke(0, "get", "never")
    for number in range(5):
        op = recorder.invoke(0, "get", "a")
        clock.now += number
        recorder.ok(op)
    reported = slowest(recorder.history)
    assert len(reported) == TOLD
    assert reported[0] == "4,000 ms: get, ok"
    assert slow(recorder.history) == 3
