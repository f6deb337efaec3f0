"""The peers' feature levels."""

from kvnode.core.ring.features import FeatureLevel, PeerLevels
from tests.unit.core.builders import topology

MEMBERS = topology(3).members


def test_peer_lacks_a_new_feature_until_it_announces_the_level():
    levels = PeerLevels(1)
    assert levels.lacking(FeatureLevel.V0_8, MEMBERS) == []
    assert levels.lacking(FeatureLevel.V0_9, MEMBERS) == ["n2", "n3"]
    levels.record(2, FeatureLevel.V0_9)
    assert levels.lacking(FeatureLevel.V0_9, MEMBERS) == ["n3"]


def test_downgrade_lowers_the_level():
    levels = PeerLevels(1)
    levels.record(2, FeatureLevel.V0_9)
    levels.record(2, FeatureLevel.V0_8)
    assert not levels.supports(2, FeatureLevel.V0_9)
