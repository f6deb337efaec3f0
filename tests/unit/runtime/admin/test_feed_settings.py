"""Changes of the settings `feed` and `notify_keyspace_events`, from the request to the topology."""

import pytest

from kvnode.core.ring.changes import InvalidChange, changed
from kvnode.runtime.admin.change_codec import decode_changes
from kvproto import kv_pb2
from tests.support.core.proposals import initial_topology


def altered(topology, **settings):
    request = kv_pb2.ChangeTopologyRequest(changes=[{"set_feed": {"name": "default", **settings}}])
    return changed(topology, decode_changes(request, value_bytes=1), b"")


def test_feed_keeps_its_first_epoch_until_it_is_turned_off():
    topology = initial_topology(3)
    for feed_s, since in ((60, 2), (90, 2), (0, 0), (60, 5)):
        topology = altered(topology, feed_s=feed_s)
        assert topology.keyspace("default").feed_since == since


def test_feed_cannot_be_turned_off_while_expiries_are_announced():
    topology = altered(initial_topology(3), notify_keyspace_events="KEA")
    with pytest.raises(InvalidChange, match="needs its feed"):
        altered(topology, feed_s=0)
    assert not altered(topology, feed_s=0, notify_keyspace_events="Kg").has_feed


@pytest.mark.parametrize("settings", [{"feed_s": 1 << 63}, {"notify_keyspace_events": "K E"}])
def test_invalid_settings_are_refused(settings):
    with pytest.raises(ValueError, match="must be"):
        altered(initial_topology(3), **settings)
