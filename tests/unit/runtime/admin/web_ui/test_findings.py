"""What a person is told of a cluster: whether all is well, and if not, what to do."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.ring.topology import Topology
from kvnode.runtime.admin.web_ui.findings import Urgency, findings, headline
from kvnode.runtime.admin.web_ui.snapshot import DOWN, SILENT, ClusterSnapshot
from tests.unit.core.builders import topology
from tests.unit.runtime.admin.web_ui.sights import did, seen, work

NOW, SOON, NONE = Urgency


def told(cluster: ClusterSnapshot) -> list[tuple[Urgency, str]]:
    return [(each.urgency, each.what) for each in findings(cluster)]


def well(count: int = 5) -> list:
    return [work(f"n{number}") for number in range(1, count + 1)]


def test_of_a_cluster_that_is_well_nothing_is_told_but_that():
    cluster = seen(*well())
    assert findings(cluster) == []
    urgency, title, text = headline(cluster, [])
    assert (urgency, title) == (NONE, "All is well")
    assert text == "5 of 5 nodes up. If n1, the busiest, dies now, the others carry on"


def test_a_node_that_is_down_is_to_be_started_and_clients_do_not_notice():
    cluster = seen(*well(4), DOWN)
    (found,) = findings(cluster)
    assert found.urgency is SOON
    assert found.what == "n5 is down; the others serve its keys"
    assert "`kvnode start n5`" in found.todo
    assert "Only if its disk is lost" in found.todo
    urgency, title, text = headline(cluster, [found])
    assert (urgency, title) == (SOON, "Clients are served; 1 thing to do")
    assert text == "4 of 5 nodes up. If n1 dies now, some keys cannot be read"


def test_a_node_elsewhere_is_started_there():
    known = with_addresses(topology(5), [f"10.0.0.{number}:7001" for number in range(1, 6)])
    (found,) = findings(seen(*well(4), DOWN, known=known))
    assert "on its machine, 10.0.0.5" in found.todo


def with_addresses(known: Topology, addresses: list[str]) -> Topology:
    pairs = zip(known.members, addresses, strict=True)
    return replace(known, members=tuple(replace(each, address=at) for each, at in pairs))


def test_partitions_that_cannot_be_read_come_first_and_name_who_has_them():
    cluster = seen(work("n1"), DOWN, SILENT)
    first, *others = findings(cluster)
    assert first.urgency is NOW
    assert first.what == "16 of 16 partitions cannot be read"
    assert "Start n2 and n3 first" in first.todo
    assert {each.urgency for each in others} == {SOON}
    assert headline(cluster, [first, *others])[1] == "Clients notice: act now"


@pytest.mark.parametrize(
    ("outcome", "what", "todo"),
    [
        ("overloaded", "mostly as overloaded", "Add nodes"),
        ("storage_full", "mostly as storage full", "larger disks"),
        ("unavailable", "mostly as unavailable", "Start the nodes"),
    ],
)
def test_operations_that_fail_are_told_with_their_cause(outcome: str, what: str, todo: str):
    nodes = well()
    did(nodes[0], "get", "ok", {1_000: 95})
    did(nodes[1], "put", outcome, {1_000: 5})
    first = findings(seen(*nodes))[0]
    assert (first.urgency, first.what) == (NOW, f"5% of operations fail, {what}")
    assert todo in first.todo


def test_requests_that_are_wrong_are_no_failure_of_the_cluster():
    nodes = well()
    did(nodes[0], "get", "invalid_request", {1_000: 95})
    assert findings(seen(*nodes)) == []


def test_a_cluster_without_headroom_needs_more_nodes_before_one_dies():
    nodes = [work(f"n{number}", busy=0.6) for number in range(1, 4)]
    (found,) = findings(seen(*nodes))
    assert found.urgency is SOON
    assert found.what == "No headroom: if n1 dies now, n2 gets 90% of what it can do"
    assert "kvnode add" in found.todo


def test_who_refuses_or_runs_out_of_something_is_named_with_why():
    refusing = work("n1", state="refusing", why="its clock is off")
    full = work("n2", free_bytes=10**7)
    tight = work("n3")
    tight.free_memory_bytes = 10**6
    found = told(seen(refusing, full, tight, work("n4"), work("n5")))
    assert found == [
        (SOON, "n1 takes no requests: its clock is off"),
        (SOON, "n2 has 10.0 MB of disk left, and takes no writes without"),
        (SOON, "The machine of n3 has 1.0 MB of memory left"),
    ]


def test_a_certificate_is_renewed_before_its_end():
    nodes = well()
    nodes[0].certificate_s, nodes[1].certificate_s = 30 * 86_400, 9 * 86_400 + 5
    assert told(seen(*nodes)) == [(SOON, "The certificate of n2 ends in 9 days")]


def test_who_says_that_it_is_up_and_is_heard_by_nobody_is_cut_off():
    nodes = well()
    for node in nodes[:4]:
        node.status.peers.add(node="n5", state="down")
    assert told(seen(*nodes)) == [(SOON, "No other node hears n5")]


def test_one_node_that_hears_nobody_is_not_believed_against_the_others():
    nodes = well()
    for number in range(1, 5):
        nodes[4].status.peers.add(node=f"n{number}", state="down")
    assert findings(seen(*nodes)) == []


def test_what_goes_by_itself_needs_nobody():
    nodes = [work("n1", state="unproven"), work("n2", version="0.2.0"), work("n3"), *well(5)[3:]]
    assert told(seen(*nodes)) == [
        (NONE, "n1 is comparing copies with the others"),
        (NONE, "Nodes run different versions: 0.1.0 and 0.2.0"),
    ]


def test_a_node_alone_is_well_and_told_what_that_means():
    cluster = seen(work("n1"))
    assert findings(cluster) == []
    assert headline(cluster, [])[2] == "1 of 1 node up. If n1 dies, nobody is left"
