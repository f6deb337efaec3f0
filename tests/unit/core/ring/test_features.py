"""The peers' feature levels."""

from dataclasses import replace

import pytest

from kvnode.core.ring.features import FeatureLevel, PeerLevels
from kvnode.runtime.settings.config import default_config, initial_topology
from kvnode.runtime.topology_codec import decode_topology, encode_topology
from tests.unit.core.builders import topology


def levels_in(founding_level):
    founded = replace(topology(3), founding_level=founding_level)
    return PeerLevels(1, lambda: founded)


@pytest.mark.parametrize("founding_level", [0, FeatureLevel.V0_9])
def test_peer_in_an_older_cluster_lacks_a_new_feature_until_it_announces_the_level(founding_level):
    levels = levels_in(founding_level)
    assert levels.lacking(FeatureLevel.V0_9) == []
    assert levels.lacking(FeatureLevel.V0_10) == ["n2", "n3"]
    levels.record(2, FeatureLevel.V0_10)
    assert levels.lacking(FeatureLevel.V0_10) == ["n3"]


def test_new_cluster_has_all_features_before_its_members_have_met():
    founded = initial_topology(default_config(3), bytes(16))
    stored = decode_topology(encode_topology(founded.with_members(founded.members)))
    assert PeerLevels(1, lambda: stored).lacking(max(FeatureLevel)) == []


def test_downgrade_lowers_the_level_below_the_founding_one():
    levels = levels_in(FeatureLevel.V0_10)
    levels.record(2, FeatureLevel.V0_10)
    levels.record(2, FeatureLevel.V0_9)
    assert levels.lacking(FeatureLevel.V0_10) == ["n2"]
