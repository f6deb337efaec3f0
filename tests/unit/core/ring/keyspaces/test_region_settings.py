"""Tests for creating and altering keyspaces in a cluster with several regions."""

from __future__ import annotations

import pytest

from kvnode.core.jobs.rebalance.steps import due
from kvnode.core.ring.changes import AlterKeyspace, CreateKeyspace, InvalidChange, changed
from kvnode.core.ring.topology import Consistency, Resolve
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from tests.support.core.topologies import born, born_in_regions, seen, settled, steps

TWO = born_in_regions(eu=3, us=3)
LOCAL = {"consistency": Consistency.LOCAL, "resolve": Resolve.NEWEST}


def test_the_level_changes_in_two_stages_that_wait_for_every_region():
    stages = steps(changed(TWO, [AlterKeyspace("default", LOCAL)], b""))
    assert [each.keyspaces[0].consistency for each in stages] == ["global", "local", "local"]
    assert [decode_topology(encode_topology(each)) for each in stages] == stages
    filling, handed, _ = stages
    assert due(filling, seen(filling, away=[6])) is None
    assert due(handed, seen(handed, away=[5, 6])) is None
    assert due(handed, seen(handed, away=[3, 6])) is not None


def test_a_new_keyspace_has_the_replicas_of_the_regions_and_its_level_at_once():
    now = changed(TWO, [CreateKeyspace("carts", {}), AlterKeyspace("carts", LOCAL)], b"")
    assert (now.keyspaces[1].numbers, now.altering) == ((6, 4, 4, Consistency.LOCAL), ())


def test_with_one_region_the_level_changes_at_once_and_survives_a_change_of_n():
    now = changed(born(partitions=16), [AlterKeyspace("default", LOCAL)], b"")
    assert now.altering == ()
    wider = settled(now, AlterKeyspace("default", {"n": 5}))
    assert wider.keyspaces[0].numbers == (5, 3, 3, Consistency.LOCAL)


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"n": 3}, "n cannot be 3, because the regions' replicas make it 6"),
        ({"w": 2}, "w cannot be 2"),
        ({"consistency": Consistency.LOCAL}, 'resolve must be "newest" or "siblings"'),
        ({"home": "ap"}, "home must be one of the regions"),
    ],
)
def test_settings_that_contradict_the_regions_are_refused(settings, why):
    for change in CreateKeyspace("carts", settings), AlterKeyspace("default", settings):
        with pytest.raises(InvalidChange, match=why):
            changed(TWO, [change], b"")
