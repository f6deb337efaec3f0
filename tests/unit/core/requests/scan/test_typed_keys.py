"""A scan for items reports typed keys to a client that asks for them."""

import pytest

from kvnode.core.messages.scans import ScanDetail
from kvnode.core.requests.key_ranges import keys_of
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from tests.support.core.cluster import Cluster
from tests.support.core.scans import scan_all
from tests.unit.core.builders import DEFAULT, KEY


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_scan_for_items_returns_a_typed_key_on_request(is_wanted):
    cluster = Cluster(3)
    header = Header().create(KeyType.HASH, timestamp(cluster.wall_ms), cluster.wall_ms)
    cluster.run(cluster.write_request(Join.of(COUNTER, CounterState(header=header)), KEY))
    rows = scan_all(cluster, keys_of(DEFAULT), what=ScanDetail.ITEMS, with_typed_keys=is_wanted)
    assert [(row.key, row.value, row.key_type) for row in rows] == [
        (KEY, b"", KeyType.HASH)
    ] * is_wanted
