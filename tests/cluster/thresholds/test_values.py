"""Values on both sides of every byte threshold survive the loss of a node."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import kvclient
from kvclient._calls import large_values
from kvclient.bounds import BOUNDS
from kvnode.cli.backup import batches as restore_batches
from kvnode.cli.backup import segments
from kvnode.cli.exports import importing
from kvnode.core import constants
from kvnode.core.base.batch import Family
from kvnode.core.settings import Limits
from kvnode.runtime.disk.staging import STAGED_FROM
from kvnode.storage.chunks import CHUNK_BYTES
from kvnode.storage.rocks import BLOB_BYTES
from kvproto.formats import parts
from kvproto.transport import http2
from kvproto.transport.large import LARGE_BYTES
from tests.support.processes.commands import run
from tests.support.processes.outages import BRISK, VICTIM, Recovery, Rig, rig_for
from tests.support.scale import scaled
from tests.support.stores import chunks_held, chunks_needed, opened
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


LIMITS = Limits()
BOUNDARIES = {
    constants.METADATA_ONLY_BYTES,
    BLOB_BYTES,
    CHUNK_BYTES,
    LARGE_BYTES,
    LIMITS.bulk_bytes,
    BOUNDS.bulk_bytes,
    STAGED_FROM,
    STAGED_FROM + CHUNK_BYTES,
    constants.SLICE_BYTES,
    http2.FRAME_BYTES_MAX,
}
RECORD_OVERHEAD = 256
"""More than a record adds to its value. Some thresholds apply to the record, some to the value."""
SIZES = sorted(
    {0, 1, LIMITS.value_bytes - 1, LIMITS.value_bytes}
    | {size + step for size in BOUNDARIES for step in (-RECORD_OVERHEAD, -1, 0, 1)}
)


def check_chunks(rig: Rig) -> None:
    """Assert that the stopped victim stores values in chunks, and has no chunk without a value."""
    with opened(rig.store(VICTIM)) as engine:
        assert chunks_held(engine) == chunks_needed(engine) != []


@pytest.mark.parametrize(
    "recovery", long_except(Recovery, Recovery.WIPE), ids=lambda recovery: recovery.value
)
def test_values_of_every_size_reach_a_restarted_node(tmp_path: Path, recovery: Recovery) -> None:
    chance = random.Random(1)
    with rig_for(tmp_path, recovery) as rig:
        keys = rig.names("size ", len(SIZES))
        keys += rig.names("k" * (constants.KEY_BYTES_MAX - 1), 1)
        assert len(keys[-1]) == constants.KEY_BYTES_MAX
        sizes = [*SIZES, 1]
        # Small values replace large ones and large values replace small ones.
        rig.put({key: chance.randbytes(size) for key, size in zip(keys, sizes[::-1], strict=True)})
        with rig.outage():
            values = {key: chance.randbytes(size) for key, size in zip(keys, sizes, strict=True)}
            rig.put(values)
            with pytest.raises(kvclient.InvalidRequest):
                rig.db.put(keys[0], bytes(LIMITS.value_bytes + 1))
            with pytest.raises(kvclient.InvalidRequest):
                rig.db.put(keys[-1] + b"k", b"")
            assert sum(sizes) > max(constants.PAGE_BYTES, constants.TURN_BYTES, LIMITS.frame_bytes)
            assert dict(rig.db.items()) == values
        rig.check_recovered_by_its_mechanism(len(keys))
        assert rig.db.get_many(keys, r=3) == list(values.values())
        # A value that is stored in chunks is always read by a reader thread.
        assert rig.metric(VICTIM, "records_from_disk") > 0
        rig.stop_and_check_replicas()
        check_chunks(rig)
        assert list(rig.store(VICTIM).glob("*.blob"))


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("recovery", Recovery, ids=lambda recovery: recovery.value)
def test_a_backlog_larger_than_the_outbox_reaches_a_restarted_node(
    tmp_path: Path, recovery: Recovery
) -> None:
    """Repair windows count keys, so a full window of large values exceeds every byte limit."""
    outbox = scaled(LIMITS.outbox_bytes // 4, soak=LIMITS.outbox_bytes)
    cache = scaled(LIMITS.block_cache_bytes // 4, soak=LIMITS.block_cache_bytes)
    limits = BRISK | {"outbox_bytes": outbox, "block_cache_bytes": cache}
    count = outbox // LIMITS.value_bytes + 8
    assert count < min(LIMITS.hint_window, LIMITS.exchange_window)
    assert count * LIMITS.value_bytes > max(cache, BOUNDS.batch_bytes_in_flight)
    chance = random.Random(2)
    with rig_for(tmp_path, recovery, limits=limits) as rig:
        # The entries of a collection are adjacent, so each scan ends after SCAN_BYTES.
        [name] = rig.names("films ", 1)
        values = {b"%03d" % number: chance.randbytes(LIMITS.value_bytes) for number in range(count)}
        with rig.outage():
            rig.put(values, collection=name)
        rig.check_recovered_by_its_mechanism(count)
        assert dict(rig.db.collection(name).range(r=3)) == values
        rig.stop_and_check_replicas()
        check_chunks(rig)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_files_in_parts_imports_and_backups_reach_a_restarted_node(tmp_path: Path) -> None:
    chance = random.Random(3)
    film = chance.randbytes(
        parts.PART_BYTES * (max(large_values._WINDOW, importing._PARTS) + 1) + 1
    )
    (tmp_path / "files").mkdir()
    (tmp_path / "files" / "film").write_bytes(film)
    rows = {
        b"row %d" % number: chance.randbytes(segments.SEGMENT_LEAST // importing._ROWS)
        .hex()
        .encode()
        for number in range(
            max(importing._ROWS, restore_batches._KEYS * restore_batches._AT_ONCE) + 1
        )
    }
    table = b"".join(b"%s,%s\n" % row for row in rows.items())
    (tmp_path / "rows.csv").write_bytes(b"key,value\n" + table)
    backups = tmp_path / "backups"

    with rig_for(tmp_path, Recovery.ANTI_ENTROPY) as rig:
        with rig.outage():
            run(rig.cluster, "load", tmp_path / "files")
            run(rig.cluster, "import", tmp_path / "rows.csv")
            run(rig.cluster, "backup", backups)
            run(rig.cluster, "restore", backups, "--keyspace", "default", "--into", "copy")
        sizes = [path.stat().st_size for path in backups.rglob("*") if path.is_file()]
        assert sum(size > segments.SEGMENT_LEAST // 4 for size in sizes) > 1, "only one segment"

        # The restarted node must now answer alone. Its store is compared with the others below.
        rig.cluster.kill("n1", "n2")
        with rig.cluster.client(timeout=60) as db:
            for space in (db, db.keyspace("copy")):
                assert b"".join(space.get_pieces("film", r=1)) == film
                assert space.get_many(rows, r=1) == list(rows.values())
        rig.cluster.kill(VICTIM)
        rig.check_health()
        keys = [[key for key, _ in rig.stored(node, Family.RECORDS)] for node in rig.cluster.ids]
        assert keys[0] == keys[1] == keys[2]
        assert len(keys[0]) > 2 * (len(rows) + len(film) // parts.PART_BYTES)
