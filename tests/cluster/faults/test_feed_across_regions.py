"""The feed of a keyspace at the level `each` accounts for writes at every level."""

from __future__ import annotations

import pytest

import kvclient
from kvclient.testing import Cluster
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SETTINGS = '[keyspace.default]\nconsistency = "each"\nresolve = "newest"\nfeed = 3600\n'


def test_a_consumer_has_not_caught_up_while_the_region_with_a_write_is_down():
    keys = {b"%d" % number for number in range(scaled(10, soak=100))}
    eu = ("n1", "n2", "n3")
    with Cluster(regions={"eu": 3, "us": 2}, settings=SETTINGS) as cluster:
        with cluster.client(region="eu", timeout=30) as db:
            cursor = db.changes().cursor
            cluster.cut_region("us")
            db.put_many(dict.fromkeys(keys, b"value"), consistency="local")
        cluster.kill(*eu)
        cluster.heal()
        with cluster.client(region="us", timeout=30) as db:
            with pytest.raises(kvclient.Unavailable):
                db.changes(cursor, timeout=3)
            cluster.start(*eu)
            cluster.wait_linked()
            delivered, page = set(), None
            while page is None or not page.caught_up:
                page = db.changes(cursor)
                cursor = page.cursor
                delivered |= {change.key for change in page.changes}
        assert delivered == keys
