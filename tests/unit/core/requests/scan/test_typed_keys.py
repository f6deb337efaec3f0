"""A scan lists a typed key exactly if the key has a member."""

import pytest

from kvnode.core.messages.scans import ScanDetail
from kvnode.core.requests.key_ranges import keys_of
from kvnode.core.settings import Limits
from kvnode.core.typed_keys import MEMBER_MARK, RETURNING, KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete
from kvnode.redis.state.list_entries import Claim, Destination
from tests.support.core.cluster import Cluster
from tests.support.core.scans import scan_all, scan_page
from tests.unit.core.builders import DEFAULT, KEY


def create(cluster, key_type=KeyType.HASH, cleared=0):
    header = Header(cleared).create(key_type, timestamp(cluster.wall_ms), cluster.wall_ms)
    cluster.run(cluster.write_request(Join.of(COUNTER, CounterState(header=header)), KEY))


def member(name, key_type=KeyType.HASH):
    return KEY + MEMBER_MARK + key_type.letter + name


def listed(cluster):
    """Return the keys of a scan, after checking that a count and a scan for items agree."""
    keys = [row.key for row in scan_all(cluster, keys_of(DEFAULT), what=ScanDetail.KEYS)]
    items = scan_all(cluster, keys_of(DEFAULT), what=ScanDetail.ITEMS, with_typed_keys=True)
    scan_page(cluster, keys_of(DEFAULT), what=ScanDetail.COUNT)
    assert ([row.key for row in items], cluster.pages.pop().total) == (keys, len(keys))
    return keys


@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_scan_for_items_returns_a_typed_key_on_request(is_wanted):
    cluster = Cluster(3)
    create(cluster)
    cluster.put(member(b"f"), b"v")
    rows = scan_all(cluster, keys_of(DEFAULT), what=ScanDetail.ITEMS, with_typed_keys=is_wanted)
    assert [(row.key, row.value, row.key_type) for row in rows] == [
        (KEY, b"", KeyType.HASH)
    ] * is_wanted


def test_an_emptied_key_is_not_listed_but_keeps_its_records_and_takes_a_new_member():
    cluster = Cluster(3)
    create(cluster)
    cluster.put(member(b"f"), b"v")
    cluster.run(cluster.write_request(Delete(), member(b"f")))
    everything = keys_of(DEFAULT, is_plain=False)
    records = scan_all(cluster, everything, what=ScanDetail.RECORDS)
    assert [row.key for row in records] == [KEY, member(b"f")]
    assert listed(cluster) == []
    assert scan_all(cluster, everything, what=ScanDetail.RECORDS) == records
    cluster.put(member(b"g"), b"v")
    assert listed(cluster) == [KEY]


def test_deleted_members_and_those_of_another_type_do_not_count():
    cluster = Cluster(3)
    for number in range(40):
        cluster.put(member(b"%d" % number), b"v")
    cleared = timestamp(cluster.wall_ms + 1)
    cluster.advance(1)
    create(cluster, cleared=cleared)
    cluster.put(member(b"m", KeyType.SET), b"v")
    assert listed(cluster) == []
    cluster.put(member(b"last"), b"v")
    assert listed(cluster) == [KEY]


@pytest.mark.parametrize(
    ("command", "destination", "is_requeued"),
    [
        (b"c" * 12, None, True),
        (RETURNING, None, True),
        (b"c" * 12, Destination(b"other", b"l1", 1), False),
    ],
)
def test_a_claimed_item_counts_only_once_it_is_due_to_return(command, destination, is_requeued):
    cluster = Cluster(3)
    create(cluster, KeyType.LIST)
    claim = Claim(command, b"item", timestamp(cluster.wall_ms), destination)
    cluster.put(member(b"1", KeyType.LIST), claim.encoded())
    assert listed(cluster) == []
    cluster.advance(Limits().pop_in_doubt_ms / 1_000 + 1)
    assert listed(cluster) == [KEY] * is_requeued
