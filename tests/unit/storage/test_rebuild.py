"""A rebuild keeps the readable data, and damage never causes wrong data or an unreported loss."""

from __future__ import annotations

import os
import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.jobs.keyspace_cleanup import CLEANED
from kvnode.core.keys import StorageKey, encode_key
from kvnode.core.replica.journal_format import STATE, block_key
from kvnode.core.versions.dvvset import Context, Dot, Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import encode, make_version
from kvnode.storage import rebuild as rebuilding
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.durable import sync_folder
from kvnode.storage.engine import open_engine
from kvnode.storage.port import ReadFailure, StorageDamaged, StorageFull
from kvnode.storage.rebuild import (
    REBUILDS_MAX,
    _end_of_gap,
    finish_rebuild,
    forget_old,
    old_store,
    rebuild,
)
from kvnode.storage.rocks import BLOB_BYTES, Tuning
from tests.support.scale import scaled
from tests.support.stores import flip_bit, harm, newest, opened, put, records, small_disk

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


def test_rebuild_keeps_the_records_around_each_bad_block(path: Path) -> None:
    """An iterator cannot pass a bad block, so the rebuild searches for the next readable key."""
    pairs = fill(path)
    table = largest_table(path)
    for eighth in (1, 3, 5):
        flip_bit(table, eighth * table.stat().st_size // 8)
    salvage = rebuild(path, "a bad block", tuning=TUNING)
    kept = held(path)
    assert salvage.gaps == 3
    assert kept.items() <= pairs.items()
    assert COUNT - 3 * 100 < len(kept) < COUNT
    assert salvage.damaged == 0


@pytest.mark.parametrize("damage", ["flipped", "cut", "missing"])
def test_rebuild_keeps_all_records_except_unreadable_large_ones(path: Path, damage: str) -> None:
    small = dict(record(number) for number in range(0, 200, 2))
    large = dict(record(number, times=BLOB_BYTES) for number in range(1, 20, 2))
    engine = open_engine(path)
    put(engine, *small.items(), *large.items())
    engine.close()
    harm(newest(path, "*.blob"), damage)
    salvage = rebuild(path, "large values do not read", tuning=TUNING)
    kept = held(path)
    assert small.items() <= kept.items() <= (small | large).items()
    assert len(kept) == len(small) + (len(large) - 1 if damage == "flipped" else 0)
    assert salvage.gaps == len(large) + len(small) - len(kept)


def test_rebuild_keeps_metadata_hints_and_conflict_log_but_not_node_clock_or_trees(
    path: Path,
) -> None:
    fill(path)
    rebuild(path, "doubt", tuning=TUNING)
    with opened(path) as engine:
        found = {family: engine.scan(family, b"entry", b"entrz", 9) for family in Family}
    kept = [family for family in Family if found[family]]
    assert kept == [Family.META, Family.HINTS, Family.CONFLICT_LOG]


@pytest.mark.parametrize("key", [CLEANED, STATE, block_key(b"default", 1)])
def test_rebuild_omits_the_cleanup_progress_and_the_journal(path: Path, key: bytes) -> None:
    fill(path, 1)
    with opened(path) as engine:
        batch = WriteBatch()
        batch.put(Family.META, key, b"up to here")
        engine.write(batch)
    rebuild(path, "a test", tuning=TUNING)
    with opened(path) as engine:
        assert engine.multi_get(Family.META, [key, b"entry"]) == [None, b"META"]


def test_rebuild_recreates_the_conflict_index_from_the_records(path: Path) -> None:
    alive, torn, dead = record(1), record(2, siblings=2), record(3, is_tombstone=True)
    engine = open_engine(path)
    batch = WriteBatch()
    for key, data in (alive, torn, dead):
        batch.put(Family.RECORDS, key, data)
    engine.write(batch)
    engine.close()
    rebuild(path, "doubt", tuning=TUNING)
    with opened(path) as engine:
        assert engine.scan(Family.CONFLICTS, b"", None, 9) == [(torn[0], b"")]
        # The tombstone index is recreated with the trees
        # (kvnode.core.jobs.antientropy.tree_rebuild).
        assert engine.scan(Family.TOMBSTONES, b"", None, 9) == []


def test_rebuild_drops_a_record_with_a_bad_checksum_in_a_valid_block(path: Path) -> None:
    sound, spoilt = record(1), record(2)
    engine = open_engine(path)
    batch = WriteBatch()
    batch.put(Family.RECORDS, *sound)
    batch.put(Family.RECORDS, spoilt[0], spoilt[1][:-1] + b"?")
    engine.write(batch)
    engine.close()
    salvage = rebuild(path, "a bad checksum", tuning=TUNING)
    assert (salvage.kept, salvage.damaged) == (1, 1)
    assert held(path) == dict([sound])


def test_rebuilt_store_reports_damage_until_it_is_cleared(path: Path) -> None:
    fill(path, 10)
    rebuild(path, "two\nlines", tuning=TUNING)
    for _ in range(2):
        with opened(path) as engine:
            (line,) = engine.damage
            kept = "13 entries kept, 0 damaged records dropped, 0 unreadable ranges"
            assert line == f"rebuilt: two lines; {kept}"
    with opened(path) as engine:
        engine.forget_damage()
    forget_old(path)
    with opened(path) as engine:
        assert engine.damage == ()
    assert [each.name for each in path.parent.iterdir()] == [path.name]


@pytest.mark.parametrize("missing", ["MANIFEST-*", "CURRENT"])
def test_store_that_cannot_be_opened_is_set_aside_and_replaced_by_an_empty_one(
    path: Path, missing: str
) -> None:
    fill(path)
    newest(path, missing).unlink()
    with pytest.raises(StorageDamaged):
        open_engine(path)
    assert list(path.glob("*.sst"))
    salvage = rebuild(path, "it cannot be opened", tuning=TUNING)
    assert salvage.is_empty
    assert held(path) == {}
    assert len(list(old_store(path).glob("*.sst"))) > 0


@pytest.mark.parametrize("damage", ["cut", "missing"])
def test_truncated_or_missing_table_does_not_affect_other_column_families(
    path: Path, damage: str
) -> None:
    fill(path)
    harm(largest_table(path), damage)
    rebuild(path, "a table is not whole", tuning=TUNING)
    with opened(path) as engine:
        assert engine.multi_get(Family.META, [b"entry"]) == [b"META"]
        assert not any(isinstance(one, ReadFailure) for one in engine.multi_get(Family.META, [b""]))


def test_one_old_store_is_kept_and_consecutive_rebuilds_are_limited(path: Path) -> None:
    fill(path, 10)
    for number in range(REBUILDS_MAX):
        rebuild(path, f"damage {number}", tuning=TUNING)
    beside = sorted(each.name for each in path.parent.iterdir())
    assert beside == ["store", "store.old", "store.rebuilds"]
    with pytest.raises(StorageDamaged, match=r"rebuilt 5 times.*damage 5"):
        rebuild(path, "damage 5", tuning=TUNING)
    assert len(held(path)) == 10
    forget_old(path)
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


@pytest.mark.parametrize("step", range(6))
def test_a_crash_at_any_step_leaves_the_old_store_or_the_finished_new_one(
    path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """The steps are the renames, removals and syncs of the swap. The next start cleans up."""
    pairs = fill(path, 50)
    rebuild(path, "earlier", tuning=TUNING)  # so that there is an old store to remove
    with opened(path) as engine:
        engine.forget_damage()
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
        real_swap, real_remove = rebuilding._swap, shutil.rmtree

        def swap(store: Path, new: Path) -> None:
            patch.setattr(shutil, "rmtree", dying(real_remove))
            real_swap(store, new)

        patch.setattr(rebuilding, "_swap", swap)
        # Like a real crash, this leaves the new directory behind.
        try:
            rebuild(path, "now", tuning=TUNING)
            assert step == 5, "no step is left to die at"
        except Crash:
            assert step < 5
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
def test_rebuild_without_enough_space_leaves_the_old_store_unchanged(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 16) as disk:
        store = disk / "store"
        engine = open_engine(store, min_free_bytes=0)
        key, _ = record(1)
        value = os.urandom(6 << 20)
        one = make_version(
            key, dot=Dot(1, 1), timestamp=Timestamp(1), write_id=bytes(16), value=value
        )
        batch = WriteBatch()
        batch.put(Family.RECORDS, key, encode(key, Record(Context({1: 1}), (one,), ())))
        engine.write(batch)
        engine.close()
        (disk / "ballast").write_bytes(bytes(3 << 20))
        before = sorted(file.name for file in store.iterdir() if not file.match("LOG*"))
        with pytest.raises(StorageFull):
            rebuild(store, "damage", tuning=TUNING)
        assert sorted(file.name for file in store.iterdir() if not file.match("LOG*")) == before
        assert not (disk / "store.new").exists()


# --- the end of an unreadable range ---------------------------------------------------------------


def _number(place: bytes) -> int:
    return int.from_bytes(place)


@pytest.mark.parametrize("first", [0, 5, 1 << 64, (1 << 128) - 300])
@pytest.mark.parametrize("length", [1, 2, 255, 1 << 40, 1 << 127])
def test_the_end_of_a_gap_is_found_exactly_and_within_few_probes(first: int, length: int) -> None:
    probes = 0

    def reads_at(place: bytes) -> bool:
        nonlocal probes
        probes += 1
        return _number(place) >= first + length

    end = _end_of_gap(reads_at, first.to_bytes(16) + b"and more")
    expected = first + length if first + length < 1 << 128 else None
    assert (None if end is None else _number(end)) == expected
    assert probes <= 256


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
        wrong = folder.check_seal()
        try:
            engine = open_engine(store)
        except StorageDamaged as exc:
            rebuild(store, str(exc), tuning=TUNING)
            engine = open_engine(store)
        found = engine.multi_get(Family.RECORDS, keys)
        is_doubted = bool(wrong or engine.damage)
        if any(isinstance(one, ReadFailure) for one in found):
            engine.close(clean=False)
            rebuild(store, "unreadable", tuning=TUNING)
            engine = open_engine(store)
            found, is_doubted = engine.multi_get(Family.RECORDS, keys), bool(engine.damage)
        engine.close(clean=False)
    for key, one in zip(keys, found, strict=True):
        assert one in (None, pairs[key]), what
        assert one is not None or is_doubted, f"{what}: an absence that nobody doubts"
    return is_doubted
