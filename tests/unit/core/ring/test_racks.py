"""Racks that default to hosts, and the check for partitions that depend on one machine."""

from __future__ import annotations

import shlex
from dataclasses import replace

import pytest

from kvnode.core.ring.changes import AddNode, RemoveNode, ReplaceNode, SetNode, changed
from kvnode.core.ring.racks import NO_RACK, host_of
from kvnode.core.ring.shared_hosts import shared_hosts
from kvnode.core.ring.types import Consistency
from kvnode.runtime.peers.addresses import AddressBook
from kvnode.runtime.settings import config
from kvnode.runtime.settings.ignored import ignored_settings
from tests.unit.core.ring.hosts import cluster, racks, settings


def fewest_hosts(topology):
    hosts = {member.number: host_of(member.address) for member in topology.members}
    return min(len({hosts[node] for node in owners}) for owners in topology.target_lists())


def corrected(topology):
    (command,) = shared_hosts(topology).commands
    parts = map(shlex.split, command.split(" and "))
    return changed(topology, [SetNode(node, rack=rack) for _, node, _, rack in parts], b"id")


REGIONS = "[region.eu]\n[region.us]\n"
TWO_REGIONS = " ".join(
    f"{h}@{r}" for r, hosts in (("eu", "aabbcc"), ("us", "ddeeff")) for h in hosts
)


@pytest.mark.parametrize(
    ("nodes", "extra", "hosts"),
    [
        ("a a b b c c", "", 3),
        ("a A. b B c c", "", 3),
        ("a a a a a a b c", "", 3),
        ("a a a b b b", "", 2),
        ("a/x a b b c c", "", 3),
        ("[2001:db8::1] [2001:DB8:0::1] [2001:db8::2] [2001:db8::2] c c", "", 3),
        (TWO_REGIONS, REGIONS, 6),
    ],
)
def test_a_new_cluster_spreads_over_hosts_and_an_older_one_is_told_how(nodes, extra, hosts):
    new, old = cluster(nodes, extra), cluster(nodes, extra, is_new=False)
    assert fewest_hosts(new) == hosts
    assert shared_hosts(new) is None
    if extra:
        old = replace(old, keyspaces=(replace(old.keyspaces[0], consistency=Consistency.LOCAL),))
    fixed = corrected(old)
    assert fewest_hosts(old) < fewest_hosts(fixed) == hosts
    assert racks(fixed) == racks(new)
    assert shared_hosts(fixed) is None
    assert [*ignored_settings(settings(nodes, extra), fixed)] == [] or extra


def test_a_cluster_on_one_host_has_no_racks():
    nodes = "127.0.0.1 localhost [::1] LOCALHOST 127.0.0.1"
    assert cluster(nodes) == cluster(nodes, is_new=False)
    assert shared_hosts(cluster(nodes)) is None


def test_long_host_names_give_distinct_valid_racks():
    nodes = " ".join(f"{'é' * 40}.{number}.example" for number in range(3))
    topology = cluster(nodes)
    assert len({member.rack for member in topology.members}) == 3
    assert config.parse(config.render(config.settings_now(topology)))


@pytest.mark.parametrize(
    ("nodes", "extra"),
    [
        ("a b c d e", ""),
        ("a a b", ""),
        ("a/x a/x b/y b/y c/z c/z", "[keyspace.default]\nw = 1\n"),
    ],
)
def test_the_check_passes_if_no_placement_is_better(nodes, extra):
    assert shared_hosts(cluster(nodes, extra, is_new=False)) is None


@pytest.mark.parametrize("nodes", ["a/x a/y b/x b/y c/x c/y", "a/x a/x b/x b/x c/y c/y"])
def test_the_check_corrects_given_racks_that_leave_a_quorum_on_one_host(nodes):
    assert fewest_hosts(corrected(cluster(nodes))) == 3


def test_the_check_restarts_a_correction_that_was_cancelled():
    stuck = replace(cluster("a a b b c c", is_new=False), members=cluster("a a b b c c").members)
    assert fewest_hosts(corrected(stuck)) == 3
    assert shared_hosts(replace(stuck, is_paused=True)).commands[-1] == "transfers --resume"


@pytest.mark.parametrize(
    ("nodes", "is_new", "host", "rack"),
    [
        ("a a b b c c", True, "D", "d"),
        ("a a b b c c", True, "a", "a"),
        ("a/x a/x b b c c", True, "a", "x"),
        ("a/x b/y c/z", True, "d", "d"),
        ("a a b b c c", False, "d", NO_RACK),
        ("a a a", True, "b", NO_RACK),
        ("a/x a/y a/z", True, "a", NO_RACK),
    ],
)
def test_an_added_node_gets_the_default_of_its_cluster(nodes, is_new, host, rack):
    after = changed(cluster(nodes, is_new=is_new), [AddNode("new", f"{host}:1", NO_RACK)], b"id")
    assert after.member("new").rack == rack


def test_a_node_that_is_added_after_the_correction_gets_its_host():
    fixed = corrected(cluster("a a b b c c", is_new=False))
    changes = [RemoveNode("n1"), AddNode("new", "d:1", NO_RACK)]
    assert changed(fixed, changes, b"id").member("new").rack == "d"


def test_a_replacement_gets_its_own_host_unless_the_rack_was_given():
    after = changed(cluster("a a b b c c"), [ReplaceNode("n1", "new", "b:1")], b"id")
    assert (after.member("new").rack, fewest_hosts(after)) == ("b", 3)
    after = changed(cluster("a/x b/y c/z"), [ReplaceNode("n1", "new", "d:1")], b"id")
    assert after.member("new").rack == "x"


def test_replacing_a_node_that_is_alone_on_its_host_moves_no_other_replica():
    before = cluster("a b c d e f g")
    after = changed(before, [ReplaceNode("n1", "new", "h:1")], b"id")
    renamed = [tuple(8 if node == 1 else node for node in row) for row in before.owner_numbers]
    assert [*after.target_lists()] == renamed


def moved(topology, **addresses):
    """Return the topology after n1 has registered the address in an edited cluster.toml."""
    book = AddressBook("n1", {each.id: each.address for each in topology.members} | addresses)
    moves, new = book.moves(topology), book.new_racks(topology)
    return changed(topology, [SetNode(x, moves.get(x), new.get(x)) for x in moves | new], b"id")


def test_a_machine_that_gets_another_address_moves_no_replica():
    before = cluster("a a b b c c")
    after = moved(before, n1="z:1", n2="z:2")
    assert racks(after) == "z z b b c c"
    assert [*after.target_lists()] == [*before.owner_numbers]


def test_a_node_that_moves_to_another_machine_joins_its_rack():
    after = moved(cluster("a a b b c c"), n1="b:1")
    assert (racks(after), fewest_hosts(after)) == ("b a b b c c", 3)
    assert racks(moved(cluster("a/x b/y c/z"), n1="d:1")) == "x y z"
