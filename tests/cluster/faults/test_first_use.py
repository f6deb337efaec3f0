"""The first use of each feature in a new cluster works with any one node out of order."""

import pytest

from kvclient.testing import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

KEYS = [f"key:{number}" for number in range(8)]


def wipe(cluster):
    cluster.kill("n1")
    cluster.wipe("n1")
    cluster.revive("n1")


def kill_before_restarts(cluster):
    cluster.kill("n1")
    cluster.restart("n2", "n3")


FAULTS = {
    "isolated": lambda cluster: cluster.isolate("n1"),
    "killed": lambda cluster: cluster.kill("n1"),
    "killed before restarts": kill_before_restarts,
    "paused": lambda cluster: cluster.pause("n1"),
    "wiped": wipe,
    "stalled disk": lambda cluster: cluster.stall_disk("n1"),
    "wrong clock": lambda cluster: cluster.skew("n1", 600_000),
}


def use_conditional_calls(db):
    for key in KEYS:
        db.put_if(f"if:{key}", b"v", absent=True)
    assert db.next_number("sequence") >= 1


def use_keyspaces(db):
    db.create_keyspace("cache", feed=3_600, max_bytes=10**7)
    db.keyspace("cache").put("key", b"v")
    db.drop_keyspace("cache")


def use_other_features(db):
    db.put_many(dict.fromkeys(KEYS, b"v"))
    for key in KEYS:
        assert db.touch(key, ttl=600)
        assert db.incr(f"count:{key}") == 1
    assert db.count(prefix="key:") == len(KEYS)


@pytest.mark.parametrize("fault", long_except(FAULTS, "isolated"))
@pytest.mark.parametrize(
    "first", long_except([use_conditional_calls, use_keyspaces], use_conditional_calls)
)
def test_first_use_works_with_one_node_out_of_order(first, fault):
    with Cluster(3) as cluster, cluster.client(timeout=20) as db:
        FAULTS[fault](cluster)
        for use in dict.fromkeys((first, use_conditional_calls, use_keyspaces, use_other_features)):
            use(db)
