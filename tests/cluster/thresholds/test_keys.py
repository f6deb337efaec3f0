"""More keys than any slice, page, frame or window holds survive the loss of a node."""

from __future__ import annotations

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvclient._calls.batches import RANGE_DELETE_KEYS
from kvclient.bounds import BOUNDS
from kvnode.core import constants
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs import keyspace_cleanup
from kvnode.core.jobs.antientropy import (
    exchange,
    exchange_runner,
    range_cursor,
    streaming,
    tree_rebuild,
)
from kvnode.core.jobs.integrity import damaged as damage_recovery
from kvnode.core.jobs.integrity import scrub
from kvnode.core.jobs.reaping import reaper
from kvnode.core.keys import encode_key
from kvnode.core.replica import chunk_digests, leaves
from kvnode.core.replica.hints import GONE_MAX, decode_hint
from kvnode.core.settings import Limits
from kvnode.storage.engine import open_engine
from tests.support.processes.nodes import until
from tests.support.processes.outages import BRISK, VICTIM, Recovery, Rig, rig_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

LIMITS = Limits()
EACH_RECOVERY = pytest.mark.parametrize("recovery", Recovery, ids=lambda recovery: recovery.value)
QUICK_REAPING = BRISK | {"max_skew_ms": 5_000}
"""A tombstone is kept for `max_skew_ms`."""


def entries(numbers, value: bytes = b"first") -> dict[bytes, bytes]:
    return {b"%08d" % number: b"%s %d" % (value, number) for number in numbers}


def delete_entries(rig: Rig, name: bytes, numbers: range) -> None:
    keys = list(entries(numbers))
    assert rig.db.collection(name).delete_range(keys[0], keys[-1] + b"\0") == len(keys)
    for key in keys:
        rig.expect(key, collection=name)


def read_while_paused(rig: Rig, node: str, family: Family) -> dict[bytes, bytes]:
    """Read a running node's store. Unlike a client's read, this repairs nothing."""
    rig.cluster.pause(node)
    try:
        return dict(rig.stored(node, family))
    finally:
        rig.cluster.resume(node)


def check_listings(rig: Rig, name: bytes, *, r: int) -> None:
    """Assert that the keyspace and one collection are listed as expected, in both directions."""
    plain, room = {}, {}
    for (keyspace, first, second), (value,) in rig.expected.items():
        if keyspace == "default" and not second:
            plain[first] = value
        elif keyspace == "default" and first == name:
            room[second] = value
    assert min(len(plain), len(room)) > max(constants.PAGE_KEYS, constants.SLICE_KEYS)
    assert dict(rig.db.items(r=r)) == plain
    assert list(rig.db.collection(name).range(r=r)) == sorted(room.items())
    assert list(rig.db.collection(name).keys(reverse=True, r=r)) == sorted(room, reverse=True)


@pytest.mark.long
@EACH_RECOVERY
def test_thousands_of_puts_deletes_and_a_dropped_keyspace_reach_a_restarted_node(
    tmp_path: Path, recovery: Recovery
) -> None:
    spread = max(constants.PAGE_KEYS, LIMITS.frame_operations, BOUNDS.batch_in_flight) + 100
    crowded = max(streaming.SLICE, exchange._SUSPECTS, 2 * leaves._SPARSE_BELOW) + 100
    deleted = max(RANGE_DELETE_KEYS, reaper._SLICE) + 100
    dropped = keyspace_cleanup._SLICE + 100
    with rig_for(tmp_path, recovery, limits=QUICK_REAPING) as rig:
        [room] = rig.names("room ", 1)
        rig.put(entries(range(deleted + constants.PAGE_KEYS + 1)), collection=room)
        rig.db.create_keyspace("doomed")
        [doomed] = rig.names("doomed ", 1, "doomed")
        rig.db.keyspace("doomed").collection(doomed).put_many(entries(range(dropped)), w=3)
        keys = rig.names("spread ", spread) + rig.names_in_one_partition("crowded ", crowded)
        assert len({rig.partition(key) for key in keys}) > exchange_runner._OPEN_MAX

        with rig.outage():
            rig.put({key: b"value of " + key for key in keys})
            delete_entries(rig, room, range(deleted))
            for key in keys[: 2 * reaper._LINES]:
                rig.db.delete(key)
                rig.expect(key)
            rig.db.drop_keyspace("doomed")
            check_listings(rig, room, r=2)
        rig.check_recovered_by_its_mechanism(len(keys) - 2 * reaper._LINES)
        check_listings(rig, room, r=3)

        # No store keeps a tombstone or a record of the dropped keyspace.
        rig.wait_total("cleaned", 2 * dropped)
        rig.wait_total("reaped", deleted)
        until(lambda: rig.total("records") == 3 * len(rig.expected), what="reaping and cleanup")
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_listings_merge_thousands_of_differences_with_a_stale_replica(tmp_path: Path) -> None:
    count = max(constants.PAGE_KEYS, constants.SLICE_KEYS) + 300
    # Anti-entropy does not repair a key before the grace period is over, so only reads do.
    with rig_for(
        tmp_path, Recovery.ANTI_ENTROPY, limits=BRISK | {"exchange_grace_ms": 60_000}
    ) as rig:
        rig.put(entries(range(count)), collection=b"room")
        with rig.outage(converge=False):
            rig.put(entries(range(count)))
            rig.put(entries(range(0, count, 2), b"second"), collection=b"room")
            # A range delete would also write a record that no read repairs.
            for key in entries(range(200)):
                rig.db.collection(b"room").delete(key)
                rig.expect(key, collection=b"room")
        rig.cluster.wait_linked()
        assert not rig.db.convergence().is_reached
        check_listings(rig, b"room", r=3)
        for space in (rig.db, rig.db.collection(b"room")):
            space.get_many(entries(range(count)), r=3)
        assert rig.total("exchange_keys_mended") == 0
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_chunk_digests_find_differences_anywhere_in_a_collection_that_keeps_changing(
    tmp_path: Path,
) -> None:
    size = range_cursor.FEW * exchange.PAGE + 4 * chunk_digests.RUN
    numbers = range(size, 2 * size)
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY) as rig:
        rig.put(entries(numbers), collection=b"room")
        starts = [
            int(key)
            for key in entries(numbers)
            if chunk_digests.begins_run(encode_key("default", b"room", key))
        ]
        assert len(starts) > 2

        # The first repair computes the digests. The changes lie on the borders of chunks.
        with rig.outage():
            borders = {start + step for start in starts for step in (-1, 0)}
            rig.put(entries({numbers[0], numbers[-1], *borders}, b"second"), collection=b"room")
            delete_entries(rig, b"room", range(starts[-1], starts[-1] + 1))
        rig.wait_total("exchange_digest_comparisons", 1)

        # n1 and n2 have kept their digests up to date since. They gain chunks at the end, and they
        # miss the borders among the entries that are inserted in front, while n3 computes all.
        compared = rig.total("exchange_digest_comparisons")
        stop = threading.Event()

        def append() -> None:
            for number in itertools.takewhile(lambda _: not stop.is_set(), range(4 * size, 10**8)):
                rig.put(entries([number]), collection=b"room")

        rig.put(entries(range(size)), collection=b"room")
        with rig.outage(converge=False):
            rig.put(entries(range(2 * size, 2 * size + chunk_digests.RUN)), collection=b"room")
            rig.put(entries(range(0, 2 * size, 997), b"third"), collection=b"room")
        with ThreadPoolExecutor(1) as pool:
            appending = pool.submit(append)
            try:
                rig.wait_total("exchange_digest_comparisons", compared + 1)
            finally:
                stop.set()
            appending.result()
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_more_large_collections_than_a_node_keeps_digests_for_are_repaired(tmp_path: Path) -> None:
    kept, chunks, chunk_entries, pages = 2, 4, 32, 2
    lowered = {
        "kvnode.core.constants.SUMMED_MAX": kept,
        "kvnode.core.constants.RUNS_MAX": chunks,
        "kvnode.core.replica.chunk_digests.RUN": chunk_entries,
        "kvnode.core.jobs.antientropy.range_cursor.FEW": pages,
    }
    size = 2 * tree_rebuild.SLICE + 1
    assert size > max(4 * chunks * chunk_entries, pages * exchange.PAGE)
    # Without a grace period, an exchange hardly waits for the digests that it has requested.
    limits = BRISK | {"exchange_grace_ms": 0}
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, limits=limits, lowered=lowered) as rig:
        rooms = rig.names("room ", 4 * kept)
        for room in rooms:
            rig.put(entries(range(size)), collection=room)
        with rig.outage():
            for room in rooms:
                rig.put(entries([size // 2, size - 1, size], b"second"), collection=room)
        rig.check_recovered_by_its_mechanism(3 * len(rooms))
        rig.wait_total("exchange_digest_comparisons", 1)
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_writes_beyond_the_limits_of_hints_arrive_by_anti_entropy(tmp_path: Path) -> None:
    value, fitting, remembered = bytes(1_000), 400, 16
    limits = BRISK | {"hint_bytes": fitting * len(value)}
    lowered = {"kvnode.core.constants.OWN_WRITES_MAX": remembered}
    with rig_for(tmp_path, Recovery.HINTS, limits=limits, lowered=lowered) as rig:
        [room] = rig.names("room ", 1)
        hot, *lonely = rig.names_in_one_partition("hot ", 2 * remembered)
        with rig.outage():
            # With all replicas down the fallback node issues the dots, and supersedes them itself.
            others = [node for node in rig.replicas(hot) if node != VICTIM]
            rig.cluster.kill(*others)
            for number in range(GONE_MAX + 2):
                rig.db.put(hot, b"%d" % number, w=1)
                rig.expect(hot, b"%d" % number)
            for turn in (b"first", b"second"):
                rig.db.put_many(dict.fromkeys(lonely, turn), w=1)
            for key in lonely:
                rig.expect(key, b"second")
            [fallback] = rig.cluster.running
            hints = read_while_paused(rig, fallback, Family.HINTS).values()
            assert len(hints) > remembered
            assert max(len(decode_hint(hint).gone) for hint in hints) == GONE_MAX
            rig.cluster.start(*others)
            rig.cluster.wait_linked()
            rig.put(dict.fromkeys(entries(range(2 * fitting)), value), collection=room)
            rig.wait_total("hints_refused", 1)
            assert rig.total("hints_pending") > LIMITS.hint_window
        rig.wait_total("hints_delivered", LIMITS.hint_window + 1)
        rig.wait_total("exchange_keys_mended", 1)
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_hash_trees_are_reloaded_from_a_wrapped_ring_and_rebuilt_in_slices(tmp_path: Path) -> None:
    ring = 64
    lowered = {"kvnode.core.constants.TREE_RING": ring}
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, lowered=lowered) as rig:
        rig.db.create_keyspace("thin", n=2, r=1, w=1)
        crowd = rig.names_in_one_partition("crowded ", 2 * leaves._SPARSE_BELOW + 100, "thin")
        assert len(crowd) > max(tree_rebuild.SLICE, constants.TREE_STEP)
        rig.put(dict.fromkeys(crowd, b"first"), keyspace="thin")
        for key in rig.names("single ", 2 * ring):  # Each takes a turn, and so a slot of the ring.
            rig.db.put(key, b"first", w=3)
            rig.expect(key, b"first")

        with rig.outage():
            trees = dict(rig.stored(VICTIM, Family.TREES))
            snapshots = [len(data) for key, data in trees.items() if key.startswith(b"s")]
            assert min(snapshots) < 8 * leaves.LEAVES < max(snapshots), "sparse and dense snapshots"
            assert sum(key.startswith(b"d") for key in trees) <= ring
        assert rig.total("exchange_keys_mended") == 0

        # A new n moves the keyspace's records into other trees, which all nodes rebuild.
        with rig.outage():
            rig.put(dict.fromkeys(crowd[::2], b"second"), keyspace="thin")
            rig.db.alter_keyspace("thin", n=3)
        until(lambda: rig.db.transfers().is_over, what="raising n")
        until(lambda: rig.db.topology.keyspaces["thin"].n == 3, what="the client seeing the new n")
        rig.stop_and_check_replicas()


def test_the_scrub_repairs_more_damaged_records_than_a_node_remembers(tmp_path: Path) -> None:
    remembered = 2 * damage_recovery._RECOVERY_WINDOW
    lowered = {
        "kvnode.core.constants.DAMAGED_KEYS_MAX": remembered,
        "kvnode.core.jobs.integrity.scrub.FIRST_US": 100_000,
        "kvnode.core.jobs.integrity.scrub.PASS_US": 500_000,
    }
    limits = BRISK | {"scrub_bytes_per_s": 100_000_000}
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, limits=limits, lowered=lowered) as rig:
        rig.allowed_errors += ("damaged",)
        rig.put(entries(range(4 * scrub.SLICE_KEYS_MAX)), collection=b"small")
        rig.put(dict.fromkeys(entries(range(4)), bytes(scrub.SLICE_BYTES)), collection=b"large")
        with rig.outage():
            records = dict(rig.stored(VICTIM, Family.RECORDS))
            batch = WriteBatch()
            damaged = list(records)[::4]
            assert len(damaged) > remembered
            for key in damaged:
                batch.put(Family.RECORDS, key, records[key][:-1] + b"\xff")
            engine = open_engine(rig.store(VICTIM))
            engine.write(batch)
            engine.close()

        def is_repaired() -> bool:
            stored = read_while_paused(rig, VICTIM, Family.RECORDS)
            return all(stored.get(key, b"\xff")[-1] != 0xFF for key in damaged)

        until(lambda: rig.metric(VICTIM, "alarms") > 0, what="finding the damage")
        until(is_repaired, what="repairing the damage")
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_a_session_with_more_keys_than_it_tracks_reads_its_writes(tmp_path: Path) -> None:
    count = BOUNDS.session_keys + 100
    with rig_for(tmp_path, Recovery.WIPE) as rig:
        values = entries(range(count))
        with rig.outage(converge=False):
            rig.put(values)
        # The session reads its own writes from one replica, although the victim has none of them.
        assert rig.db.get_many(values, r=1) == list(values.values())
        assert rig.db.session.lost == 0
        rig.stop_and_check_replicas()
