"""Tests of the findings and the headline at the top of the web UI."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.ring.changes import AddNode, Recover, RemoveNode, changed
from kvnode.core.ring.headroom import ReplicaOverlap
from kvnode.core.ring.membership import SteerTransfers, TransferAction
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import VACANT
from kvnode.runtime.admin.web_ui.findings import Urgency, findings, headline
from kvnode.runtime.admin.web_ui.snapshot import DOWN, SILENT, ClusterSnapshot
from tests.support.core.topologies import born, settled
from tests.unit.core.builders import DEFAULT, topology
from tests.unit.runtime.admin.web_ui.builders import add_operations, snapshot, work

NOW, SOON, NONE = Urgency


def summaries(cluster: ClusterSnapshot) -> list[tuple[Urgency, str]]:
    return [(each.urgency, each.what) for each in findings(cluster)]


def healthy(count: int = 5) -> list:
    return [work(f"n{number}") for number in range(1, count + 1)]


def test_healthy_cluster_has_no_findings():
    cluster = snapshot(*healthy())
    assert findings(cluster) == []
    urgency, title, text = headline(cluster, [])
    assert (urgency, title) == (NONE, "Healthy")
    assert text == "5 of 5 nodes up. The cluster can tolerate the failure of any one node."


def test_one_node_down_is_a_warning_with_the_start_command():
    cluster = snapshot(*healthy(4), DOWN)
    (found,) = findings(cluster)
    assert found.urgency is SOON
    assert found.what == "n5 is down"
    assert "Other replicas are serving its keys" in found.todo
    assert "`kvnode start n5`" in found.todo
    assert "Only if its disk is permanently lost" in found.todo
    urgency, title, text = headline(cluster, [found])
    assert (urgency, title) == (SOON, "Available, with 1 warning")
    assert text == "4 of 5 nodes up. One more node failure can make some keys unavailable."


def test_advice_for_a_remote_node_names_its_machine():
    known = with_addresses(topology(5), [f"10.0.0.{number}:7001" for number in range(1, 6)])
    (found,) = findings(snapshot(*healthy(4), DOWN, known=known))
    assert "on its machine, 10.0.0.5" in found.todo


def test_cluster_with_no_node_for_a_lost_replica_is_not_called_healthy():
    two = topology(2, keyspaces=[DEFAULT])
    known = replace(two, owner_numbers=tuple((*row, VACANT) for row in two.owner_numbers))
    cluster = snapshot(*healthy(2), known=known)
    assert summaries(cluster) == [(SOON, "Too few nodes to hold all replicas of 16 partitions")]


def test_missing_replicas_that_a_member_could_hold_need_no_further_node():
    few = settled(born(3), RemoveNode("n3", lost=True))
    joining = changed(few, [AddNode("n4", "a:4")], b"")
    responses = {each.number: work(each.id) for each in joining.members}
    for action, advice in (("RESUME", "creating"), ("PAUSE", "--resume"), ("CANCEL", "--resume")):
        known = changed(joining, [SteerTransfers(TransferAction[action])], b"")
        (found,) = findings(ClusterSnapshot(known, responses, ReplicaOverlap.of(known)))
        assert (found.urgency, advice in found.todo) == (SOON, True), found


def test_node_that_waits_for_a_recovery_is_not_called_catching_up():
    lost_vote = {"kind": "lost_vote", "text": "has lost its vote"}
    wiped = work("n1", state="unproven", ailments=[lost_vote])
    (found,) = findings(snapshot(wiped, *healthy(3)[1:]))
    assert (found.urgency, "`kvnode recover`" in found.todo) == (SOON, True)


def with_addresses(known: Topology, addresses: list[str]) -> Topology:
    pairs = zip(known.members, addresses, strict=True)
    return replace(known, members=tuple(replace(each, address=at) for each, at in pairs))


def test_unavailable_partitions_are_listed_first_with_the_missing_nodes():
    cluster = snapshot(work("n1"), DOWN, SILENT)
    first, *others = findings(cluster)
    assert first.urgency is NOW
    assert first.what == "16 of 16 partitions have no read quorum"
    assert "Bring back n2 and n3" in first.todo
    assert {each.urgency for each in others} == {SOON}
    assert headline(cluster, [first, *others])[1] == "Keys are unavailable"


def test_unproven_replicas_do_not_count_towards_a_read_quorum():
    wiped = work("n1", state="unproven", unproven=[0, 1, 2])
    assert snapshot(wiped, *healthy(3)[1:]).unavailable == 0
    first = findings(snapshot(wiped, work("n2"), DOWN))[0]
    assert (first.what, "n3" in first.todo) == ("3 of 16 partitions have no read quorum", True)
    first = findings(snapshot(wiped, work("n2", state="unproven", unproven=[2, 3]), work("n3")))[0]
    assert (first.what[:7], "caught up" in first.todo) == ("1 of 16", True)


def test_quorum_that_a_pause_withholds_needs_no_further_node():
    few = settled(born(3), Recover(("n2", "n3")))
    known = changed(few, [AddNode("n4", "a:4"), SteerTransfers(TransferAction.PAUSE)], b"")
    responses = {each.number: work(each.id) for each in known.members}
    first = findings(ClusterSnapshot(known, responses, ReplicaOverlap.of(known)))[0]
    assert (first.urgency, "--resume" in first.todo) == (NOW, True)


def test_without_a_majority_the_advice_for_lost_nodes_is_a_recovery():
    _, *down = findings(snapshot(work("n1"), DOWN, DOWN))
    assert ["`kvnode recover --lost n2,n3`" in each.todo for each in down] == [True, True]


def test_unavailable_requests_are_blamed_on_a_node_that_is_down():
    responses = healthy(2)
    add_operations(responses[0], "get", "unavailable", {1_000: 100})
    assert "Start the nodes" in findings(snapshot(*responses, DOWN))[0].todo


def test_nothing_claims_that_keys_are_served_while_partitions_lack_a_quorum():
    cluster = snapshot(*healthy(3), DOWN, DOWN)
    found = findings(cluster)
    assert 0 < cluster.unavailable < 16
    assert [each.what for each in found[1:]] == ["n4 is down", "n5 is down"]
    assert not any("serving" in each.todo for each in found)
    assert headline(cluster, found) == (NOW, "Keys are unavailable", "3 of 5 nodes up.")


@pytest.mark.parametrize(
    ("outcome", "what", "todo"),
    [
        ("overloaded", "mostly with 'overloaded'", "Add nodes"),
        ("storage_full", "mostly with 'storage full'", "larger disks"),
        ("unavailable", "mostly with 'unavailable'", "No node is down"),
    ],
)
def test_failing_operations_are_reported_with_the_most_frequent_error(
    outcome: str, what: str, todo: str
):
    nodes = healthy()
    add_operations(nodes[0], "get", "ok", {1_000: 95})
    add_operations(nodes[1], "put", outcome, {1_000: 5})
    first = findings(snapshot(*nodes))[0]
    assert (first.urgency, first.what) == (NOW, f"5% of operations are failing, {what}")
    assert todo in first.todo


def test_invalid_requests_do_not_count_as_cluster_failures():
    nodes = healthy()
    add_operations(nodes[0], "get", "invalid_request", {1_000: 95})
    assert findings(snapshot(*nodes)) == []


def test_low_headroom_advises_adding_nodes():
    nodes = [work(f"n{number}", busy=0.6) for number in range(1, 4)]
    (found,) = findings(snapshot(*nodes))
    assert found.urgency is SOON
    assert found.what == "Low headroom: if n1 fails, the load on n2 will be 90%"
    assert "kvnode add" in found.todo


def test_nodes_that_reject_requests_or_lack_disk_or_memory_are_reported():
    refusing = work("n1", state="refusing", why="its clock is off")
    full = work("n2", free_bytes=10**7)
    tight = work("n3")
    tight.free_memory_bytes = 10**6
    found = summaries(snapshot(refusing, full, tight, work("n4"), work("n5")))
    assert found == [
        (SOON, "n1 is rejecting requests: its clock is off"),
        (SOON, "n2 has only 10.0 MB of free storage"),
        (SOON, "The machine or container of n3 has only 1.0 MB of free memory"),
    ]


def test_a_node_is_reported_before_it_reaches_its_reserve():
    nodes = healthy()
    for node, free in zip(nodes, (30, 40), strict=False):
        node.status.bytes, node.status.free_bytes = (100 - free) * 10**6, free * 10**6
        node.status.reserve_bytes = 25 * 10**6
    assert summaries(snapshot(*nodes)) == [
        (SOON, "n1 has only 5.0 MB of free storage above its reserve of 25.0 MB")
    ]


def test_certificate_that_expires_within_two_weeks_is_reported():
    nodes = healthy()
    nodes[0].certificate_s, nodes[1].certificate_s = 30 * 86_400, 9 * 86_400 + 5
    assert summaries(snapshot(*nodes)) == [(SOON, "The certificate of n2 expires in 9 days")]


def test_running_node_that_all_peers_consider_down_is_reported():
    nodes = healthy()
    for at, node in enumerate(nodes[:4]):
        node.status.peers.add(node="n5", state="down")
        node.status.peers.add(node=f"n{4 - at}", state="up")
    assert summaries(snapshot(*nodes)) == [(SOON, "n5 is running, but its peers cannot reach it")]


def test_a_node_that_cannot_reach_its_peers_is_reported_instead_of_them():
    nodes = healthy()
    for number in range(1, 5):
        nodes[4].status.peers.add(node=f"n{number}", state="down")
    assert summaries(snapshot(*nodes)) == [
        (SOON, "n5 is running, but it cannot reach any other node")
    ]
    nodes[4].status.peers[0].state = "up"
    assert summaries(snapshot(*nodes)) == [(SOON, "n5 cannot reach n2, n3 and n4")]


def test_catching_up_and_mixed_versions_are_only_notices():
    nodes = [work("n1", state="unproven"), work("n2", version="0.2.0"), work("n3"), *healthy(5)[3:]]
    assert summaries(snapshot(*nodes)) == [
        (NONE, "n1 is catching up with the other replicas"),
        (NONE, "Nodes run different versions: 0.1.0 and 0.2.0"),
    ]


def test_catching_up_while_another_node_is_down_is_a_warning():
    emptied = work("n2", state="unproven")
    emptied.status.peers.add(node="n3", state="down")
    down, stuck = findings(snapshot(work("n1"), emptied, DOWN))
    assert "serving" not in down.todo
    assert stuck.urgency is SOON
    assert "without n3" in stuck.todo


def test_single_node_cluster_is_healthy_but_tolerates_no_failure():
    known = topology(1, keyspaces=[replace(DEFAULT, n=1, r=1, w=1)])
    cluster = snapshot(work("n1"), known=known)
    assert findings(cluster) == []
    assert headline(cluster, [])[2] == "1 of 1 node up. If n1 fails, no node is left."


def test_many_nodes_that_are_down_share_a_finding_and_only_the_fatal_ones_are_urgent():
    known = born(60)
    first, *others = snapshot(*healthy(60), known=known).overlap.groups
    down = {*first[:2], *(group[0] for group in others[:9])}
    responses = [DOWN if number in down else work(f"n{number}") for number in range(1, 61)]
    urgent, shared = findings(snapshot(*responses, known=known))
    assert f"Bring back n{first[0]} and n{first[1]}." in urgent.todo
    assert {*shared.what.replace(",", "").split()} >= {f"n{number}" for number in down}


def test_node_in_memory_that_cannot_finish_starting_names_the_node_that_it_needs():
    ailments = [{"kind": "catching_up", "text": "is catching up"}]
    peers = [{"node": "n3", "state": "down"}]
    empty = work("n1", state="starting", unproven_partitions=16, ailments=ailments, peers=peers)
    found = findings(snapshot(empty, work("n2"), DOWN))
    assert any("without n3" in each.todo for each in found)
    assert not any("No action" in each.todo for each in found)
