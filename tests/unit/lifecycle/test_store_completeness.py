"""When a store starts as proven, and that an unproven store stays so across clean stops."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.replica.proofs import UNPROVEN, mark_all_unproven
from kvnode.lifecycle.store_completeness import Completeness, judge, note_failed_sync, this_boot
from kvnode.storage.damage import known_damage, note_damage
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.port import scan_all
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import DEFAULT, PERIODIC, topology

WHOLE = Completeness(None, may_lack_writes=False)


@dataclass
class Store:
    """A store that is opened repeatedly, on a machine that may reboot in between."""

    folder: DataDirectory
    boot_id: Path
    engine: FaultyEngine = field(default_factory=FaultyEngine)

    def open(self, *, clean: bool, boot: str = "one", periodic: bool = True) -> bool:
        self.boot_id.write_text(boot)
        if clean:
            self.folder.mark_clean_stop()
        keyspaces = [DEFAULT, PERIODIC] if periodic else [DEFAULT]
        cluster = topology(keyspaces=keyspaces)
        return judge(self.engine, self.folder, cluster, boot=this_boot(self.boot_id)) == WHOLE


@pytest.fixture
def store(tmp_path: Path) -> Store:
    folder = DataDirectory.open(tmp_path / "n1", cluster_id="c", node_id="n1")
    folder.close()
    return Store(folder, tmp_path / "boot_id")


def test_a_first_start_is_proven(store: Store) -> None:
    assert store.open(clean=False)


def test_a_clean_stop_is_proven_after_any_boot(store: Store) -> None:
    store.open(clean=False)
    assert store.open(clean=True, boot="two")


def test_a_crash_under_fsync_is_proven(store: Store) -> None:
    store.open(clean=False, periodic=False)
    assert store.open(clean=False, boot="two", periodic=False)


def test_a_crash_of_the_process_alone_is_proven_under_periodic(store: Store) -> None:
    store.open(clean=False)
    assert store.open(clean=False)


def test_machine_crash_with_periodic_durability_is_unproven(store: Store) -> None:
    store.open(clean=False)
    assert not store.open(clean=False, boot="two")


def test_durability_of_the_previous_run_decides_not_the_current_one(store: Store) -> None:
    """An operator may switch a keyspace to fsync after the power failure."""
    store.open(clean=False)
    assert not store.open(clean=False, boot="two", periodic=False)


@pytest.mark.parametrize("periodic", [True, False])
def test_failed_sync_is_damage_only_with_periodic_durability(
    tmp_path: Path, *, periodic: bool
) -> None:
    store = tmp_path / "store"
    store.mkdir()
    note_damage(store, ["something else"])
    cluster = topology(keyspaces=[DEFAULT, PERIODIC] if periodic else [DEFAULT])
    note_failed_sync(store, cluster, "EIO")
    reported = ("something else", "a sync failed: EIO")
    assert known_damage(store) == (reported if periodic else reported[:1])


def test_machine_without_a_boot_id_is_assumed_to_have_rebooted(store: Store) -> None:
    store.boot_id = store.boot_id.parent / "missing" / "boot_id"
    store.boot_id.parent.mkdir()
    boot = this_boot(store.boot_id)
    first, second = (judge(store.engine, store.folder, topology(), boot=boot) for _ in range(2))
    assert first == WHOLE
    assert second.may_lack_writes


def test_damaged_store_is_unproven_even_after_a_clean_stop(store: Store) -> None:
    store.open(clean=False)
    store.engine.damage = ("a log was cut",)
    assert not store.open(clean=True)


def test_damage_is_converted_into_the_unproven_mark_and_drops_the_node_clock(store: Store) -> None:
    store.open(clean=False)
    batch = WriteBatch()
    for number in range(20):
        batch.put(Family.FLOORS, b"%02d" % number, b"seen")
    store.engine.write(batch)
    vars(store.engine)["damage"] = ("a log was cut",)
    assert not store.open(clean=True)
    assert store.engine.damage == ()
    store.engine.crash()
    assert list(scan_all(store.engine, Family.FLOORS)) == []
    assert not store.open(clean=True)


def test_unproven_mark_survives_a_clean_stop(store: Store) -> None:
    store.open(clean=False)
    store.open(clean=False, boot="two")
    assert not store.open(clean=True, boot="two")


def test_unproven_mark_set_at_runtime_is_found_at_the_next_start(store: Store) -> None:
    store.open(clean=False)
    batch = WriteBatch()
    mark_all_unproven(batch)
    store.engine.write(batch)
    assert not store.open(clean=True)


@pytest.mark.parametrize(
    ("quorums", "proven"),
    [
        ([(2, 2), (2, 2)], [True, True]),
        ([(2, 2), (1, 3), (1, 3)], [True, False, True]),
        ([(2, 2), (2, 3), (1, 3)], [True, False, True]),  # old writes reached only two replicas
        ([(3, 1), (2, 2)], [True, False]),
        ([(1, 3), (2, 2), (3, 1)], [True, True, True]),
        ([(1, 1), (1, 1), (2, 1), (2, 2)], [True, True, True, False]),
        ([(2, 2), (1, 1), (1, 1)], [True, False, True]),
    ],
)
def test_quorum_change_that_could_miss_acknowledged_writes_makes_the_store_unproven(
    store: Store, quorums: list[tuple[int, int]], proven: list[bool]
) -> None:
    """Each (r, w) is one start. Anti-entropy clears the mark between the starts."""
    found = []
    for r, w in quorums:
        store.folder.mark_clean_stop()
        cluster = topology(keyspaces=[replace(DEFAULT, r=r, w=w)])
        found.append(judge(store.engine, store.folder, cluster, boot=b"one") == WHOLE)
        batch = WriteBatch()
        batch.delete(Family.META, UNPROVEN)
        store.engine.write(batch)
    assert found == proven


def test_unreadable_quorums_make_the_store_unproven(store: Store) -> None:
    store.open(clean=False)
    store.engine.spaces.unreadable[Family.META, b"quorums"] = "Corruption: injected"
    assert not store.open(clean=True)


def test_unproven_mark_is_durable_before_the_node_serves(store: Store) -> None:
    store.open(clean=False)
    store.open(clean=False, boot="two")
    store.engine.crash()
    assert not store.open(clean=True, boot="two")
