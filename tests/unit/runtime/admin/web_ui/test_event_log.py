"""Tests of the web UI's events and outage times, on the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace

from kvnode.runtime.admin.web_ui.event_log import EventLog, describe_changes
from kvnode.runtime.admin.web_ui.overview import to_json
from kvnode.runtime.admin.web_ui.snapshot import DOWN
from tests.support.core.cluster import Cluster
from tests.unit.core.builders import DEFAULT, KEY, generations_of_carts, topology
from tests.unit.runtime.admin.web_ui.builders import snapshot, work


class LoggedCluster(Cluster):
    """A cluster whose nodes each have an event log."""

    def __init__(self, members):
        super().__init__(members)
        self.event_logs = {}
        self.start_logs(*self.running)

    def start_logs(self, *numbers):
        for number in numbers:
            self.event_logs[number] = EventLog(self[number].node, f"n{number}", lambda: self.now)
        self.wait(0)

    def wait(self, seconds):
        for number in self.running:
            self.event_logs[number].poll()
        self.advance(seconds)

    def document(self):
        responses = {number: work(f"n{number}") for number in self.running}
        for number, response in responses.items():
            self.event_logs[number].report(response)
        return to_json(snapshot(*(responses.get(number, DOWN) for number in self.hosts)), 1)

    def listed(self, kind):
        events = [each for each in self.document()["events"] if each["kind"] == kind]
        return [(each["text"], each["age_s"], len(each["seen_by"])) for each in events]


def test_failure_recovery_and_handoff_are_each_listed_once():
    cluster = LoggedCluster(4)
    failed = cluster.replicas()[-1]
    (fallback,) = set(cluster.running) - set(cluster.replicas())
    cluster.stop(failed)
    cluster.put(KEY, b"v")
    cluster.wait(5)
    assert cluster.document()["nodes"][failed - 1]["outage"] == {"seconds": 5, "is_exact": True}
    assert cluster.listed("handoff") == []
    cluster.restart(failed)
    cluster.start_logs(failed)
    cluster.wait(5)
    assert cluster.listed("down") == [(f"n{failed} went down", 10, 3)]
    assert (f"n{failed} is up again", 5, 3) in cluster.listed("up")
    assert cluster.listed("handoff") == [(f"n{fallback} handed off 1 hint to n{failed}", 5, 1)]
    assert "outage" not in cluster.document()["nodes"][failed - 1]


def test_outage_is_a_lower_bound_once_every_witness_has_restarted():
    cluster = LoggedCluster(3)
    cluster.stop(3)
    cluster.wait(2)
    for number, seconds, is_exact in ((1, 3, True), (2, 2, False)):
        cluster.restart(number)
        cluster.start_logs(number)
        cluster.wait(1)
        outage = cluster.document()["nodes"][2]["outage"]
        assert outage == {"seconds": seconds, "is_exact": is_exact}
    assert cluster.listed("down") == []


def test_topology_change_is_listed_once_despite_a_late_and_flapping_node():
    created, dropped, _ = generations_of_carts()
    cluster = LoggedCluster(created)
    cluster.install(dropped, 1, 2)
    for _ in range(30):
        cluster.disconnect(3)
        cluster.wait(0.25)
        cluster.connect(3)
        cluster.wait(0.25)
    cluster.install(dropped, 3)
    assert cluster.listed("topology") == [("Keyspace carts was dropped", 15, 3)]
    assert len(cluster.listed("down")) == 25


def test_changes_of_members_and_keyspaces_are_described():
    old = topology(3, keyspaces=[DEFAULT])
    new = topology(4, keyspaces=[replace(DEFAULT, ttl_s=60), replace(DEFAULT, name="logs")])
    assert list(describe_changes(old, new)) == [
        "n4 was added",
        "Keyspace default changed: ttl_s none → 60",
        "Keyspace logs was created",
    ]
    assert "n4 was removed" in describe_changes(new, old)
    assert list(describe_changes(old, replace(old, epoch=9))) == []
