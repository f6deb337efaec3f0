"""`kvnode recover` after three of five nodes, or half of all disks, are permanently lost."""

from __future__ import annotations

from collections.abc import Callable
from shutil import rmtree

import pytest

import kvclient
from kvclient._transport import topology_change
from tests.support.processes.cluster_state import members
from tests.support.processes.nodes import Nodes, until

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(300)]


def test_recover_lets_two_surviving_nodes_of_five_continue(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster(5)
    with nodes.client("n1") as db:
        db.put_many(dict.fromkeys(KEYS, b"before"), w=3)
        for node in ("n3", "n4", "n5"):
            nodes.kill(node)
        status, printed = nodes.run("recover", "--lost", "n2,n3,n4", "--yes")
        assert (status, "n2 is reachable, so it is not lost" in printed) == (2, True), printed
        status, printed = nodes.run("recover", "--lost", "n3,n4,n5", "--yes")
        assert status == 0, printed
        assert "Writes that only n3, n4 and n5 held" in printed
        until(lambda: members(nodes) == {"n1": "up", "n2": "up"}, what="two members that are up")
        found = db.get_many(KEYS)
        assert 200 < found.count(b"before") < len(KEYS)
        db.put_many(dict.fromkeys(KEYS, b"after"))
        db.create_keyspace("carts")
        assert db.get_many(KEYS) == [b"after"] * len(KEYS)
        nodes.local.start(["n3"])
        until(lambda: nodes.node("n3").process() is None, what="the end of who was given up")
        assert db.get_many(KEYS) == [b"after"] * len(KEYS)


@pytest.mark.long
def test_recover_lets_nodes_that_lost_their_disks_vote_again(cluster, monkeypatch):
    # A request that is sent just before the deadline may get no response, which would leave the
    # result uncertain. The client therefore sends only one.
    monkeypatch.setattr(topology_change, "STAGGER_S", 3.0)
    monkeypatch.setattr(topology_change, "LAST_S", 1.0)
    nodes = cluster(4)
    with nodes.client("n1") as db:
        db.put_many(dict.fromkeys(KEYS, b"v"))
        status, printed = nodes.run("recover", "--yes")
        assert (status, "a majority of the members remains" in printed) == (2, True), printed
        for node in ("n3", "n4"):
            nodes.kill(node)
            rmtree(nodes.store(node))
        nodes.start("n3", "n4")
        with pytest.raises(kvclient.Unavailable, match="run `kvnode recover`"):
            db.create_keyspace("carts", timeout=3)
        status, printed = nodes.run("recover", "--yes")
        assert status == 0, printed
        until(lambda: members(nodes) == dict.fromkeys(nodes.ids, "up"), what="catching up")
        db.create_keyspace("carts")


@pytest.mark.long
def test_every_report_names_recover_after_one_of_two_members_lost_its_disk(cluster):
    nodes = cluster()
    with nodes.client("n2") as db:
        first = db.next_number("orders")
        nodes.kill("n3")
        assert nodes.run("remove", "n3", "--lost", "--yes")[0] == 0
        nodes.kill("n1")
        rmtree(nodes.store("n1"))
        nodes.start("n1")
        status, printed = nodes.run("wait-converged")
        assert status == 0, printed
        assert "`kvnode recover`" in printed
        assert "only 2 of its 3 replicas" in printed
        printed = nodes.run("status")[1]
        assert ("`kvnode recover`" in printed, "No action" in printed) == (True, False), printed
        for number in range(6):  # Each member is the first replica of some of these keys.
            with pytest.raises(kvclient.Unavailable, match="`kvnode recover`"):
                db.next_number(f"orders{number or ''}", timeout=2)

        assert nodes.run("recover", "--yes")[0] == 0
        assert db.next_number("orders") == first + 1
        assert "recover" not in nodes.run("status")[1]


@pytest.mark.long
def test_dead_node_is_not_removed_while_a_wiped_one_needs_its_data(cluster):
    nodes = cluster(4)
    with nodes.client("n2") as db:
        db.create_keyspace("pairs", n=2)
        pairs = db.keyspace("pairs")
        pairs.put_many(dict.fromkeys(KEYS, b"v"))
        nodes.kill("n3")
        nodes.kill("n1")
        rmtree(nodes.store("n1"))
        nodes.start("n1")
        until(lambda: "no read quorum" in nodes.run("status")[1], what="the lost quorum")
        status, printed = nodes.run("remove", "n3", "--lost", "--yes")
        assert (status, "n1 may be missing data" in printed) == (2, True), printed
        assert "writes to default and pairs," in printed
        assert "`kvnode recover --lost n3`" in nodes.run("recover", "--yes")[1]
        assert "Writes that only n3 held" in nodes.run("plan", "recover", "--lost", "n3")[1]

        nodes.start("n3")
        assert nodes.run("wait-converged")[0] == 0
        assert pairs.get_many(KEYS) == [b"v"] * len(KEYS)
