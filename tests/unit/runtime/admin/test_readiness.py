"""A node's readiness, and the reason when it is not ready."""

from __future__ import annotations

from kvnode.runtime.admin.readiness import Readiness


def test_a_node_is_ready_from_the_end_of_its_start_until_it_stops() -> None:
    readiness = Readiness()
    readiness.begin("it opens its store")
    assert (readiness.state, readiness.why_not) == ("starting", "it opens its store")
    readiness.open()
    assert (readiness.state, readiness.why_not) == ("up", "")
    readiness.stop()
    assert (readiness.state, readiness.why_not) == ("stopping", "the node is stopping")


def test_node_is_not_ready_while_any_check_returns_a_reason() -> None:
    reasons = {"disk": "its disk is full", "clock": ""}
    readiness = Readiness()
    readiness.open()
    for name in reasons:
        readiness.add_check(lambda name=name: reasons[name])
    assert (readiness.state, readiness.why_not) == ("refusing", "its disk is full")
    reasons.update(disk="", clock="its clock is off")
    assert readiness.why_not == "its clock is off"
    reasons["clock"] = ""
    assert (readiness.state, readiness.why_not) == ("up", "")


def test_stalled_node_is_not_ready() -> None:
    readiness = Readiness()
    readiness.open()
    readiness.is_live = lambda: False
    assert readiness.state == "refusing"
    assert "stalled" in readiness.why_not
