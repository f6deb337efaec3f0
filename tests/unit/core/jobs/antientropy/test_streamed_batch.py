"""A streamed batch is stored at once, apart from the keys of which the node may know something."""

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore
from kvnode.core.jobs.antientropy.streamed_batch import store_batch
from kvnode.core.keys import encode_key
from kvnode.core.versions.record import encode
from tests.support.core.replica import ReplicaRig
from tests.unit.core.builders import record, tombstone, version

KEYS = [encode_key("default", b"room", b"%03d" % number) for number in range(100)]
RECORDS = {
    key: encode(key, record((version if at % 7 else tombstone)(f"b{at + 1}", key=key)))
    for at, key in enumerate(KEYS)
}


def looked_up(rig, held_family=None, held=()):
    """Run the batch's first turn, and return the keys that it leaves for a later one."""

    def scan(family, start, end, limit, **_):
        return [(key, b"x") for key in held if family is held_family and start <= key < end][:limit]

    store = LocalStore(scan, lambda: rig.replica.batch)
    fetch = next(store_batch(rig.replica, store, KEYS, [*RECORDS.values()], lambda: None), None)
    rig.end()
    return fetch.keys if fetch else []


def begun(keys=()):
    rig = ReplicaRig(keys=keys)
    rig.begin()
    return rig


def test_a_batch_for_an_empty_range_has_the_effect_of_single_commits():
    whole, single = begun(), begun(KEYS)
    assert looked_up(whole) == []
    for key, data in RECORDS.items():
        single.replica.commit(key, data)
    single.end()
    assert whole.store == RECORDS
    assert whole.changed(Family.TOMBSTONES) == single.changed(Family.TOMBSTONES) != []
    ours, theirs = whole.replica.trees, single.replica.trees
    partition = ours.partition_of(KEYS[0])
    assert (ours.root(partition, 1), ours.census.records) == (theirs.root(partition, 1), len(KEYS))
    assert all(map(whole.replica.is_dirty, KEYS))


@pytest.mark.parametrize("family", [Family.RECORDS, Family.TOMBSTONES])
def test_a_key_with_a_record_or_a_trace_is_looked_up(family):
    rig, held = begun(), [KEYS[0], KEYS[-1]]
    assert looked_up(rig, family, held) == held
    assert [*rig.store] == KEYS[1:-1]


def test_a_write_of_the_same_turn_is_not_overwritten():
    rig, newer = begun(KEYS[5:6]), encode(KEYS[5], record(version("c1", key=KEYS[5])))
    rig.replica.commit(KEYS[5], newer)
    assert looked_up(rig) == KEYS[5:6]
    assert rig.store[KEYS[5]] == newer


def test_every_key_is_looked_up_in_a_range_with_many_records():
    rig = begun()
    assert looked_up(rig, Family.RECORDS, KEYS[::2]) == KEYS
    assert not rig.store
