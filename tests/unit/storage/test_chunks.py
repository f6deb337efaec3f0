"""A chunked record is either complete or absent, and its chunks are removed with it."""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

import pytest
import rocksdict
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.versions.dvvset import Context, Dot, Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import DamagedRecord, encode, make_version, verify
from kvnode.storage import chunks
from kvnode.storage.compaction_policy import free_bytes
from kvnode.storage.engine import RocksEngine, open_engine, open_read_only
from kvnode.storage.port import CHUNK_REFERENCE, StorageStalled
from kvnode.storage.rebuild import rebuild
from kvnode.storage.rocks import CHUNKS, COLUMNS, RocksStore, Tuning
from tests.support.processes.powercut import cut_power
from tests.support.stores import (
    chunks_held,
    chunks_needed,
    copy_live,
    newest,
    opened,
    put,
    put_staged,
    records,
    small_disk,
    wait_until,
)

_SMALL = 4
LARGE = os.urandom(5 * _SMALL + 1)
OTHER = os.urandom(3 * _SMALL)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", _SMALL)


def test_store_has_no_chunks_family_until_a_value_is_staged(path: Path) -> None:
    with opened(path) as engine:
        put(engine, (b"a", LARGE))
        assert not engine._open_store().has_chunks


def test_an_older_kvnode_refuses_a_store_with_chunks(path: Path) -> None:
    """An older version opens only the column families that it knows; see `_NEWER` in rocks.py."""
    with opened(path) as engine:
        put_staged(engine, b"a", LARGE)
    known = dict.fromkeys(COLUMNS.values(), rocksdict.Options(raw_mode=True))
    with pytest.raises(Exception, match="Column families not opened"):
        rocksdict.Rdict(str(path), rocksdict.Options(raw_mode=True), column_families=known)


def test_replacing_or_deleting_a_record_deletes_its_chunks(path: Path) -> None:
    with opened(path) as engine:
        for name in (b"a", b"b", b"c"):
            put_staged(engine, name, LARGE)
        assert len(chunks_held(engine)) == 3 * 6
        put_staged(engine, b"a", OTHER)
        put(engine, (b"b", b"small"))
        batch = WriteBatch()
        batch.delete(Family.RECORDS, b"c")
        engine.write(batch)
        assert chunks_held(engine) == chunks_needed(engine) != []
        assert records(engine) == {b"a": OTHER, b"b": b"small"}


def test_hint_chunks_are_independent_of_a_record_with_the_same_key(path: Path) -> None:
    with opened(path) as engine:
        put_staged(engine, b"a", LARGE)
        for name, value in ((b"a", OTHER), (b"b", LARGE)):
            _keep(engine, name, value)
        batch = WriteBatch()
        batch.delete_range(Family.RECORDS, b"", None)
        engine.write(batch)
        assert engine.multi_get(Family.HINTS, [b"a", b"b"]) == [b"1" + OTHER, b"1" + LARGE]
        assert engine.scan(Family.HINTS, b"", None, 1) == [(b"a", b"1" + OTHER)]
        assert chunks_held(engine) == chunks_needed(engine) != []
        batch = WriteBatch()
        batch.delete(Family.HINTS, b"a")
        batch.put(Family.HINTS, b"b", b"small")
        engine.write(batch)
        assert engine.multi_get(Family.HINTS, [b"a", b"b"]) == [None, b"small"]
        assert chunks_held(engine) == []


def _keep(engine: RocksEngine, name: bytes, end: bytes) -> None:
    """Stage the tail of a hint, and then store the hint."""
    for _ in engine.stage(Family.HINTS, name, end):
        pass
    batch = WriteBatch()
    batch.put(Family.HINTS, name, b"1" + end)
    engine.write(batch)


def test_sweep_removes_chunks_of_records_that_are_no_longer_tracked(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "_RECENT_MAX", 2)
    names = [b"%d" % number for number in range(12)]
    with opened(path) as engine:
        store = engine._open_store()
        _sweep(store)
        for name in names:
            put_staged(engine, name, LARGE)
            store.drop_unclaimed()
        put(engine, *((name, b"small") for name in names[:9]))
        assert set(chunks_held(engine)) > set(chunks_needed(engine))
        _sweep(store)
        assert chunks_held(engine) == chunks_needed(engine) != []
        assert records(engine) == {n: b"small" if n in names[:9] else LARGE for n in names}


@pytest.mark.parametrize("has_titles", [True, False])
def test_sweep_removes_orphaned_chunks_after_a_restart(
    path: Path, monkeypatch: pytest.MonkeyPatch, has_titles: bool
) -> None:
    """The records are replaced without being read first. Older stores have chunks without
    titles.
    """
    monkeypatch.setattr(chunks, "_SWEPT", 2)
    names = [b"a", b"a\x00", b"a\x00\x01", b"b"]
    with opened(path) as engine:
        for name in names:
            put_staged(engine, name, LARGE)
        if not has_titles:
            titles = [name for name in chunks_held(engine) if chunks._title_in(name) == name]
            assert len(titles) == len(names)
            engine._open_store().write([(CHUNKS, title, None) for title in titles])
    with opened(path) as engine:
        store = engine._open_store()
        put(engine, *((name, b"small") for name in names[:3]))
        for _ in engine.stage(Family.RECORDS, b"c", OTHER):
            pass
        _sweep(store)
        put(engine, (b"c", b"1" + OTHER))
        assert set(chunks_needed(engine)) - set(chunks_held(engine)) <= {
            chunks._title_in(name) for name in chunks_needed(engine)
        }
        assert set(chunks_held(engine)) <= set(chunks_needed(engine))
        assert records(engine) == dict.fromkeys(names[:3], b"small") | {
            b"b": LARGE, b"c": b"1" + OTHER,
        }  # fmt: skip


def _sweep(store: chunks.ChunkedStore) -> None:
    """Run a complete sweep."""
    store.sweep()
    while store._swept is not None:
        store.sweep()


def test_last_change_of_a_key_in_a_batch_wins(path: Path) -> None:
    with opened(path) as engine:
        for _ in engine.stage(Family.RECORDS, b"a", LARGE):
            pass
        put(engine, (b"a", b"1" + LARGE), (b"a", b"2" + LARGE), (b"b", LARGE))
        assert records(engine) == {b"a": b"2" + LARGE, b"b": LARGE}
        assert chunks_held(engine) == chunks_needed(engine) != []


def test_staged_chunks_are_dropped_if_their_record_never_arrives(path: Path) -> None:
    with opened(path) as engine:
        for _ in engine.stage(Family.RECORDS, b"a", LARGE):
            pass
        store = engine._open_store()
        store.drop_unclaimed()
        put(engine, (b"b", b""))
        assert len(chunks_held(engine)) == 8  # the record may still arrive
        store.drop_unclaimed()
        put(engine, (b"b", b""))
        assert chunks_held(engine) == []
        put(engine, (b"a", b"1" + LARGE))
        assert records(engine) == {b"a": b"1" + LARGE, b"b": b""}


@pytest.mark.parametrize("taken", [0, 2])
def test_stall_during_staging_does_not_affect_a_later_attempt(
    path: Path, monkeypatch: pytest.MonkeyPatch, taken: int
) -> None:
    with opened(path) as engine:
        put_staged(engine, b"a", LARGE)
        steps = engine.stage(Family.RECORDS, b"a", OTHER)
        for _ in range(taken):
            next(steps)
        with monkeypatch.context() as stalled:
            stalled.setattr(RocksStore, "write", _stall)
            assert next(steps, None) is None
        put_staged(engine, b"a", OTHER)
        assert records(engine) == {b"a": OTHER}
        assert chunks_held(engine) == chunks_needed(engine) != []


def _stall(*_: object) -> None:
    raise StorageStalled("a test")


def test_missing_chunk_fails_the_record_checksum(path: Path) -> None:
    key = encode_key("default", b"key")
    version = make_version(
        key, dot=Dot(1, 1), timestamp=Timestamp(1), write_id=bytes(16), value=os.urandom(99)
    )
    record = encode(key, Record(Context({1: 1}, frozenset()), (version,), ()))
    with opened(path) as engine:
        put_staged(engine, key, record, head=len(record) - 99)
        verify(key, records(engine)[key])
        engine._open_store().write([(CHUNKS, chunks_held(engine)[8], None)])
        for found in (engine.multi_get(Family.RECORDS, [key])[0], records(engine)[key]):
            assert isinstance(found, bytes)
            with pytest.raises(DamagedRecord):
                verify(key, found)


@pytest.mark.slow
def test_read_only_and_salvage_openings_reassemble_chunked_records(path: Path) -> None:
    with opened(path) as engine:
        put_staged(engine, b"a", LARGE)
        engine.flush()
        reader = open_read_only(path)
        assert reader.multi_get(Family.RECORDS, [b"a"]) == [LARGE]
        reader.close()
    store = chunks.ChunkedStore(path, tuning=Tuning(), read_only=True, is_salvage=True)
    assert store.scan_readable(Family.RECORDS, b"", None, 9) == ([(b"a", LARGE)], None)
    store.close()
    rebuild(path, "a test", tuning=Tuning())
    with opened(path) as engine:
        assert engine.multi_get(Family.RECORDS, [b"a"]) == [LARGE]


@pytest.fixture
def cut(path: Path) -> tuple[Path, int, int]:
    """Return the log of a store in which one chunked record replaced another.

    Also return the log's length before and after the replacement.
    """
    with opened(path) as engine:
        put_staged(engine, b"a", LARGE)
        engine.flush()
        synced = newest(path, "*.log").stat().st_size
        put_staged(engine, b"a", OTHER)
        put(engine, (b"b", b"behind"))
        engine.flush()
        copy = copy_live(path)
    log = newest(copy, "*.log")
    return log, synced, log.stat().st_size


@pytest.mark.slow
def test_log_truncated_anywhere_leaves_the_old_or_the_new_record(
    cut: tuple[Path, int, int], tmp_path: Path
) -> None:
    log, synced, size = cut
    seen = []
    for end in [*range(synced, size, 11), size]:
        store = tmp_path / "cut"
        shutil.copytree(log.parent, store)
        os.truncate(store / log.name, end)
        with opened(store) as engine:
            assert engine.damage == ()
            found = records(engine)
            assert chunks_held(engine) == chunks_needed(engine) != []
        if not seen or seen[-1] != found:
            seen.append(found)
        shutil.rmtree(store)
    assert seen == [{b"a": LARGE}, {b"a": OTHER}, {b"a": OTHER, b"b": b"behind"}]


@pytest.mark.slow
def test_space_of_replaced_chunks_is_reclaimed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 64 << 10)
    with small_disk(tmp_path / "disk", 256) as disk:
        before = free_bytes(disk)
        engine = open_engine(disk / "store", tuning=Tuning().fit(256 << 20), is_start=True)
        for number in range(300):
            put_staged(engine, b"%d" % (number % 20), os.urandom(1_000_000))
            if number % 20 == 0:
                engine._open_store().tidy()

        def is_staged() -> bool:
            """A value is stored whole if RocksDB stalls, or has filled the disk for a moment."""
            engine._open_store().tidy()
            names = {b"%d" % number for number in range(20)}
            for name in names - {key[1 : key.index(0)] for key in chunks_needed(engine)}:
                put_staged(engine, name, os.urandom(1_000_000))
            return len(chunks_needed(engine)) == 20 * 17

        wait_until(is_staged)
        assert len(chunks_held(engine)) == 20 * 17

        def is_free() -> bool:
            engine._open_store().tidy()
            return before - free_bytes(disk) < 128 << 20

        wait_until(is_free)
        engine.close()


@pytest.mark.slow
def test_space_of_deleted_chunks_is_reclaimed_on_an_idle_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 64 << 10)
    with small_disk(tmp_path / "disk", 256) as disk:
        engine = open_engine(disk / "store", tuning=Tuning().fit(256 << 20), is_start=True)
        before = free_bytes(disk)
        names = [b"%d" % number for number in range(100)]
        for name in names:
            put_staged(engine, name, os.urandom(1_000_000))
        for name in names:
            engine.multi_get(Family.RECORDS, [name])
            batch = WriteBatch()
            batch.put(Family.RECORDS, name, b"gone")
            batch.freed = 1_000_000
            engine.write(batch)

        def is_free() -> bool:
            engine._open_store().tidy()
            return before - free_bytes(disk) < 40 << 20

        wait_until(is_free)
        engine.close()


_NAMES = st.sampled_from([b"a", b"a\x00", b"a\x00\x01", b"a\xff", b"b"])
_VALUES = st.binary(max_size=20).filter(lambda value: not value.startswith(CHUNK_REFERENCE))
"""Values without the prefix that the engine reserves, which Hypothesis can find in the source."""


class _ChunksAgainstDict(RuleBasedStateMachine):
    """Compares a chunked store with a dict under random writes, sweeps and crashes."""

    @initialize()
    def start(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="kvnode-test-"))
        self.life = 0
        self.engine = self._open()
        self.visible: dict[bytes, bytes] = {}
        self.durable: dict[bytes, bytes] = {}

    def _open(self) -> RocksEngine:
        return open_engine(self._store, sync_journal=self.folder / "syncs")

    @property
    def _store(self) -> Path:
        return self.folder / f"store-{self.life}"

    @rule(name=_NAMES, value=_VALUES, head=st.integers(0, 3))
    def put(self, name: bytes, value: bytes, head: int) -> None:
        put_staged(self.engine, name, value, head=head)
        self.visible[name] = value

    @rule(name=_NAMES, value=st.binary(min_size=1, max_size=20), steps=st.integers(1, 6))
    def stage(self, name: bytes, value: bytes, steps: int) -> None:
        for _ in zip(range(steps), self.engine.stage(Family.RECORDS, name, value), strict=False):
            pass

    @rule(name=_NAMES)
    def delete(self, name: bytes) -> None:
        self.engine.multi_get(Family.RECORDS, [name])
        batch = WriteBatch()
        batch.delete(Family.RECORDS, name)
        self.engine.write(batch)
        self.visible.pop(name, None)

    @rule(start=_NAMES, end=st.none() | _NAMES)
    def empty(self, start: bytes, end: bytes | None) -> None:
        if end is None or start < end:
            batch = WriteBatch()
            batch.delete_range(Family.RECORDS, start, end)
            self.engine.write(batch)
            gone = [name for name in self.visible if start <= name and (end is None or name < end)]
            for name in gone:
                del self.visible[name]

    @rule()
    def flush(self) -> None:
        self.engine.flush()
        self.durable = dict(self.visible)

    @rule()
    def drop_unclaimed(self) -> None:
        self.engine._open_store().drop_unclaimed()

    @rule()
    def sweep(self) -> None:
        _sweep(self.engine._open_store())

    @rule(name=_NAMES)
    def delete_unread(self, name: bytes) -> None:
        batch = WriteBatch()
        batch.delete(Family.RECORDS, name)
        self.engine.write(batch)
        self.visible.pop(name, None)

    @rule(loses_power=st.booleans())
    def begin_anew(self, *, loses_power: bool) -> None:
        if loses_power:
            before = self._store
            self.life += 1
            copy_live(before, self._store)
            cut_power(self._store, self.folder / "syncs")
            self.visible = dict(self.durable)
        self.engine.close(clean=False)
        self.engine = self._open()
        self.durable = dict(self.visible)
        assert self.engine.damage == ()
        assert not any(name.startswith(chunks._MARK) for name in chunks_held(self.engine))
        _sweep(self.engine._open_store())
        assert chunks_held(self.engine) == chunks_needed(self.engine)

    @rule()
    def look(self) -> None:
        names = [b"b", b"a", b"a\x00", b"a\x00\x01", b"a\xff"]
        found = self.engine.multi_get(Family.RECORDS, names)
        assert found == [self.visible.get(name) for name in names]
        pairs = self.engine.scan(Family.RECORDS, b"", None, 9)
        assert pairs == sorted(self.visible.items())
        assert set(chunks_needed(self.engine)) <= set(chunks_held(self.engine))

    def teardown(self) -> None:
        if hasattr(self, "engine"):
            self.look()
            self.engine.close(clean=False)
            shutil.rmtree(self.folder)


TestChunksAgainstDict = pytest.mark.slow(_ChunksAgainstDict.TestCase)
TestChunksAgainstDict.settings = settings(max_examples=20, stateful_step_count=25)
