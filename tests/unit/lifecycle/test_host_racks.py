"""cluster.key decides the first placement, and a stored placement survives every start."""

from __future__ import annotations

import json
import shutil

import pytest

from kvnode.lifecycle import cluster_key
from tests.unit.core.ring.hosts import cluster, racks, settings
from tests.unit.lifecycle.stores import hold_something, open_in

SIX = "a a b b c c"


def set_key(directory, *, is_new):
    """Make cluster.key look as if this release, or release 0.8.0, had created it."""
    cluster_key.create(directory)
    file = directory / cluster_key.FILE
    fields = json.loads(file.read_text())
    fields.pop("host_racks", None)
    file.write_text(json.dumps(fields | ({"host_racks": True} if is_new else {})))


def started(directory, nodes):
    opened = open_in(directory, settings(nodes))
    opened.engine.close()
    return opened.node.topology


def test_a_new_key_gives_each_node_its_host(tmp_path):
    assert racks(started(tmp_path, SIX)) == SIX


def test_an_older_cluster_keeps_its_placement_also_after_a_wipe(tmp_path):
    set_key(tmp_path, is_new=False)
    hold_something(open_in(tmp_path, settings(SIX)))
    before = cluster(SIX, is_new=False).owner_numbers
    assert started(tmp_path, SIX).owner_numbers == before
    shutil.rmtree(tmp_path / "n1")
    assert started(tmp_path, SIX).owner_numbers == before


def test_a_cluster_that_older_nodes_created_with_a_new_key_keeps_its_placement(tmp_path):
    set_key(tmp_path, is_new=False)
    hold_something(open_in(tmp_path, settings(SIX)))
    set_key(tmp_path, is_new=True)
    after, before = started(tmp_path, SIX), cluster(SIX, is_new=False)
    assert (after.members, after.owner_numbers) == (before.members, before.owner_numbers)


@pytest.mark.parametrize(
    ("before", "edited", "expected", "host"),
    [
        ("a a a", "a a a b", "default default default", "a"),
        ("a a a", "x b c", "default default default", "x"),
        (SIX, "x x b b y y", "x x b b y y", "x"),
        # Replicas must move, so the node first has to register its address.
        (SIX, "b a b b c c", SIX, "a"),
    ],
)
def test_edited_hosts_never_change_the_stored_placement(tmp_path, before, edited, expected, host):
    hold_something(open_in(tmp_path, settings(before)))
    after = started(tmp_path, edited)
    assert after.owner_numbers == cluster(before).owner_numbers
    assert (racks(after), after.members[0].address) == (expected, f"{host}:7001")
