"""What the eviction job deletes, and what it must leave, for each kind of value."""

import pytest

from kvnode.core.jobs.eviction.removal import PARTS_DELAY_US
from kvnode.core.messages.background import EvictKeys, Victim
from kvnode.core.messages.events import ReplicaWrite
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.conditional import Action, Condition
from tests.support.core.cluster import nothing
from tests.support.core.conditional import call
from tests.unit.core.builders import SECOND_US
from tests.unit.core.jobs.eviction.caches import (
    KEY,
    VALUE,
    cache,
    create_hash,
    figures,
    fill,
    has,
    increment,
    key,
    lower_limit,
    sizes,
    stored_parts,
    upload,
    write,
)

PARTS_DELAY_S = PARTS_DELAY_US / SECOND_US


def stored_fields(cluster):
    """Return the fields below 10 of the hash at KEY for which any node stores a value."""
    return [each for each in range(10) if has(cluster, key(b"k", MEMBER_MARK + b"h%d" % each))]


def lose_writes_to(cluster, node):
    cluster.drops = lambda _, receiver, message: receiver == node and type(message) is ReplicaWrite


@pytest.mark.parametrize("is_read", [False, True])
def test_a_replica_evicts_without_its_leader_unless_the_key_is_read_while_it_waits(is_read):
    cluster = cache()
    cluster.put(KEY, VALUE)
    cluster.advance(0.01)
    fill(cluster, [0])
    cluster.drops = lambda _s, _r, message: type(message) is EvictKeys
    lower_limit(cluster, 150, cluster.replicas(KEY)[1])
    assert has(cluster, KEY)
    if is_read:
        cluster.get(KEY)
    cluster.advance(6)
    assert (has(cluster, KEY), has(cluster, key(0))) == (is_read, not is_read)


def test_a_key_that_is_rewritten_after_it_was_sampled_outlives_an_older_key():
    cluster = cache()
    fill(cluster, range(2))
    cluster.holds_tasks = True
    lower_limit(cluster, 150)
    assert any(key(0) in resume.keys for _, resume in cluster.resumes)
    cluster.put(key(0), VALUE.upper())
    cluster.holds_tasks = False
    cluster.advance(1)
    assert [cluster.get(key(each)).value for each in range(2)] == [VALUE.upper(), None]


def test_a_sequence_survives_both_the_size_limit_and_a_peers_request_to_evict_it():
    cluster = cache(1)
    leader, peer, _ = cluster.replicas(KEY)
    call(cluster, Action.ADD, amount=41, key=KEY)
    cluster.advance(0.1)
    cluster.receive(peer, leader, EvictKeys((Victim(KEY, cluster.wall_ms, 3),)))
    cluster.advance(0.1)
    assert call(cluster, Action.ADD, amount=1, key=KEY).value == b"42"


def test_a_counter_is_not_evicted_by_a_replica_that_has_missed_its_latest_increment():
    cluster = cache()
    leader, peer, _ = cluster.replicas(KEY)
    increment(cluster, KEY)
    sampled_ms = cluster.wall_ms
    cluster.advance(0.1)
    cluster.disconnect(leader)
    increment(cluster, KEY, to=peer)
    cluster.connect(leader)
    cluster.receive(peer, leader, EvictKeys((Victim(KEY, sampled_ms, 2),)))
    cluster.advance(2)
    assert cluster.get(KEY).value == b"10"


def test_the_eviction_of_a_conditional_write_loses_to_a_later_one_and_is_not_counted():
    cluster = cache()
    leader, peer, _ = cluster.replicas(KEY)
    call(cluster, Action.PUT, Condition.ABSENT, b"old", key=KEY)
    cluster.advance(0.1)
    cluster.disconnect(leader)
    call(cluster, Action.PUT, Condition.PRESENT, b"new", key=KEY, to=peer)
    cluster.connect(leader)
    cluster.advance(0.1)
    cluster.receive(peer, leader, EvictKeys((Victim(KEY, cluster.wall_ms, 4),)))
    cluster.advance(2)
    assert cluster.get(KEY).value == b"new"
    assert sum(figures(cluster, "evictions")) == 0


def test_an_entry_of_a_collection_is_evicted_without_the_newer_entries():
    cluster = cache(150)
    entries = [key(b"c", name) for name in (b"a", b"b")]
    for entry in entries:
        write(cluster, Put(VALUE), entry)
    cluster.advance(0.1)
    assert [has(cluster, entry) for entry in entries] == [False, True]


def test_a_hash_counts_with_its_fields_and_is_evicted_with_all_of_them():
    cluster = cache(1_200)
    create_hash(cluster, range(10))
    cluster.advance(0.1)
    assert len(stored_fields(cluster)) == 10
    write(cluster, Put(VALUE), *map(key, range(3)))
    cluster.advance(0.5)
    assert (has(cluster, KEY), stored_fields(cluster)) == (False, [])
    assert sizes(cluster) == [300] * 3


def test_a_hash_that_is_deleted_and_created_again_loses_only_its_old_fields():
    cluster = cache(2_000)
    create_hash(cluster, range(8))
    write(cluster, Delete(), KEY)
    create_hash(cluster, [0, 9])
    cluster.advance(0.5)
    assert stored_fields(cluster) == [0, 9]


def test_the_fields_of_an_expired_hash_are_deleted_when_it_expires_and_no_earlier():
    cluster = cache(2_000)
    create_hash(cluster, range(5), ttl_ms=500)
    cluster.advance(0.4)
    assert len(stored_fields(cluster)) == 5
    cluster.advance(0.6)
    assert (has(cluster, KEY), stored_fields(cluster)) == (False, [])


def test_the_parts_of_a_deleted_value_stay_for_the_reads_in_progress_and_then_go():
    cluster = cache()
    cluster.put(KEY, upload(cluster, parts=2))
    write(cluster, Delete(), KEY)
    cluster.advance(0.9 * PARTS_DELAY_S)
    assert stored_parts(cluster) == [3] * 3
    cluster.advance(5)
    assert stored_parts(cluster) == [0] * 3


def test_a_replica_that_has_missed_the_return_of_a_manifest_does_not_delete_its_parts():
    cluster = cache()
    leader, peer, _ = cluster.replicas(KEY)
    cluster.put(KEY, manifest := upload(cluster, parts=2))
    write(cluster, Delete(), KEY)
    cluster.advance(0.1)
    lose_writes_to(cluster, leader)
    cluster.put(KEY, manifest, to=peer)
    cluster.drops = nothing
    cluster.advance(5)
    assert (cluster.get(KEY).value, stored_parts(cluster)) == (manifest, [3] * 3)


def test_an_expired_manifest_is_deleted_with_its_parts_so_that_no_late_touch_renews_it():
    cluster = cache()
    write(cluster, Put(upload(cluster, parts=2), cluster.wall_ms + 500), KEY)
    cluster.advance(0.6 + 3 * PARTS_DELAY_S)
    assert stored_parts(cluster) == [0] * 3
    for node in cluster.running:
        assert all(version.is_tombstone for version in cluster[node].record(KEY).versions)
