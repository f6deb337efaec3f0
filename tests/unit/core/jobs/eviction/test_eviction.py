"""The rules of eviction, on the in-memory cluster."""

from __future__ import annotations

from dataclasses import replace
from zlib import crc32

import pytest

from kvclient._calls.lock_state import LockState
from kvnode.core.jobs.eviction import recency, sampling
from kvnode.core.jobs.eviction.removal import DELETES_PER_STEP
from kvnode.core.jobs.recount import Recount
from kvnode.core.keys import head_of
from kvnode.core.messages.background import EvictKeys, KeysUsed
from kvnode.core.messages.events import ReplicaWrite
from kvnode.core.messages.scans import KeyRange, ScanDetail
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Evict
from kvnode.core.tasks.failures import JobName
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.versions.types.table import is_absence
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Put
from kvproto.formats.conditional import Action, Condition
from kvproto.formats.reserved import LEASE_KEY_MARK, LOCK_WRITE_MARK
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.conditional import attempt, call
from tests.support.core.scans import scan_all
from tests.unit.core.builders import DEFAULT, regional_topology
from tests.unit.core.jobs.eviction.caches import (
    KEY,
    VALUE,
    cache,
    figures,
    fill,
    has,
    increment,
    key,
    lower_limit,
    sizes,
    stored_parts,
    upload,
)

slow = pytest.mark.slow
HOLDER = b"host:4711:" + b"0f" * 16


def test_the_least_recently_used_keys_are_evicted():
    cluster = cache(3_000)
    fill(cluster, range(20))
    for start in range(20, 60, 10):
        assert cluster.get(key(0)).value == VALUE
        fill(cluster, range(start, start + 10))
    assert all(2_800 <= size <= 3_000 for size in sizes(cluster))
    assert all(has(cluster, key(number)) for number in (0, *range(50, 60)))
    assert all(cluster.get(key(number)).value is None for number in range(1, 11))
    evicted = 60 - sizes(cluster)[0] // 100
    counts = [sum(figures(cluster, name)) for name in ("hits", "misses", "evictions")]
    assert counts == [4, 10, evicted]
    assert figures(cluster, "tombstones") == [evicted] * 3


def test_the_counts_of_a_dropped_keyspace_are_forgotten():
    cluster = cache(1_000)
    fill(cluster, range(20))
    cluster.get(key(0))
    cluster.get(key(19))
    names = ("hits", "misses", "evictions")
    assert all(sum(figures(cluster, name)) for name in names)
    old = cluster.topology
    keyspaces = (replace(old.keyspaces[0], name="other"),)
    cluster.install(replace(old, epoch=old.epoch + 1, keyspaces=keyspaces))
    cluster.advance(1)
    assert not any(sum(figures(cluster, name)) for name in names)


@slow
@pytest.mark.parametrize("path", ["direct", "no replica", "conditional"])
def test_a_read_counts_as_use_whichever_node_answers_it(path):
    cluster = cache(4_000, members=5)
    cluster.put(KEY, VALUE)
    cluster.put(key(b"unread"), VALUE)
    replicas = cluster.replicas(KEY)
    for start in range(0, 160, 10):
        if path == "direct":
            assert cluster.get(KEY, to=replicas[2], epoch=cluster.topology.epoch).digest
        elif path == "no replica":
            cluster.get(KEY, to=min({*cluster.running} - {*replicas}))
        else:
            call(cluster, Action.READ, key=KEY)
        fill(cluster, range(start, start + 10))
    assert has(cluster, KEY)
    assert not has(cluster, key(b"unread"))
    assert 3_200 <= max(sizes(cluster)) <= 4_000


@slow
def test_a_keyspace_without_eviction_counts_hits_but_loses_no_key():
    cluster = cache(evict=Evict.NONE)
    cluster.put(KEY, VALUE)
    cluster.get(KEY)
    lower_limit(cluster)
    assert has(cluster, KEY)
    assert sum(figures(cluster, "hits")) == 1
    assert not cluster.messages(KeysUsed)


@slow
def test_samples_that_cover_few_keys_still_evict_old_ones(monkeypatch):
    monkeypatch.setattr(sampling, "SAMPLE_KEYS", 20)
    monkeypatch.setattr(sampling, "_SCAN_RECORDS", 4)
    cluster = cache()
    fill(cluster, range(300))
    lower_limit(cluster, 15_000)
    cluster.advance(1)
    assert 14_000 <= sizes(cluster)[0] <= 15_000
    assert all(has(cluster, key(number)) for number in range(250, 300))
    assert not any(has(cluster, key(number)) for number in range(50))


@slow
@pytest.mark.parametrize("was_explicit", [False, True])
@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_write_that_the_evicting_replica_has_not_seen_survives(is_explicit, was_explicit):
    cluster = cache()
    first, second, _ = cluster.replicas(KEY)
    cluster.run(cluster.write_request(Put(b"old", is_explicit=was_explicit), KEY))
    cluster.drops = lambda _, receiver, message: (
        receiver == first and isinstance(message, ReplicaWrite)
    )
    put, seen = Put(b"new", is_explicit=is_explicit), cluster[first].record(KEY).context
    cluster.run(cluster.write_request(put, KEY, seen=seen), to=second)
    cluster.drops = nothing
    cluster.hold(lambda _, receiver, message: isinstance(message, ReplicaWrite))
    lower_limit(cluster)
    assert is_absence(cluster[first].record(KEY), cluster.wall_ms)
    lower_limit(cluster, 1_000)
    cluster.release()
    cluster.advance(0.1)
    assert sum(figures(cluster, "evictions")) == 0
    assert cluster.get(KEY, to=second).value == b"new"


@slow
@pytest.mark.parametrize("kind", ["conditional", "on one replica", "over a counter"])
def test_an_eviction_loses_to_a_missed_write_however_few_votes_that_has(kind):
    cluster = cache()
    first, second, third = cluster.replicas(KEY)
    increment(cluster, KEY) if kind == "over a counter" else cluster.put(KEY, b"old")
    cluster.advance(1)
    cluster.disconnect(first)
    if kind == "conditional":
        call(cluster, Action.PUT, Condition.PRESENT, b"new", key=KEY, to=second)
    else:
        if kind == "on one replica":
            cluster.disconnect(third)
        cluster.put(KEY, b"new", to=second, w=1)
    cluster.connect(first)
    cluster.connect(third)
    cluster.hold(lambda sender, receiver, _: sender == first != receiver)
    lower_limit(cluster)
    assert cluster.held
    lower_limit(cluster, 1_000)
    cluster.release()
    assert cluster.get(KEY, r=3).value == b"new"


@slow
def test_a_key_that_is_written_after_it_was_chosen_is_not_evicted():
    cluster = cache()
    cluster.put(KEY, b"old")
    cluster.holds_tasks = True
    lower_limit(cluster)
    assert any(KEY in resume.keys for _, resume in cluster.resumes)
    cluster.put(KEY, b"new")
    lower_limit(cluster, 1_000)
    cluster.holds_tasks = False
    cluster.advance(1)
    assert cluster.get(KEY).value == b"new"


@slow
def test_eviction_goes_on_while_a_node_is_down_and_its_old_values_do_not_return():
    cluster = cache(2_000, jobs=set(JobName) - {JobName.REBALANCING})
    cluster.put(KEY, b"replaced")
    cluster.stop(away := cluster.replicas(KEY)[0])
    cluster.put(KEY, b"evicted")
    fill(cluster, range(60))
    cluster.advance(150)
    assert max(sizes(cluster)) <= 2_000
    assert min(figures(cluster, "tombstones")) >= 41
    cluster.restart(away)
    assert cluster.get(KEY, to=away).value is None
    cluster.advance(300)
    assert not has(cluster, KEY)
    assert all(1_600 <= size <= 2_000 for size in sizes(cluster))
    assert figures(cluster, "tombstones") == [0] * 3


@slow
def test_a_restarted_node_learns_from_its_peers_which_keys_were_read():
    cluster = cache()
    cluster.put(KEY, VALUE)
    fill(cluster, range(60))
    cluster.get(KEY)
    cluster.advance(1)
    cluster.restart(cluster.replicas(KEY)[0])
    lower_limit(cluster, 2_000)
    cluster.advance(2)
    assert max(sizes(cluster)) <= 2_000
    assert has(cluster, KEY)


def restarted_above_its_limit(w):
    """Return a cache whose node 1 is too full, and has neither its peers nor a read of KEY."""
    cluster = cache(w=w)
    cluster.put(KEY, VALUE)
    fill(cluster, range(30))
    cluster.get(KEY)
    cluster.advance(1)
    cluster.restart(1, is_connected=False)
    lower_limit(cluster, 2_000, 1)
    return cluster


@slow
@pytest.mark.parametrize("w", [1, 2])
@pytest.mark.parametrize("alone_s", [0, 3])
def test_a_node_that_starts_above_its_limit_waits_for_the_reads_of_its_peers(w, alone_s):
    cluster = restarted_above_its_limit(w)
    cluster.advance(alone_s)
    cluster.connect(1)
    lower_limit(cluster, 2_000, 2, 3)
    cluster.advance(3)
    assert max(sizes(cluster)) <= 2_000
    assert not is_absence(cluster[1].record(KEY), cluster.wall_ms)


@slow
def test_a_node_that_finds_no_peer_evicts_in_the_end():
    cluster = restarted_above_its_limit(w=1)
    cluster.advance(12)
    assert sizes(cluster)[0] <= 2_000


@slow
def test_a_read_that_only_one_node_has_saved_reaches_its_peers():
    cluster = cache()
    saved = recency.Recency(None, None)
    saved.note(KeysUsed((crc32(KEY),)), 1_000)
    cluster[1].node.evictor.recency.restore(saved.times)
    for peer in (2, 3):
        cluster.restart(peer)
    cluster.advance(3)
    assert all(cluster[peer].node.evictor.recency.read_ms(KEY) for peer in (2, 3))


@slow
def test_a_rolling_restart_keeps_the_order_of_reads():
    cluster = cache()
    fill(cluster, range(30))
    order = [*range(29, -1, -1)]
    for number in order:
        cluster.get(key(number))
        cluster.advance(0.1)
    cluster.restart(1)
    cluster.advance(3)
    times = [cluster[1].node.evictor.recency.read_ms(key(number)) for number in order]
    assert times == sorted({*times})


@slow
def test_a_node_learns_of_all_reads_during_its_absence(monkeypatch):
    monkeypatch.setattr(recency, "_LATEST_READS", 2)
    monkeypatch.setattr(recency, "_SLOTS_PER_MESSAGE", 4)
    cluster = cache()
    fill(cluster, range(30))
    cluster.stop(3)
    for number in range(30):
        cluster.get(key(number))
        cluster.advance(0.1)
    cluster.restart(3)
    cluster.advance(3)
    assert all(cluster[3].node.evictor.recency.read_ms(key(number)) for number in range(30))


@slow
def test_eviction_resumes_when_a_write_quorum_is_reachable_again():
    cluster = cache()
    fill(cluster, range(10))
    cluster.stop(2, 3)
    lower_limit(cluster)
    assert sizes(cluster) == [1_000]
    cluster.restart(2)
    cluster.advance(3)
    assert sizes(cluster) == [0, 0]


@slow
def test_counters_entries_and_conditionally_written_values_are_evicted():
    cluster = cache()
    increment(cluster, key(b"counter"))
    cluster.put(key(b"room", b"entry"), VALUE)
    call(cluster, Action.PUT, Condition.ABSENT, b"token", ttl_ms=60_000, key=key(b"nx"))
    call(cluster, Action.PUT, Condition.ABSENT, b"1", key=key(b"nx number"))
    cluster.put(key(b"written back"), b"1")
    call(cluster, Action.READ, key=key(b"written back"))
    cluster.advance(1)
    lower_limit(cluster)
    assert sizes(cluster) == [0] * 3
    assert sum(figures(cluster, "evictions")) == 5


@slow
def test_held_locks_and_sequences_are_never_evicted():
    cluster = cache(1)
    locks = {
        key(b"held"): LockState(0, HOLDER, (b"w",)).encode(),
        key(b"reserved"): LockState(0, b"", (b"w",)).encode(),
        key(b"of release 0.3"): HOLDER,
        key(b"room", b"entry"): LockState(0, HOLDER).encode(),
        key(LEASE_KEY_MARK + bytes(24)): b"",
    }
    for name, value in locks.items():
        call(cluster, Action.PUT, Condition.ABSENT, value, ttl_ms=60_000, key=name)
    marked = attempt(cluster, Action.PUT, Condition.ABSENT, b"any", ttl_ms=60_000, key=key(b"new"))
    cluster.run(marked._replace(write_id=LOCK_WRITE_MARK + bytes(12)))
    locks[marked.key] = b"any"
    for expected in (b"1", b"2", b"3"):
        assert call(cluster, Action.ADD, amount=1, key=KEY).value == expected
        fill(cluster, range(5))
        cluster.advance(5)
    assert all(has(cluster, name) for name in locks)
    assert sum(figures(cluster, "evictions")) == 15


@slow
def test_a_typed_key_goes_whole_and_alone_while_a_node_is_down():
    cluster = cache()
    header = Header().create(KeyType.HASH, timestamp(cluster.wall_ms), cluster.wall_ms)
    cluster.run(cluster.write_request(Join.of(COUNTER, CounterState(header=header)), KEY))
    for number in range(max(DELETES_PER_STEP, sampling._SCAN_RECORDS) + 9):
        cluster.put(key(b"k", MEMBER_MARK + b"h%d" % number), VALUE)
    cluster.advance(1)
    fill(cluster, range(10))
    cluster.stop(cluster.replicas(KEY)[0])
    lower_limit(cluster, 10_000)
    assert not has(cluster, KEY)
    assert sizes(cluster) == [1_000] * 2
    assert sum(figures(cluster, "evictions")) == 1


@slow
def test_a_large_value_goes_with_all_its_parts():
    cluster = cache(members=5)
    cluster.put(KEY, upload(cluster))
    lower_limit(cluster, 4_000)
    assert sizes(cluster) == [0] * 5
    cluster.advance(2)
    assert stored_parts(cluster) == [0] * 5


@slow
def test_parts_go_soon_after_a_manifest_whose_delete_has_timed_out():
    cluster = cache()
    cluster.put(KEY, upload(cluster))
    cluster.hold(lambda sender, receiver, message: type(message) is ReplicaWrite)
    lower_limit(cluster, 4_000)
    cluster.advance(7)
    cluster.release()
    cluster.advance(3)
    assert sizes(cluster) == stored_parts(cluster) == [0] * 3


@slow
def test_an_upload_in_progress_neither_counts_nor_loses_its_parts():
    cluster = cache(2_000)
    fill(cluster, range(20))
    upload(cluster, 7)
    cluster.advance(30)
    assert (sizes(cluster), stored_parts(cluster)) == ([2_000] * 3, [8] * 3)


@slow
@pytest.mark.parametrize("members", [3, 5])
def test_a_value_of_half_the_limit_displaces_only_old_keys_and_no_node_stays_above_it(members):
    cluster = cache(5_000, members)
    fill(cluster, range(90))
    assert max(sizes(cluster)) == 5_000
    cluster.put(KEY, bytes(2_499))
    cluster.advance(1)
    assert all(has(cluster, name) for name in (KEY, *map(key, range(65, 90))))
    assert max(sizes(cluster)) == 5_000
    assert sum(figures(cluster, "evictions")) == sum(not has(cluster, key(n)) for n in range(90))


@slow
def test_a_node_evicts_by_itself_if_its_requests_to_the_leader_are_lost():
    cluster = cache(1_000, members=5)
    cluster.drops = lambda _, receiver, message: isinstance(message, EvictKeys)
    fill(cluster, range(30))
    assert max(sizes(cluster)) > 1_000
    cluster.advance(4)
    assert max(sizes(cluster)) == 1_000


@slow
def test_a_range_read_counts_as_use_of_the_entries_that_it_returns():
    cluster = cache(2_000)
    entries = [key(b"c", name) for name in (b"a", b"b", b"c")]
    for entry in entries:
        cluster.put(entry, VALUE)
    span = KeyRange(entries[0], entries[2], head_of(DEFAULT.stored), is_plain=False)
    for start in range(0, 30, 10):
        scan_all(cluster, span, keyspace=cluster.topology.keyspaces[0], what=ScanDetail.ITEMS)
        fill(cluster, range(start, start + 10))
    assert [has(cluster, entry) for entry in entries] == [True, True, False]


@slow
def test_as_many_large_values_stay_as_fit_and_each_eviction_counts_once():
    cluster = cache(28_000)
    names = [b"v%d" % number for number in range(5)]
    for name in names:
        cluster.put(key(name), upload(cluster, name=name))
        cluster.advance(1)
    assert [has(cluster, key(name)) for name in names] == [False, False, True, True, True]
    assert sum(figures(cluster, "evictions")) == 2


@slow
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("has_parts", [False, True])
def test_a_value_above_the_whole_limit_goes_first_and_alone(members, has_parts):
    cluster = cache(2_000, members)
    fill(cluster, range(40))
    before = sizes(cluster)
    value = upload(cluster) if has_parts else bytes(2_001)
    cluster.advance(15)
    cluster.put(KEY, value)
    cluster.get(KEY)
    cluster.advance(15)
    assert not has(cluster, KEY)
    assert sizes(cluster) == before
    assert not any(stored_parts(cluster))


def regional_cache():
    """Return a cluster of node 1 in eu and node 2 in us."""
    first = regional_topology({"eu": 1, "us": 1}, max_bytes=1 << 20, evict=Evict.LRU)
    cluster = Cluster(first, jobs=(JobName.EVICTION, Recount.job))
    cluster.advance(3)
    return cluster


def put_only_in_us(cluster, value):
    cluster.drops = cluster.crosses_regions
    cluster.put(KEY, value, scope=Scope("us"))
    cluster.drops = nothing


@slow
def test_a_manifest_that_another_region_has_renewed_does_not_outlive_its_parts():
    cluster = regional_cache()
    cluster.put(KEY, manifest := upload(cluster))
    put_only_in_us(cluster, manifest)
    lower_limit(cluster, 4_000, 1)
    cluster.advance(15)
    assert stored_parts(cluster) == [9 * has(cluster, KEY)] * 2


@slow
def test_a_large_value_is_evicted_while_another_region_is_away():
    cluster = regional_cache()
    cluster.put(KEY, upload(cluster))
    cluster.cut("us")
    lower_limit(cluster, 4_000, 1)
    cluster.advance(3)
    assert sizes(cluster)[0] == stored_parts(cluster)[0] == 0
