"""Tests of the web UI's events and history against real nodes."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.nodes import until


@pytest.mark.slow
def test_an_outage_its_handoff_and_earlier_requests_are_reported(cluster) -> None:
    nodes = cluster(4)  # The fourth node is the fallback that stores hints.

    def document() -> dict:
        status, body = nodes.page("n1", "/cluster.json")
        assert status == 200, body
        return json.loads(body)

    def has_event(kind: str, ending: str) -> bool:
        events = document()["events"]
        return any(each["kind"] == kind and each["text"].endswith(ending) for each in events)

    nodes.wait_linked()
    with nodes.client("n1", timeout=60) as db:
        db.put("before", b"v")
        until(lambda: any(document()["work"]["hour"]["p99_ms"]), what="charting the put")
        nodes.kill("n3")
        try:
            until(lambda: has_event("down", "n3 went down"), what="listing the failure")
            db.put_many({f"key{number}": b"v" for number in range(50)})
            until(
                lambda: document()["nodes"][2].get("outage", {}).get("seconds"),
                what="timing the outage",
            )
        finally:
            nodes.start("n3")
            nodes.wait_linked()
    until(lambda: has_event("up", "n3 is up again"), what="listing the recovery")
    until(lambda: has_event("handoff", "to n3"), what="listing the handoff")
    until(lambda: "outage" not in document()["nodes"][2], what="ending the outage")
