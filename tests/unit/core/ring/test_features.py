"""Which members support a feature, according to the levels that they have announced."""

from kvnode.core.ring.features import FeatureLevel, PeerLevels
from tests.unit.core.builders import topology

MEMBERS = topology().members[:3]


def test_members_below_the_level_of_a_feature_lack_it() -> None:
    levels = PeerLevels(1)
    levels.record(2, FeatureLevel.V0_1)
    levels.record(3, FeatureLevel.V0_2)
    assert levels.lacking(FeatureLevel.COUNTERS, MEMBERS) == ["n2"]
    assert levels.lacking(FeatureLevel.ENCRYPTED_CURSORS, MEMBERS) == ["n2", "n3"]
    assert [levels.supports(node, FeatureLevel.COUNTERS) for node in (2, 3)] == [False, True]


def test_caller_chooses_the_level_of_peers_that_have_announced_none() -> None:
    levels, feature = PeerLevels(1), FeatureLevel.TOPOLOGY_CHANGES
    assert levels.lacking(feature, MEMBERS) == []
    assert levels.lacking(feature, MEMBERS, unknown=FeatureLevel.V0_1) == ["n2", "n3"]


def test_downgraded_peer_loses_its_features() -> None:
    levels = PeerLevels(1)
    levels.record(2, FeatureLevel.V0_3)
    levels.record(2, FeatureLevel.V0_1)
    assert not levels.supports(2, FeatureLevel.COUNTERS)
