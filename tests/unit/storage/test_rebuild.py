"""A rebuild keeps the readable data, and damage never causes wrong data or an unreported loss."""

from __future__ import annotations

import os
import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.base.spans import EVERYTHING, single
from kvnode.core.jobs.keyspace_cleanup import CLEANED
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.replica.journal_format import STATE, block_key
from kvnode.core.replica.lost_ranges import UNREADABLE, decode_spans
from kvnode.core.versions.dvvset import Context, Dot, Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import encode, make_version
from kvnode.storage import rebuild as rebuilding
from kvnode.storage.damage import has_loss
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.durable import sync_folder
from kvnode.storage.engine import open_engine
from kvnode.storage.old_stores import old_stores
from kvnode.storage.port import ReadFailure, StorageDamaged, StorageFull
from kvnode.storage.rebuild import (
    REBUILDS_MAX,
    finish_rebuild,
    forget_rebuilds,
    narrow_damage,
    rebuild,
)
from kvnode.storage.rocks import BLOB_BYTES, Tuning
from kvnode.storage.unreadable import end_of_gap, first_unreadable
from tests.support.scale import scaled
from tests.support.stores import (
    flip_bit,
    harm,
    newest,
    opened,
    put,
    put_staged,
    records,
    small_disk,
)

pytestmark = pytest.mark.slow

TUNING = Tuning()
COUNT = 2_000
_PLACES = scaled(40, soak=1_000)


def record(
    number: int, *, siblings: int = 1, is_tombstone: bool = False, times: int = 10
) -> tuple[StorageKey, bytes]:
    """Return the storage key and encoded record for a number. `times` scales the value's size."""
    key = encode_key("default", b"key%06d" % number)
    versions = tuple(
        make_version(
            key,
            dot=Dot(actor, number + 1),
            timestamp=Timestamp(number + 1),
            write_id=bytes(16),
            value=b"" if is_tombstone else b"%d by %d " % (number, actor) * times,
            is_tombstone=is_tombstone,
        )
        for actor in range(1, siblings + 1)
    )
    context = Context({version.dot.actor: version.dot.counter for version in versions})
    return key, encode(key, Record(context, versions, ()))


def fill(path: Path, count: int = COUNT) -> dict[bytes, bytes]:
    """Create a closed store with records and one entry in each other column family."""
    pairs: dict[bytes, bytes] = dict(record(number) for number in range(count))
    batch = WriteBatch()
    for key, data in pairs.items():
        batch.put(Family.RECORDS, key, data)
    for family in Family:
        if family is not Family.RECORDS:
            batch.put(family, b"entry", family.name.encode())
    engine = open_engine(path)
    engine.write(batch)
    engine.close()
    return pairs


def held(path: Path) -> dict[bytes, bytes]:
    with opened(path) as engine:
        return records(engine)


def largest_table(path: Path) -> Path:
    return max(path.glob("*.sst"), key=lambda file: file.stat().st_size)


def lost(path: Path):
    """Return the ranges that a rebuilt store reports as lost."""
    with opened(path) as engine:
        (found,) = engine.multi_get(Family.META, [UNREADABLE])
    return decode_spans(found) if found else ()


def is_in(spans, key: bytes) -> bool:
    return any(start <= key < end for start, end in spans)


def write_table(path: Path, changes: dict[bytes, bytes | None], family=Family.RECORDS) -> Path:
    """Add one table to a store, and return it."""
    batch = WriteBatch()
    batch.changes += [(family, key, value) for key, value in changes.items()]
    with opened(path) as engine:
        engine.write(batch)
    return newest(path, "*.sst")


def test_rebuild_loses_only_the_bad_blocks_and_reports_their_ranges(path: Path) -> None:
    pairs = fill(path)
    table = largest_table(path)
    for eighth in (1, 3, 5):
        flip_bit(table, eighth * table.stat().st_size // 8)
    rebuild(path, "a bad block", tuning=TUNING)
    spans = lost(path)
    assert len(spans) == 3
    assert held(path) == {key: data for key, data in pairs.items() if not is_in(spans, key)}
    assert COUNT - 3 * 40 < len(held(path)) < COUNT


def test_a_bad_block_in_a_small_table_hides_no_other_table(path: Path) -> None:
    pairs = fill(path, 1_000)
    overwritten, deleted = record(5, times=11), record(6)[0]
    small = dict(record(number) for number in range(1_000, 1_008))
    flip_bit(write_table(path, small | dict([overwritten, (deleted, None)])), 20)
    rebuild(path, "a bad block", tuning=TUNING)
    del pairs[overwritten[0]], pairs[deleted]  # Their older values must not return.
    assert held(path) == pairs
    assert all(is_in(lost(path), key) for key in (*small, overwritten[0], deleted))


def test_the_deletes_in_the_intact_blocks_of_a_damaged_table_still_count(path: Path) -> None:
    pairs = fill(path)
    changes = {key: None if at % 4 == 0 else pairs[key] for at, key in enumerate(pairs)}
    table = write_table(path, changes)
    flip_bit(table, table.stat().st_size // 2)
    rebuild(path, "a bad block", tuning=TUNING)
    spans = lost(path)
    assert held(path) == {x: data for x, data in changes.items() if data and not is_in(spans, x)}


@pytest.mark.parametrize("damage", ["cut", "missing"])
def test_a_table_that_cannot_be_opened_costs_no_key_of_another(path: Path, damage: str) -> None:
    pairs = fill(path, 500)
    newer = dict(record(number) for number in range(500, 600))
    harm(write_table(path, newer), damage)
    assert not rebuild(path, "a table is not whole", tuning=TUNING).has_lost_state
    assert held(path) == pairs
    assert all(is_in(lost(path), key) for key in newer)


@pytest.mark.parametrize("damage", ["flipped", "cut", "missing"])
def test_rebuild_keeps_all_records_except_unreadable_large_ones(path: Path, damage: str) -> None:
    small = dict(record(number) for number in range(0, 200, 2))
    large = dict(record(number, times=BLOB_BYTES) for number in range(1, 20, 2))
    engine = open_engine(path)
    put(engine, *small.items(), *large.items())
    engine.close()
    harm(newest(path, "*.blob"), damage)
    rebuild(path, "large values do not read", tuning=TUNING)
    kept = held(path)
    assert small.items() <= kept.items() <= (small | large).items()
    assert len(kept) == len(small) + (len(large) - 1 if damage == "flipped" else 0)
    assert lost(path) == tuple(map(single, sorted(large.keys() - kept.keys())))


def test_a_damaged_chunk_costs_only_its_record_and_no_copy_of_the_others(path: Path) -> None:
    large = dict(record(number, times=3 * BLOB_BYTES) for number in range(5))
    with opened(path) as engine:
        for key, data in large.items():
            put_staged(engine, key, data)
    harm(blob := newest(path, "*.blob"), "flipped")
    rebuild(path, "a chunk does not read", tuning=TUNING)
    (gone,) = large.keys() - held(path).keys()
    assert lost(path) == (single(gone),)
    assert [file.stat().st_nlink for file in path.glob("*.blob")] == [2]
    assert (old_stores(path)[0] / blob.name).exists()


@pytest.mark.parametrize(
    ("family", "cleared"),
    [
        (Family.FLOORS, {Family.FLOORS}),
        (Family.TREES, {Family.TREES}),
        (Family.TOMBSTONES, {Family.TOMBSTONES, Family.TREES}),
        (Family.CONFLICTS, {Family.CONFLICTS}),
        (Family.HINTS, set()),
    ],
)
def test_damage_outside_the_records_puts_none_in_doubt(path: Path, family, cleared) -> None:
    pairs = fill(path, 10)
    flip_bit(write_table(path, {b"other": b"entry"}, family), 3)
    narrow_damage(path, rebuild(path, "a bad block", tuning=TUNING))
    assert (held(path), lost(path)) == (pairs, ())
    with opened(path) as engine:
        assert engine.damage == ()
        assert {each for each in Family if not engine.scan(each, b"", None, 1)} == cleared


def test_damaged_metadata_is_reported_until_it_is_cleared_and_costs_the_journal(path: Path) -> None:
    dropped = dict.fromkeys([CLEANED, STATE, block_key(b"default", 1)], b"up to here")
    write_table(path, dropped | {b"entry": b"kept"}, Family.META)
    flip_bit(write_table(path, {b"other": b"entry"}, Family.META), 3)
    narrow_damage(path, rebuild(path, "two\nlines", tuning=TUNING))
    for _ in range(2):
        with opened(path) as engine:
            assert engine.damage[0].startswith("rebuilt: two lines; ")
            assert engine.scan(Family.META, b"", None, 9) == [(b"entry", b"kept")]
    with opened(path) as engine:
        engine.forget_damage()
    with opened(path) as engine:
        assert engine.damage == ()


def test_a_damaged_conflict_index_is_recreated_from_the_valid_records(path: Path) -> None:
    alive, torn, spoilt = record(1), record(2, siblings=2), record(3)
    write_table(path, dict([alive, torn, (spoilt[0], spoilt[1][:-1] + b"?")]))
    flip_bit(write_table(path, {torn[0]: b""}, Family.CONFLICTS), 3)
    rebuild(path, "doubt", tuning=TUNING)
    assert (held(path), lost(path)) == (dict([alive, torn]), (single(spoilt[0]),))
    with opened(path) as engine:
        assert engine.scan(Family.CONFLICTS, b"", None, 9) == [(torn[0], b"")]


def test_store_that_cannot_be_opened_is_set_aside_and_replaced_by_an_empty_one(path: Path) -> None:
    fill(path)
    newest(path, "MANIFEST-*").unlink()
    with pytest.raises(StorageDamaged):
        open_engine(path)
    assert rebuild(path, "it cannot be opened", tuning=TUNING).has_lost_state
    assert (held(path), lost(path)) == ({}, EVERYTHING)
    assert [*old_stores(path)[0].glob("*.sst")]


def test_every_old_store_is_kept_and_consecutive_rebuilds_are_limited(path: Path) -> None:
    fill(path, 10)
    for number in range(REBUILDS_MAX):
        rebuild(path, f"damage {number}", tuning=TUNING)
    assert len(old_stores(path)) == REBUILDS_MAX
    with pytest.raises(StorageDamaged, match=r"rebuilt 5 times.*damage 5"):
        rebuild(path, "damage 5", tuning=TUNING)
    assert len(held(path)) == 10
    forget_rebuilds(path)
    rebuild(path, "much later", tuning=TUNING)


class Crash(BaseException):
    """Simulates the death of the process."""


def test_copy_to_another_disk_can_be_rebuilt_as_the_error_advises(path: Path) -> None:
    pairs = fill(path, 10)
    path.with_name("store.rebuilds").write_text("rebuilt: again\n" * REBUILDS_MAX)
    with pytest.raises(
        StorageDamaged, match=r"Copy this node's data directory there, without store\.re"
    ):
        rebuild(path, "again", tuning=TUNING)
    other = path.parent.with_name("other")
    shutil.copytree(path.parent, other, ignore=shutil.ignore_patterns("store.rebuilds"))
    rebuild(other / path.name, "again", tuning=TUNING)
    assert held(other / path.name) == pairs


@pytest.mark.parametrize("step", range(5))
def test_a_crash_at_any_step_leaves_the_old_store_or_the_finished_new_one(
    path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """The steps are the renames and syncs of the swap. The next start cleans up."""
    pairs = fill(path, 50)
    left = [step]

    def dying(real: object) -> object:
        def call(*arguments: object, **how: object) -> object:
            if not left[0]:
                raise Crash
            left[0] -= 1
            return real(*arguments, **how)  # type: ignore[operator]

        return call

    with monkeypatch.context() as patch:
        patch.setattr(rebuilding, "sync_folder", dying(sync_folder))
        patch.setattr(Path, "rename", dying(Path.rename))
        # Like a real crash, this leaves the new directory behind.
        try:
            rebuild(path, "now", tuning=TUNING)
            assert step == 4, "no step is left to die at"
        except Crash:
            assert step < 4
    finish_rebuild(path)
    assert held(path) == pairs
    with opened(path) as engine:
        assert engine.damage == () or engine.damage[0].startswith("rebuilt: now")
    assert not path.with_name("store.new").exists()


def test_unfinished_rebuild_is_discarded(path: Path) -> None:
    pairs = fill(path, 10)
    shutil.copytree(path, path.with_name("store.new"))
    finish_rebuild(path)
    assert held(path) == pairs
    assert not path.with_name("store.new").exists()


@pytest.mark.root
def test_without_space_the_records_are_set_aside_only_if_peers_can_refill_them(
    tmp_path: Path,
) -> None:
    with small_disk(tmp_path / "disk", 32) as disk:
        store = disk / "store"
        write_table(store, {b"entry": b"kept"}, Family.META)
        table = write_table(store, {os.urandom(200): os.urandom(40_000) for _ in range(200)})
        (disk / "ballast").write_bytes(bytes(18 << 20))
        flip_bit(table, 20)
        before = {file.name: file.read_bytes() for file in store.glob("0*")}
        with pytest.raises(StorageFull):
            rebuild(store, "damage", tuning=TUNING)
        assert {file.name: file.read_bytes() for file in store.glob("0*")} == before
        assert not (disk / "store.new").exists()

        assert not rebuild(store, "damage", tuning=TUNING, has_peers=True).has_lost_state
        assert (held(store), lost(store), [*store.glob("*.blob")]) == ({}, EVERYTHING, [])
        assert {file.name: file.read_bytes() for file in disk.glob("store.old/0*")} == before


# --- the bounds of an unreadable range ------------------------------------------------------------


class OneGap:
    """A store without entries, whose scans fail if they touch the keys from `first` to `last`."""

    def __init__(self, first: bytes, last: bytes) -> None:
        self.first, self.last, self.probes = first, last, 0

    def scan_readable(self, family, start, end, limit):
        self.probes += 1
        return [], StorageDamaged("bad") if start <= self.last and self.first < end else None


@pytest.mark.parametrize("prefix", [b"", b"\x00", b"\xff" * 3, b"a long collection name" * 20])
@pytest.mark.parametrize("ending", [b"k", b"k\x00", b"k\xff\xff", b"z" * 300])
def test_the_bounds_of_a_gap_are_found_exactly(prefix: bytes, ending: bytes) -> None:
    first, last = prefix + b"k", prefix + ending
    store = OneGap(first, last)
    assert end_of_gap(store, Family.RECORDS, first, b"\xff" * 8 + b"\x00") == last + b"\x00"
    assert first_unreadable(OneGap(last, last), Family.RECORDS, b"") == last
    assert store.probes <= 20 * len(last) + 20


@pytest.mark.parametrize("choose", [min, max])
def test_a_table_that_no_error_names_is_found_and_costs_only_its_own_keys(tmp_path, choose):
    pairs = fill(store := tmp_path / "store", 500)
    with opened(store) as engine:
        put(engine, later := record(9_000))
    table = choose(sorted(store.glob("*.sst"))[:-1], key=lambda file: file.stat().st_size)
    content = table.read_bytes()
    at = content.index(b"mparator")  # The names of the table's properties are no longer sorted.
    table.write_bytes(content[:at] + b"a" + content[at + 1 :])
    assert rebuild(store, "properties unsorted", tuning=TUNING).tables == [table.name]
    found, spans = held(store), lost(store)
    assert found.pop(later[0]) == later[1]
    assert all(found.get(key) == data or is_in(spans, key) for key, data in pairs.items())


# --- random damage --------------------------------------------------------------------------------


def spoil(folder: Path, chance: random.Random) -> str:
    """Flip one bit or truncate one file anywhere in a store, and return a description."""
    files = sorted(
        file for file in folder.iterdir() if file.stat().st_size and not file.match("LOG*")
    )
    file = chance.choice(files)
    at = chance.randrange(file.stat().st_size)
    if chance.random() < 0.25:
        os.truncate(file, at)
        return f"{file.name} cut at {at}"
    content = bytearray(file.read_bytes())
    content[at] ^= 1 << chance.randrange(8)
    file.write_bytes(content)
    return f"{file.name} flipped at {at}"


@pytest.mark.long
def test_random_damage_never_causes_wrong_data_or_an_unreported_loss(
    tmp_path: Path, rng: random.Random
) -> None:
    """Each read of a cleanly stopped, then damaged store is correct, fails, or is marked
    unproven.
    """
    folder = DataDirectory.open(tmp_path / "n1", cluster_id="c", node_id="n1")
    pairs = fill(folder.store_path, 500)
    large = [record(number, times=BLOB_BYTES) for number in range(500, 505)]
    with opened(folder.store_path) as engine:
        put(engine, *large)
    pairs.update(large)
    folder.mark_clean_stop()
    folder.close()
    changed = 0
    for number in range(_PLACES):
        copy = tmp_path / f"copy{number}"
        shutil.copytree(tmp_path / "n1", copy)
        what = spoil(copy / "store", rng)
        changed += check(copy, pairs, what)
        shutil.rmtree(copy)
    assert changed > _PLACES // 4, "hardly any damage hit what matters"


def check(copy: Path, pairs: dict[bytes, bytes], what: str) -> bool:
    """Open a damaged data directory as a node does, and return whether damage was reported."""
    opened_folder = DataDirectory.open(copy, cluster_id="c", node_id="n1")
    with closing(opened_folder) as folder:
        store, keys = folder.store_path, list(pairs)
        wrong = folder.changed_files()
        try:
            engine = open_engine(store)
        except StorageDamaged as exc:
            rebuild(store, str(exc), tuning=TUNING)
            engine = open_engine(store)
        found = engine.multi_get(Family.RECORDS, keys)
        is_doubted = bool(wrong or has_loss(engine.damage))
        if any(isinstance(one, ReadFailure) for one in found):
            engine.close(clean=False)
            rebuild(store, "unreadable", tuning=TUNING)
            engine = open_engine(store)
            found = engine.multi_get(Family.RECORDS, keys)
        engine.close(clean=False)
    spans = lost(store)
    for key, one in zip(keys, found, strict=True):
        assert one in (None, pairs[key]), what
        assert one or is_doubted or is_in(spans, key), f"{what}: an absence that nobody doubts"
    return is_doubted or bool(spans)
