"""The contract of `kvnode.storage.port`, checked against every engine.

The engines are RocksDB, and the memory engine in three forms: as a node's store, with the faults of
the unit tests, and as the simulator's disk. A node's memory store loses its records in a crash, so
tests/unit/storage/test_memory_store.py replaces the tests that need a `Machine` for it.
"""

from __future__ import annotations

import os
import random
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from kvnode.core.base.batch import Family, WriteBatch, is_end
from kvnode.core.constants import SCAN_BYTES
from kvnode.core.keys import encode_key, keyspace_of
from kvnode.storage import engine as rocks_engine
from kvnode.storage import port
from kvnode.storage.engine import RocksEngine, open_engine
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import (
    BEHIND_ALL,
    CHUNK_REFERENCE,
    Engine,
    ReadFailure,
    StorageDamaged,
    StorageFenced,
    StorageFull,
    scan_all,
)
from tests.sim.world.disk import Disk
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.processes.powercut import cut_power
from tests.support.stores import copy_live, flip_bit, newest, put, put_staged


class Machine(ABC):
    """A machine with one store: it can be killed, lose power, and be started again."""

    engine: Engine

    @abstractmethod
    def kill(self) -> None:
        """Kill the process abruptly, and start it again."""

    @abstractmethod
    def lose_power(self) -> None:
        """Discard all unsynced data, and start again."""

    @abstractmethod
    def fail_next_sync(self, patch: pytest.MonkeyPatch) -> None:
        """Make the disk report an error for the next sync, and only for that one."""

    @abstractmethod
    def fill_disk(self, patch: pytest.MonkeyPatch) -> None:
        """Leave no free space."""

    @abstractmethod
    def damage(self, keys: list[bytes]) -> None:
        """Make some records in the middle of `keys`, which are all the records, unreadable."""

    def discard(self) -> None:
        """Clean up."""
        self.engine.close(clean=False)


class RocksMachine(Machine):
    def __init__(self, folder: Path) -> None:
        self.engine: RocksEngine
        folder.mkdir()
        self._folder = folder
        self._journal = folder / "syncs"
        self._life = 0
        self._start()

    def kill(self) -> None:
        self.engine.close(clean=False)
        self._start()

    def lose_power(self) -> None:
        # Use a copy of the open store, because RocksDB syncs everything when it is closed.
        before = self._store
        self._life += 1
        copy_live(before, self._store)
        cut_power(self._store, self._journal)
        self.engine.close(clean=False)
        shutil.rmtree(before)
        self._start()

    def fail_next_sync(self, patch: pytest.MonkeyPatch) -> None:
        def fail_once(_: Path) -> None:
            patch.undo()
            raise OSError("Input/output error")

        patch.setattr(rocks_engine, "empty_drive", fail_once)

    def fill_disk(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(rocks_engine, "_free_bytes", lambda _: 0)
        self.engine.tidy()  # measures the free space

    def damage(self, keys: list[bytes]) -> None:
        self.kill()  # opening moves the log into a table file
        self.engine.close()
        table = newest(self._store, "*.sst")
        flip_bit(table, table.stat().st_size // 2)
        self._start()

    def discard(self) -> None:
        super().discard()
        shutil.rmtree(self._folder)

    @property
    def _store(self) -> Path:
        return self._folder / f"store-{self._life}"

    def _start(self) -> None:
        self.engine = open_engine(self._store, sync_journal=self._journal)


class FaultyMachine(Machine):
    def __init__(self) -> None:
        self.engine: FaultyEngine = FaultyEngine()

    def kill(self) -> None:
        self.engine.close(clean=False)
        self.engine.reopen()

    def lose_power(self) -> None:
        self.engine.crash()

    def fail_next_sync(self, patch: pytest.MonkeyPatch) -> None:
        self.engine.faults.fails_next_flush = True

    def fill_disk(self, patch: pytest.MonkeyPatch) -> None:
        self.engine.faults.is_full = True

    def damage(self, keys: list[bytes]) -> None:
        self.engine.spaces.unreadable[Family.RECORDS, keys[len(keys) // 2]] = "Corruption"


class SimulatedMachine(Machine):
    def __init__(self) -> None:
        self.engine: Disk = Disk()

    def kill(self) -> None:
        self.engine.close(clean=False)
        self.engine.open()

    def lose_power(self) -> None:
        self.engine.crash(random.Random(0), keeps=False)
        self.engine.open()

    def fail_next_sync(self, patch: pytest.MonkeyPatch) -> None:
        self.engine.fails_next_sync = True

    def fill_disk(self, patch: pytest.MonkeyPatch) -> None:
        self.engine.is_full = self.engine.is_exhausted = True

    def damage(self, keys: list[bytes]) -> None:
        self.engine.unreadable(Family.RECORDS, keys[len(keys) // 2])


MACHINES: dict[str, Callable[[Path], Machine]] = {
    "rocks": RocksMachine,
    "faulty": lambda _: FaultyMachine(),
    "simulator": lambda _: SimulatedMachine(),
}


@pytest.fixture(params=MACHINES)
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine]:
    made = MACHINES[request.param](tmp_path / "disk")
    yield made
    made.discard()


@pytest.fixture(params=[*MACHINES, "memory"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    if request.param == "memory":
        yield MemoryStore(tmp_path / "state", lambda _: True, limit_bytes=1 << 30, reserve_bytes=1)
        return
    made = MACHINES[request.param](tmp_path / "disk")
    yield made.engine
    made.discard()


def _slice(engine: Engine, start: bytes = b"", end: bytes | None = None) -> list[bytes]:
    return [key for key, _ in engine.scan(Family.RECORDS, start, end, 100)]


def test_multi_get_returns_values_in_request_order_and_none_for_missing_keys(
    engine: Engine,
) -> None:
    put(engine, (b"a", b"1"), (b"b", b""))
    found = engine.multi_get(Family.RECORDS, [b"b", b"absent", b"a", b"b"])
    assert found == [b"", None, b"1", b""]
    assert engine.multi_get(Family.RECORDS, ()) == []


def test_cold_and_warm_do_not_change_the_stored_data(engine: Engine) -> None:
    put(engine, (b"a", b"1"))
    requested = [b"a", b"absent"]
    engine.warm(Family.RECORDS, requested)
    assert engine.cold(Family.RECORDS, requested) == []
    assert engine.multi_get(Family.RECORDS, requested) == [b"1", None]


def test_scan_stops_at_the_byte_limit_and_is_not_taken_for_the_end(engine: Engine) -> None:
    large = bytes(SCAN_BYTES // 2)
    put(engine, *((name, large) for name in (b"a", b"b", b"c")))
    first = engine.scan(Family.RECORDS, b"", None, 100)
    assert [key for key, _ in first] == [b"a", b"b"]
    assert not is_end(first, 100)
    rest = engine.scan(Family.RECORDS, b"b\x00", None, 100)
    assert [key for key, _ in rest] == [b"c"]
    assert is_end(rest, 100)
    last = engine.scan(Family.RECORDS, b"", None, 100, is_reverse=True)
    assert [key for key, _ in last] == [b"c", b"b"]


def test_the_byte_bound_of_a_scan_counts_keys_and_staged_values(engine: Engine) -> None:
    put_staged(engine, b"a", bytes(SCAN_BYTES - 2))  # With its key, one byte below the limit.
    put(engine, (b"b", b""), (b"c", b""))
    assert _slice(engine) == [b"a", b"b"]


def test_value_above_the_scan_byte_limit_is_returned_alone(engine: Engine) -> None:
    put(engine, (b"a", bytes(2 * SCAN_BYTES)), (b"b", b""))
    assert [key for key, _ in engine.scan(Family.RECORDS, b"", None, 100)] == [b"a"]


def test_batch_stores_its_own_values_regardless_of_what_was_staged(engine: Engine) -> None:
    large, other = os.urandom(200_000), os.urandom(200_000)
    put_staged(engine, b"a", b"1" + large)
    put_staged(engine, b"b", b"1" + large)
    for _ in engine.stage(Family.RECORDS, b"b", other):
        pass  # This staged value is never written.
    for _, _ in zip(range(2), engine.stage(Family.RECORDS, b"c", other), strict=False):
        pass  # This value is only partly staged.
    put(engine, (b"b", b"small"), (b"c", b"1" + other))
    assert engine.multi_get(Family.RECORDS, [b"b", b"a", b"c"]) == [
        b"small", b"1" + large, b"1" + other,
    ]  # fmt: skip
    assert len(engine.scan(Family.RECORDS, b"", None, 9)) == 3


def test_range_delete_removes_staged_records_but_not_a_put_in_its_batch(machine: Machine) -> None:
    engine = machine.engine
    large = os.urandom(200_000)
    for name in (b"a", b"b"):
        put_staged(engine, name, b"1" + large)
    for _ in engine.stage(Family.RECORDS, b"c", large):
        pass
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"b", None)
    batch.put(Family.RECORDS, b"c", b"2" + large)
    engine.write(batch)
    machine.kill()
    found = machine.engine.multi_get(Family.RECORDS, [b"a", b"b", b"c"])
    assert found == [b"1" + large, None, b"2" + large]


def test_scan_all_returns_every_page_of_a_family(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(port, "_PAGE", 3)
    pairs = [(b"%02d" % number, b"v") for number in range(9)]
    put(engine, *pairs)
    assert list(scan_all(engine, Family.RECORDS)) == pairs


def test_column_families_keep_the_same_key_separate(engine: Engine) -> None:
    batch = WriteBatch()
    for family in Family:
        batch.put(family, b"key", family.name.encode())
    engine.write(batch)
    for family in Family:
        assert engine.multi_get(family, (b"key",)) == [family.name.encode()]


def test_the_last_change_of_a_key_in_a_batch_wins(engine: Engine) -> None:
    batch = WriteBatch()
    batch.put(Family.RECORDS, b"twice", b"1")
    batch.put(Family.RECORDS, b"twice", b"2")
    batch.put(Family.RECORDS, b"gone", b"1")
    batch.delete(Family.RECORDS, b"gone")
    batch.delete(Family.RECORDS, b"never there")
    engine.write(batch)
    assert engine.scan(Family.RECORDS, b"", None, 9) == [(b"twice", b"2")]


def test_range_delete_is_applied_before_the_puts_of_its_batch(engine: Engine) -> None:
    put(engine, *((name, b"old") for name in (b"a", b"b", b"c", b"d")))
    batch = WriteBatch()
    batch.put(Family.RECORDS, b"c", b"new")
    batch.delete_range(Family.RECORDS, b"b", b"d")
    engine.write(batch)
    assert _slice(engine) == [b"a", b"c", b"d"]
    assert engine.multi_get(Family.RECORDS, [b"b", b"c"]) == [None, b"new"]


def test_open_ended_range_delete_affects_only_its_own_family(engine: Engine) -> None:
    batch = WriteBatch()
    last = b"\xff" * 8 + "\U0010ffff".encode()  # no storage key is higher
    for family in (Family.RECORDS, Family.FLOORS):
        for name in (b"a", b"b", last):
            batch.put(family, name, b"")
    engine.write(batch)
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"b", None)
    engine.write(batch)
    assert _slice(engine) == [b"a"]
    assert len(engine.scan(Family.FLOORS, b"", None, 9)) == 3


def test_range_delete_survives_a_power_cut_only_if_it_was_flushed(machine: Machine) -> None:
    put(machine.engine, (b"a", b"1"), (b"b", b"1"))
    machine.engine.flush()
    batch = WriteBatch()
    batch.delete_range(Family.RECORDS, b"", None)
    machine.engine.write(batch)
    machine.lose_power()
    assert _slice(machine.engine) == [b"a", b"b"]
    machine.engine.write(batch)
    machine.engine.flush()
    machine.lose_power()
    assert _slice(machine.engine) == []


def test_a_scan_is_in_byte_order_from_start_to_before_end(engine: Engine) -> None:
    keys = [b"\x00", b"a", b"a\x00", b"a\xff", b"b", b"\xff\xff"]
    put(engine, *((key, b"v") for key in reversed(keys)))
    assert _slice(engine) == keys
    assert _slice(engine, b"a", b"b") == [b"a", b"a\x00", b"a\xff"]
    assert _slice(engine, b"a\x00") == keys[2:]


def test_a_scan_of_an_empty_or_reversed_range_returns_nothing(engine: Engine) -> None:
    put(engine, (b"", b"v"), (b"a", b"v"), (b"b", b"v"), (b"c", b"v"))
    for start, end in ((b"", b""), (b"b", b"b"), (b"c", b"b"), (b"a", b""), (BEHIND_ALL, None)):
        for is_reverse in (False, True):
            assert engine.scan(Family.RECORDS, start, end, 9, is_reverse=is_reverse) == []


def test_paged_scan_returns_every_key_once(engine: Engine) -> None:
    keys = [b"%03d" % number for number in range(10)]
    put(engine, *((key, b"v") for key in keys))
    met: list[bytes] = []
    while piece := engine.scan(Family.RECORDS, met[-1] + b"\x00" if met else b"", None, 3):
        assert len(piece) <= 3
        met += [key for key, _ in piece]
    assert met == keys


def test_positions_count_writes_and_a_flush_reaches_the_newest(engine: Engine) -> None:
    assert (engine.written, engine.durable) == (0, 0)
    assert [put(engine, (b"k", b"v")) for _ in range(3)] == [1, 2, 3]
    assert (engine.written, engine.durable) == (3, 0)
    assert engine.flush() == 3
    assert (engine.written, engine.durable) == (3, 3)


def test_an_empty_batch_is_a_write_like_any_other(engine: Engine) -> None:
    assert engine.write(WriteBatch()) == 1
    assert engine.flush() == 1


def test_a_killed_process_loses_nothing_it_wrote(machine: Machine) -> None:
    put(machine.engine, (b"a", b"1"))
    machine.kill()
    assert machine.engine.multi_get(Family.RECORDS, [b"a"]) == [b"1"]
    assert machine.engine.written == 0
    assert machine.engine.damage == ()


def test_a_power_cut_loses_what_was_written_after_the_last_flush(machine: Machine) -> None:
    put(machine.engine, (b"kept", b"1"), (b"changed", b"1"), (b"deleted", b"1"))
    machine.engine.flush()
    batch = WriteBatch()
    batch.put(Family.RECORDS, b"new", b"2")
    batch.put(Family.RECORDS, b"changed", b"2")
    batch.delete(Family.RECORDS, b"deleted")
    machine.engine.write(batch)
    machine.lose_power()
    left = machine.engine.scan(Family.RECORDS, b"", None, 9)
    assert left == [(b"changed", b"1"), (b"deleted", b"1"), (b"kept", b"1")]
    assert machine.engine.damage == ()


def test_a_clean_close_makes_everything_durable(machine: Machine) -> None:
    put(machine.engine, (b"a", b"1"))
    machine.engine.close(clean=True)
    machine.engine.close(clean=True)
    machine.lose_power()
    assert machine.engine.multi_get(Family.RECORDS, [b"a"]) == [b"1"]


def test_a_closed_engine_refuses_reads_and_writes(engine: Engine) -> None:
    put(engine, (b"a", b"1"))
    engine.close()
    for call in (
        lambda: put(engine, (b"a", b"2")),
        engine.flush,
        lambda: engine.multi_get(Family.RECORDS, [b"a"]),
        lambda: engine.scan(Family.RECORDS, b"", None, 1),
        lambda: engine.cold(Family.RECORDS, [b"a"]),
        engine.approximate_count,
        engine.size_bytes,
    ):
        with pytest.raises(StorageFenced, match="closed"):
            call()
    engine.warm(Family.RECORDS, [b"a"])
    assert list(engine.stage(Family.RECORDS, b"a", b"end")) == []
    assert engine.fenced is None


def test_a_failed_sync_fences_the_engine_until_it_is_reopened(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = machine.engine
    put(engine, (b"a", b"1"))
    machine.fail_next_sync(monkeypatch)
    for call in (engine.flush, engine.flush, lambda: put(engine, (b"b", b"1"))):
        with pytest.raises(StorageFenced):
            call()
    assert engine.fenced is not None
    assert (engine.written, engine.durable) == (1, 0)
    assert list(engine.stage(Family.RECORDS, b"a", b"end")) == []
    assert engine.multi_get(Family.RECORDS, [b"a", b"b"]) == [b"1", None]
    with pytest.raises(StorageFenced):
        engine.close(clean=True)  # the caller must not record a clean stop
    engine.close(clean=True)
    machine.kill()
    assert machine.engine.fenced is None
    assert put(machine.engine, (b"b", b"1")) == machine.engine.flush() == 1


def test_a_full_disk_refuses_a_write_without_applying_it(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = machine.engine
    assert (engine.is_full, engine.is_exhausted) == (False, False)
    machine.fill_disk(monkeypatch)
    assert (engine.is_full, engine.is_exhausted) == (True, True)
    with pytest.raises(StorageFull):
        put(engine, (b"a", b"1"))
    assert list(engine.stage(Family.RECORDS, b"a", b"end")) == []
    assert (_slice(engine), engine.written, engine.fenced) == ([], 0, None)


def test_damaged_record_is_reported_as_a_failure_never_as_missing(
    machine: Machine, rng: random.Random
) -> None:
    stored = {b"%04d" % number: rng.randbytes(200) for number in range(500)}
    keys = list(stored)
    put(machine.engine, *stored.items())
    machine.damage(keys)
    engine = machine.engine
    found = dict(zip(keys, engine.multi_get(Family.RECORDS, keys), strict=True))
    readable = {key: value for key, value in found.items() if value == stored[key]}
    failures = [value for key, value in found.items() if key not in readable]
    assert readable and failures
    assert all(isinstance(value, ReadFailure) and value.is_damage for value in failures)
    for is_reverse in (False, True):
        with pytest.raises(StorageDamaged):
            engine.scan(Family.RECORDS, b"", None, len(keys), is_reverse=is_reverse)
    engine.warm(Family.RECORDS, keys)
    again = zip(keys, engine.multi_get(Family.RECORDS, keys), strict=True)
    assert {key: value for key, value in again if not isinstance(value, ReadFailure)} == readable


def _write(engine: Engine, *changes: tuple, ranges: tuple = ()) -> None:
    """Write a valid change followed by these, which bypass the checks of `WriteBatch`."""
    batch = WriteBatch()
    batch.changes += [(Family.RECORDS, b"valid", b"1"), *changes]
    batch.ranges += ranges
    engine.write(batch)


RECORDS = Family.RECORDS
INVALID_CALLS: dict[str, Callable[[Engine], object]] = {
    "scan with limit 0": lambda e: e.scan(RECORDS, b"", None, 0),
    "scan of an empty range with limit 0": lambda e: e.scan(RECORDS, b"x", b"x", 0),
    "scan with a negative limit": lambda e: e.scan(RECORDS, b"", None, -1, is_reverse=True),
    "scan without a start": lambda e: e.scan(RECORDS, None, None, 1),
    "scan up to a bytearray": lambda e: e.scan(RECORDS, b"", bytearray(b"z"), 1),
    "get of a str": lambda e: e.multi_get(RECORDS, [b"a", "a"]),
    "get of a memoryview": lambda e: e.multi_get(RECORDS, [memoryview(b"a")]),
    "cold of a str": lambda e: e.cold(RECORDS, ["a"]),
    "warm of hints": lambda e: e.warm(Family.HINTS, [b"a"]),
    "stage of metadata": lambda e: list(e.stage(Family.META, b"a", b"end")),
    "stage of a memoryview": lambda e: list(e.stage(RECORDS, b"a", memoryview(b"end"))),
    "put of a bytearray": lambda e: _write(e, (RECORDS, b"a", bytearray(b"2"))),
    "put under a memoryview": lambda e: _write(e, (RECORDS, memoryview(b"a"), b"2")),
    "put above all keys": lambda e: _write(e, (RECORDS, BEHIND_ALL, b"2")),
    "put with the reserved prefix": lambda e: _write(e, (RECORDS, b"a", CHUNK_REFERENCE + b"2")),
    "delete of an empty range": lambda e: _write(e, ranges=((RECORDS, b"a", b"a"),)),
    "delete of a reversed range": lambda e: _write(e, ranges=((RECORDS, b"b", b"a"),)),
    "delete above all keys": lambda e: _write(e, ranges=((RECORDS, BEHIND_ALL + b"x", None),)),
}


def test_an_invalid_call_raises_and_leaves_the_engine_unchanged(engine: Engine) -> None:
    put(engine, (b"a", b"1"))
    for name, call in INVALID_CALLS.items():
        with pytest.raises(AssertionError):
            call(engine)
            pytest.fail(f"the engine accepted a {name}")
        assert engine.scan(RECORDS, b"", None, 9) == [(b"a", b"1")], name
        assert (engine.written, engine.fenced) == (1, None), name
    assert put(engine, (b"b", b"1")) == engine.flush() == 2


def test_a_scan_for_one_keyspace_returns_all_its_records_in_order(engine: Engine) -> None:
    keys = {
        name: sorted(encode_key(name, b"%d" % number) for number in range(count))
        for name, count in (("a", 3), ("ab", 900), ("b", 40))
    }
    put(engine, *((key, b"v") for some in keys.values() for key in some))
    for name, expected in keys.items():
        found, start = [], b""
        while True:
            pairs = engine.scan(RECORDS, start, None, 7, keyspace=name.encode())
            found += [key for key, _ in pairs if keyspace_of(key) == name]
            if is_end(pairs, 7):
                break
            start = pairs[-1][0] + b"\x00"
        assert found == expected


@pytest.mark.slow
def test_keys_and_batches_have_no_size_limit(engine: Engine) -> None:
    pairs = [(b"", b"empty key"), *((b"%05d" % number, b"") for number in range(10_000))]
    pairs.append((b"k" * 100_000, b"long key"))
    put(engine, *pairs)
    assert engine.scan(RECORDS, b"", None, 1 << 40) == pairs


def test_count_and_size_estimates_are_roughly_right(engine: Engine) -> None:
    before = engine.size_bytes()
    put(engine, *((b"%04d" % number, bytes(100)) for number in range(1_000)))
    assert 500 <= engine.approximate_count() <= 2_000
    assert 50_000 <= engine.size_bytes() - before <= 2_000_000


_KEYS = st.binary(min_size=1, max_size=3)
_CHANGES = st.lists(
    st.tuples(st.sampled_from(Family), _KEYS, st.none() | st.binary(max_size=4)), max_size=6
)
_VALUES = st.binary(max_size=9).filter(lambda value: not value.startswith(CHUNK_REFERENCE))
_RANGES = st.lists(st.tuples(st.sampled_from(Family), _KEYS, st.none() | _KEYS), max_size=2)
Image = dict[tuple[Family, bytes], bytes]


class _AgainstModel(RuleBasedStateMachine):
    """Models the visible data as a dict. A power cut reverts it to its state at the last flush."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine = machine
        self.visible: Image = {}
        self.durable: Image = {}

    @rule(changes=_CHANGES, ranges=_RANGES)
    def write(
        self,
        changes: list[tuple[Family, bytes, bytes | None]],
        ranges: list[tuple[Family, bytes, bytes | None]],
    ) -> None:
        batch = WriteBatch()
        batch.changes.extend(changes)
        for of, start, end in ranges:
            if end is None or start < end:
                batch.delete_range(of, start, end)
                for held in [each for each in self.visible if each[0] is of]:
                    if start <= held[1] and (end is None or held[1] < end):
                        del self.visible[held]
        self.machine.engine.write(batch)
        for family, key, value in changes:
            if value is None:
                self.visible.pop((family, key), None)
            else:
                self.visible[family, key] = value

    @rule(key=_KEYS, value=_VALUES, ahead=_VALUES, steps=st.integers(0, 9))
    def write_ahead(self, key: bytes, value: bytes, ahead: bytes, steps: int) -> None:
        """Stage some bytes, often the real end of the value, and then write the record."""
        engine = self.machine.engine
        engine.multi_get(Family.RECORDS, [key])
        for _ in zip(
            range(steps), engine.stage(Family.RECORDS, key, value[1:] or ahead), strict=False
        ):
            pass
        put(engine, (key, value))
        self.visible[Family.RECORDS, key] = value

    @rule()
    def flush(self) -> None:
        assert self.machine.engine.flush() == self.machine.engine.written
        self.durable = dict(self.visible)

    @rule()
    def kill(self) -> None:
        self.machine.kill()
        # Reopening replays the previous log into table files, which makes everything durable.
        self.durable = dict(self.visible)

    @rule()
    def lose_power(self) -> None:
        self.machine.lose_power()
        self.visible = dict(self.durable)

    @rule(keys=st.lists(_KEYS, max_size=5), family=st.sampled_from(Family))
    def get(self, keys: list[bytes], family: Family) -> None:
        found = self.machine.engine.multi_get(family, keys)
        assert found == [self.visible.get((family, key)) for key in keys]

    @rule(start=_KEYS, end=st.none() | _KEYS, limit=st.integers(1, 5), down=st.booleans())
    def scan(self, start: bytes, end: bytes | None, limit: int, *, down: bool) -> None:
        for family in Family:
            expected = [
                (key, value)
                for (of, key), value in sorted(self.visible.items(), reverse=down)
                if of is family and start <= key and (end is None or key < end)
            ]
            found = self.machine.engine.scan(family, start, end, limit, is_reverse=down)
            assert found == expected[:limit]

    @invariant()
    def nothing_was_dropped(self) -> None:
        assert self.machine.engine.damage == ()
        assert self.machine.engine.fenced is None

    def teardown(self) -> None:
        self.machine.discard()


@pytest.mark.slow
@pytest.mark.parametrize("kind", MACHINES)
def test_random_calls_match_a_dictionary(kind: str, tmp_path: Path) -> None:
    examples, steps = (10, 20) if kind == "rocks" else (25, 40)
    run_state_machine_as_test(
        lambda: _AgainstModel(MACHINES[kind](tmp_path / "disk")),
        settings=settings(max_examples=examples, stateful_step_count=steps),
    )
