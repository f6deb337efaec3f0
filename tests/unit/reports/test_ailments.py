"""Which node the reports of slow links are attributed to."""

from __future__ import annotations

from kvnode.reports import ailments, reachability
from kvproto.kv_pb2 import Ailment, PeerStatus, Status


def slow_to(node, *peers):
    return Status(node=node, ailments=[Ailment(kind="slow_link", peer=peer) for peer in peers])


def described(*statuses):
    return [each.what for each in ailments.describe(statuses)]


def test_slow_links_are_attributed_to_the_node_that_they_share():
    assert described(slow_to("n1", "n3"), slow_to("n2", "n3"), slow_to("n3", "n1")) == [
        "n3 has a slow or lossy connection to n1 and n2"
    ]


def test_the_links_of_a_starved_node_are_not_blamed():
    starved = Status(node="n3", ailments=[Ailment(kind="starved", text="is starved")])
    assert described(slow_to("n1", "n3"), slow_to("n2", "n3"), starved) == ["n3 is starved"]


def test_an_ailment_of_a_later_release_is_shown():
    assert described(Status(node="n1", ailments=[Ailment(kind="new", text="is ill")])) == [
        "n1 is ill"
    ]


def test_a_stalling_disk_is_not_reported_as_a_network_fault_or_as_catching_up():
    def status(node, **peers):
        seen = [PeerStatus(node=peer, state=state) for peer, state in peers.items()]
        return Status(node=node, state="up", peers=seen)

    sick = status("n2", n1="up", n3="up")
    sick.ailments.add(kind="stalling_disk", text="stalls")
    sick.ailments.add(kind="catching_up", text="is catching up")
    sick.ailments.add(kind="slow_link", peer="n1")
    one = status("n1", n2="down", n3="up")
    assert described(one, sick) == ["n2 stalls"]
    avoided = reachability.isolated([one, sick, status("n3", n1="up", n2="down")])
    assert avoided == {"n2": reachability.AVOIDED}
    assert not list(reachability.broken_links([one, sick, status("n3", n1="up", n2="up")]))
