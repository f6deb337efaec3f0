"""Opening a node's store: cluster.toml edits, damage, rebuilds and unproven partitions."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.replica.hash_trees import trees_of
from kvnode.core.ring.topology import Consistency, Keyspace
from kvnode.lifecycle.cluster_key import load
from kvnode.lifecycle.startup import _known_topology
from kvnode.runtime.peers.handshakes import new_hello
from kvnode.runtime.settings import config
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.damage import note_damage
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import open_engine
from kvnode.storage.old_stores import old_stores
from kvnode.storage.port import StorageDamaged
from kvnode.storage.rebuild import REBUILDS_MAX, rebuild
from kvnode.storage.rocks import Tuning
from tests.support.core.topologies import born_in_regions
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.support.stores import flip_bit, newest
from tests.unit.core.builders import topology
from tests.unit.lifecycle.stores import BORN, found, hold_something, member_of, open_in

pytestmark = pytest.mark.slow


def _cluster_id(tmp_path: Path) -> str:
    return load(tmp_path / "cluster").cluster_id.hex()


def test_unreadable_topology_is_damage_and_not_replaced_by_the_file() -> None:
    engine = FaultyEngine()
    assert _known_topology(engine, topology()) == topology()
    engine.spaces.unreadable[Family.META, b"topology"] = "Corruption: injected"
    with pytest.raises(StorageDamaged, match="the topology cannot be read"):
        _known_topology(engine, topology())


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        (replace(BORN, partitions=128), "the number of partitions is 128, and was 256"),
        (config.default_config(3, 7001), "the position of node n4 in the list is None, and was 4"),
        (
            replace(BORN, nodes=BORN.nodes[::-1]),
            "the position of node n4 in the list is 1, and was 4",
        ),
        (
            replace(BORN, nodes=(replace(BORN.nodes[0], rack="a"), *BORN.nodes[1:])),
            "the rack of node n1 is a, and was default",
        ),
        (replace(BORN, keyspaces=(Keyspace(name="default", n=4),)), "n of keyspace default is 4"),
        (
            replace(BORN, keyspaces=(*BORN.keyspaces, Keyspace(name="carts"))),
            "n of keyspace carts is 3, and was None",
        ),
    ],
)
def test_edit_to_cluster_toml_that_changes_ownership_is_rejected(
    tmp_path: Path, changed: config.ClusterConfig, why: str
) -> None:
    """The new owners would wrongly answer that the keys do not exist."""
    hold_something(open_in(tmp_path))
    with pytest.raises(ServeError, match=why):
        open_in(tmp_path, changed)
    opened = open_in(tmp_path)
    assert opened.node.replica.is_proven
    opened.engine.close()


@pytest.mark.parametrize("place", [0, 2, 4])
def test_nodes_added_to_cluster_toml_are_ignored_with_an_alarm(
    tmp_path: Path, place: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The nodes that hold the data keep serving."""
    hold_something(open_in(tmp_path))
    added = replace(BORN.nodes[0], id="n5", address="127.0.0.1:7005")
    nodes = (*BORN.nodes[:place], added, *BORN.nodes[place:])
    opened = open_in(tmp_path, replace(BORN, nodes=nodes))
    assert opened.node.topology == config.initial_topology(BORN, load(tmp_path).cluster_id)
    assert "alarm nodes_not_heeded nodes=n5" in caplog.text
    opened.engine.close()


def test_node_is_isolated_until_it_gets_its_first_topology(tmp_path: Path) -> None:
    for _ in range(2):
        opened = open_in(tmp_path)
        assert "has not reached n2, n3 and n4 yet" in member_of(opened).installer.why_isolated
        opened.engine.close()


def test_node_without_data_or_peers_accepts_an_edited_cluster_toml(tmp_path: Path) -> None:
    """The first file may have been wrong, so that the other nodes rejected this one."""
    found(open_in(tmp_path)).engine.close()
    opened = open_in(tmp_path, replace(BORN, nodes=BORN.nodes[::-1]))
    assert opened.node.number == 4
    opened.engine.close()


def test_node_that_has_met_peers_rejects_an_edit_of_ownership(tmp_path: Path) -> None:
    """Otherwise the nodes with data and those without would disagree on ownership."""
    opened = found(open_in(tmp_path))
    member_of(opened).handshaker.on_hello(new_hello(node="n2", incarnation=9, start_number=1))
    opened.engine.close()
    with pytest.raises(ServeError, match="the position of node n4 in the list is 1, and was 4"):
        open_in(tmp_path, replace(BORN, nodes=BORN.nodes[::-1]))


def test_addresses_and_keyspace_settings_may_be_edited_between_starts(tmp_path: Path) -> None:
    hold_something(open_in(tmp_path))
    moved = config.default_config(4, 8001)
    changed = replace(moved, keyspaces=(replace(moved.keyspaces[0], r=1, w=3, sloppy=False),))
    opened = open_in(tmp_path, changed)
    assert opened.node.topology == config.initial_topology(changed, load(tmp_path).cluster_id)
    assert not opened.node.replica.is_proven  # r is 1 now, and old writes reached only two replicas
    opened.engine.close()


def test_removed_node_refuses_to_start_with_the_reason(tmp_path: Path) -> None:
    opened = found(open_in(tmp_path))
    members = opened.node.topology.members
    member_of(opened).installer.install(
        encode_topology(opened.node.topology.with_members(members[1:]))
    )
    opened.engine.close()
    with pytest.raises(ServeError, match=r"^n1 is no longer a member of \w+: .*epoch\) 2$"):
        open_in(tmp_path)


def test_the_file_cannot_change_the_regions_or_a_level_once_there_is_data() -> None:
    engine, batch = FaultyEngine(), WriteBatch()
    _known_topology(engine, born_in_regions(eu=3, us=3))
    batch.put(Family.RECORDS, b"k", b"1")
    engine.write(batch)
    with pytest.raises(ServeError, match="regions is eu=4, us=2, and was eu=3, us=3"):
        _known_topology(engine, born_in_regions(eu=4, us=2))
    each = Keyspace(name="default", consistency=Consistency.EACH)
    with pytest.raises(ServeError, match="is each, and was global"):
        _known_topology(engine, born_in_regions(each, eu=3, us=3))


def test_stored_partition_assignment_takes_precedence() -> None:
    """A later version of kvnode may compute a different assignment."""
    engine, born = FaultyEngine(), topology(5)
    row, *others = born.owner_numbers
    before = replace(born, owner_numbers=((*row[1:], row[0]), *others))
    assert _known_topology(engine, before) == before
    batch = WriteBatch()
    batch.put(Family.RECORDS, b"k", b"1")
    engine.write(batch)
    assert _known_topology(engine, born) == before


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """The store of a node that has run once and flushed its data to tables."""
    opened = open_in(tmp_path / "cluster")
    assert opened.node.replica.is_proven
    opened.engine.close()
    return tmp_path / "cluster" / "n1" / "store"


def test_unreadable_metadata_causes_a_rebuild_and_an_unproven_store(
    store: Path, tmp_path: Path
) -> None:
    for table in store.glob("*.sst"):
        flip_bit(table, 20)
    opened = open_in(tmp_path / "cluster")
    assert not opened.node.replica.is_proven
    assert opened.identity.start_number == 1
    assert old_stores(store)
    opened.engine.close()
    opened = open_in(tmp_path / "cluster")
    assert not opened.node.replica.is_proven
    opened.engine.close()


def test_requested_rebuild_runs_once(store: Path, tmp_path: Path) -> None:
    folder = tmp_path / "cluster" / "n1"
    (folder / "rebuild").write_text("a block was bad\n")
    for _ in range(2):
        opened = open_in(tmp_path / "cluster")
        assert opened.node.replica.is_proven  # The rebuild has found nothing missing.
        opened.engine.close()
    assert opened.identity.start_number == 3
    assert not (folder / "rebuild").exists()
    (line,) = (folder / "store.rebuilds").read_text().splitlines()
    assert line.startswith("rebuilt: a block was bad; ")


def test_crash_right_after_a_rebuild_does_not_repeat_it(store: Path, tmp_path: Path) -> None:
    folder = DataDirectory.open(store.parent, cluster_id=_cluster_id(tmp_path), node_id="n1")
    folder.request_rebuild("a block was bad")
    folder.close()
    rebuild(store, "a block was bad", tuning=Tuning())  # the node crashes after this
    open_in(tmp_path / "cluster").engine.close()
    assert len(old_stores(store)) == 1
    assert not (store.parent / "rebuild").exists()


def test_store_that_changed_after_its_clean_stop_is_unproven(
    store: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = DataDirectory.open(store.parent, cluster_id=_cluster_id(tmp_path), node_id="n1")
    folder.mark_clean_stop()
    folder.close()
    (manifest,) = store.glob("MANIFEST-*")
    with manifest.open("ab") as file:
        file.write(b"\x00")
    opened = open_in(tmp_path / "cluster")
    assert f"store_changed what=files changed since the clean stop: {manifest.name}" in caplog.text
    assert not opened.node.replica.is_proven
    opened.engine.close()


def test_merkle_trees_of_a_damaged_store_are_discarded(store: Path, tmp_path: Path) -> None:
    """A truncated manifest may keep the trees and lose the records, so an empty replica looks in
    sync.
    """
    trees = trees_of(topology())
    trees.note(encode_key("default", b"k"), None, bytes(64))
    batch = WriteBatch()
    trees.save(batch)
    engine = open_engine(store)
    engine.write(batch)
    engine.close()
    note_damage(store, ["a manifest lost its end"])
    opened = open_in(tmp_path / "cluster")
    assert len(opened.node.replica.trees.unknown) == opened.node.topology.partitions
    opened.engine.close()


def test_start_fails_after_too_many_rebuilds_and_leaves_the_store_unlocked(
    store: Path, tmp_path: Path
) -> None:
    (store.parent / "store.rebuilds").write_text("rebuilt: again\n" * REBUILDS_MAX)
    for table in store.glob("*.sst"):
        flip_bit(table, 20)
    with pytest.raises(StorageDamaged, match="use another disk"):
        open_in(tmp_path / "cluster")
    open_engine(store).close(clean=False)  # no StorageLocked


def test_gap_in_the_logs_makes_the_store_unproven_and_drops_its_node_clock(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    opened = found(open_in(tmp_path / "before"))
    ends = []
    for number in range(3):
        batch = WriteBatch()
        batch.put(Family.RECORDS, b"k%d" % number, b"1")
        batch.put(Family.FLOORS, bytes(11) + b"a", bytes(9))
        opened.engine.write(batch)
        ends.append(newest(tmp_path / "before/n1/store", "*.log").stat().st_size)
    shutil.copytree(tmp_path / "before", tmp_path / "after")
    opened.engine.close()
    log = newest(tmp_path / "after/n1/store", "*.log")
    content = log.read_bytes()
    log.write_bytes(content[: ends[0]])
    log.with_name("000900.log").write_bytes(content[ends[1] :])
    opened = open_in(tmp_path / "after")
    assert f"store_damaged what=writes are missing at the end of {log.name}" in caplog.text
    assert not opened.node.replica.is_proven
    assert opened.engine.scan(Family.FLOORS, b"", None, 9) == []
    opened.engine.close()
