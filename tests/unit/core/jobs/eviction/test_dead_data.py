"""Data that a delete, a replacement or an expiry has left behind neither counts nor stays."""

import random

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.recount import RECOUNT_BATCH
from kvnode.core.keys import is_member, sort_part_at
from kvnode.core.messages.events import ErrorCode, PutResult
from kvnode.core.replica import dead_members
from kvnode.core.replica.dead_members import header_of
from kvnode.core.replica.record_sizes import sizes_of
from kvnode.core.ring.topology import Evict
from kvnode.core.versions.types.table import is_absence
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.parts import Manifest
from tests.unit.core.jobs.eviction.caches import (
    KEY,
    VALUE,
    cache,
    create_hash,
    figures,
    fill,
    finish,
    has,
    key,
    sizes,
    stored_parts,
    upload,
    write,
)

pytestmark = pytest.mark.slow
POLICIES = pytest.mark.parametrize("evict", [Evict.NONE, Evict.LRU])
ENDS = pytest.mark.parametrize("end", ["delete", "put", "expiry"])


def stored_members(cluster):
    host = cluster[cluster.running[0]]
    return sum(is_member(name) and not is_absence(host.record(name), 0) for name in host.stored())


@POLICIES
@ENDS
def test_a_typed_key_frees_its_members_while_a_node_is_down(evict, end):
    cluster = cache(100_000, evict=evict)
    create_hash(cluster, range(300))
    cluster.stop(3)
    assert min(sizes(cluster)) > 30_000
    remaining = finish(cluster, end)
    assert sizes(cluster) == [remaining] * 2
    # Only a cache may remove members that a write which is still in a hint could bring back.
    assert stored_members(cluster) == (0 if evict is Evict.LRU else 300)
    cluster.restart(1)
    cluster.advance(2)
    assert sizes(cluster) == [remaining] * 2


@POLICIES
@ENDS
def test_a_large_value_frees_its_bytes_while_a_node_is_down(evict, end):
    cluster = cache(evict=evict)
    cluster.put(KEY, upload(cluster))
    cluster.stop(3)
    assert sizes(cluster) == [8_001] * 2
    remaining = finish(cluster, end)
    assert sizes(cluster) == [remaining] * 2
    cluster.advance(2)
    assert stored_parts(cluster) == [0 if evict is Evict.LRU else 9] * 2


def test_parts_go_although_the_first_replica_dies_after_the_delete():
    cluster = cache()
    cluster.put(KEY, upload(cluster))
    write(cluster, Delete(), KEY)
    cluster.advance(0.1)
    cluster.stop(cluster.replicas(KEY)[0])
    cluster.advance(5)
    assert stored_parts(cluster) == [0] * 2


def test_parts_stay_if_their_manifest_is_stored_again():
    cluster = cache()
    cluster.put(KEY, manifest := upload(cluster))
    write(cluster, Delete(), KEY)
    cluster.advance(0.1)
    write(cluster, Put(manifest), KEY)
    cluster.advance(10)
    assert stored_parts(cluster) == [9] * 3


@pytest.mark.long
@POLICIES
@pytest.mark.parametrize("kind", ["hash", "large value"])
def test_replacing_a_value_again_and_again_displaces_nothing(evict, kind):
    cluster = cache(14_000, evict=evict)
    fill(cluster, range(40))
    for number in range(15):
        if kind == "hash":
            write(cluster, Delete(), KEY)
            create_hash(cluster, range(80 * number, 80 * number + 80))
        else:
            assert isinstance(cluster.put(KEY, upload(cluster, number=number)), PutResult)
        cluster.advance(0.03)
    cluster.advance(5)
    assert all(12_000 < size < 14_000 for size in sizes(cluster))
    assert sum(figures(cluster, "evictions")) == 0
    assert has(cluster, KEY)


def test_an_upload_is_refused_as_soon_as_it_exceeds_the_whole_limit():
    cluster = cache(2_500, evict=Evict.NONE)
    manifest = Manifest(size=8_000, part_bytes=1_000, name=bytes(32))
    results = [cluster.put(key(part), bytes(1_000)) for part in manifest.keys(b"k")]
    codes = [getattr(each, "code", None) for each in results]
    assert codes == [None] * 2 + [ErrorCode.STORAGE_FULL] * 6
    assert isinstance(cluster.put(KEY, VALUE), PutResult)


def test_a_renewed_key_keeps_counting():
    cluster = cache(evict=Evict.NONE)
    create_hash(cluster, range(10), ttl_ms=1_000)
    before = sizes(cluster)
    write(cluster, Touch(cluster.wall_ms + 60_000), KEY)
    cluster.advance(3)
    assert sizes(cluster) == before


def test_keys_beyond_the_tracked_number_keep_counting(monkeypatch):
    monkeypatch.setattr(dead_members, "TRACKED_KEYS_MAX", 2)
    cluster = cache(evict=Evict.NONE)
    for name in (b"a", b"b", b"c"):
        create_hash(cluster, range(10), name, ttl_ms=1_000)
    before = sizes(cluster)[0]
    cluster.advance(3)
    assert 0.3 * before < sizes(cluster)[0] < 0.34 * before


def expected_size(host, now_ms):
    records, total = host.stored(Family.RECORDS), 0
    for name, data in records.items():
        owner = name[: sort_part_at(name)]
        header = header_of(owner, records.get(owner)) if is_member(name) else None
        watermark = header.watermark(now_ms) if header else 0
        total += sum(
            size
            for size, until_ms, at in sizes_of(name, data)
            if until_ms > now_ms and at > watermark
        )
    return total


@pytest.mark.parametrize("seed", range(3))
def test_the_count_is_exact_although_members_change_while_they_are_read(seed):
    cluster, draw = cache(1 << 30, members=1, evict=Evict.NONE, n=1, r=1, w=1), random.Random(seed)
    names = [b"%d" % number for number in range(10)]
    for name in names:
        create_hash(cluster, range(RECOUNT_BATCH + 50 if name < b"2" else 20), name)
    cluster.holds_tasks = True
    for _ in range(60):
        for name in draw.sample(names, draw.choice((2, len(names)))):
            if draw.random() < 0.5:
                write(cluster, Delete(), key(name))
            fields = draw.sample(range(RECOUNT_BATCH + 50), 5)
            create_hash(cluster, fields, name, ttl_ms=draw.choice((0, 0, 300)))
        cluster.step_tasks()
        cluster.now += 30_000
        cluster.turn(1)
    cluster.holds_tasks = False
    cluster.advance(2)
    assert sizes(cluster) == [expected_size(cluster[1], cluster.wall_ms)]
