"""`kvnode inspect`: reading a record from a stopped node's disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.dvvset import Context, Dot, Record, Vote
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import encode, make_version
from kvnode.core.versions.types.counter import COUNTER, CounterBase, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.engine import open_engine
from tests.unit.cli.builders import Run
from tests.unit.core.builders import cart, generations_of_carts
from tests.unit.core.builders import record as core_record
from tests.unit.core.builders import version as core_version

STAMP = Timestamp(1_700_000_000_000 << 16)
KEY = encode_key("default", b"k")
DOT = Dot(0xA, 3)


def record() -> bytes:
    version = make_version(KEY, dot=DOT, timestamp=STAMP, write_id=bytes(16), value=b"ada\x1b")
    return encode(KEY, Record(Context({0xA: 3}), (version,), (Vote(2, DOT),)))


@pytest.fixture
def disk(cluster: LocalCluster) -> Path:
    node = cluster.nodes["n1"]
    folder = DataDirectory.open(node.folder, cluster_id="c" * 32, node_id="n1")
    engine = open_engine(folder.store_path)
    batch = WriteBatch()
    batch.put(Family.RECORDS, KEY, record())
    batch.put(Family.RECORDS, encode_key("default", b"damaged"), record())
    for name, base in ((b"tags", None), (b"deleted", CounterBase(STAMP + 1, bytes(16), None))):
        state = CounterState(base, header=Header(created=STAMP, key_type=KeyType.SORTED_SET))
        key, value = encode_key("default", name), COUNTER.encode(state)
        version = make_version(
            key, dot=DOT, timestamp=STAMP, write_id=bytes(16), value=value, type_tag=COUNTER.tag
        )
        batch.put(Family.RECORDS, key, encode(key, Record(Context({0xA: 3}), (version,), ())))
    engine.write(batch)
    engine.flush()
    engine.close()
    folder.close()
    return cluster.directory


def test_inspect_prints_the_stored_record(run: Run, disk: Path) -> None:
    status, out, output = run("inspect", "n1", "k", "--data", disk)
    assert (status, output) == (0, "")
    lines = out.splitlines()
    assert lines[0].startswith("partition  ")
    assert lines[1] == f"record     {len(record())} bytes"
    assert lines[2:] == [
        "context    000000000000000a:3",
        "",
        "version\twritten\texpires\tkind\tvotes of\tvalue",
        "000000000000000a:3\t2023-11-14 22:13:20.000Z\tnever\tvalue, 4 B\tn2\tada\\x1b",
    ]


def test_inspect_shows_the_type_of_a_typed_key_instead_of_its_bytes(run: Run, disk: Path) -> None:
    for key, kind in (("tags", "\tsorted set\t"), ("deleted", "deleted or emptied sorted set")):
        status, out, _ = run("inspect", "n1", key, "--data", disk)
        assert status == 0 and kind in out and "\\x" not in out, out


def test_inspect_fails_for_a_missing_key(run: Run, disk: Path) -> None:
    for words in (["other"], ["k", "--keyspace", "carts"]):
        status, out, output = run("inspect", "n1", *words, "--data", disk)
        assert (status, out) == (1, "")
        assert output == "kvnode: key not found on n1's disk\n"


def test_inspect_shows_only_the_current_generation_of_a_keyspace(
    run: Run, cluster: LocalCluster
) -> None:
    made, dropped, again = generations_of_carts()
    node = cluster.nodes["n1"]
    folder = DataDirectory.open(node.folder, cluster_id="c" * 32, node_id="n1")
    for known, is_shown in ((made, True), (dropped, False), (again, False)):
        engine = open_engine(folder.store_path)
        batch = WriteBatch()
        key = cart(made)
        batch.put(Family.RECORDS, key, encode(key, core_record(core_version("a1", key=key))))
        batch.put(Family.META, TOPOLOGY, encode_topology(known).SerializeToString())
        engine.write(batch)
        engine.close()
        status, _, _ = run("inspect", "n1", "k", "--keyspace", "carts", "--data", cluster.directory)
        assert status == (0 if is_shown else 1)
    folder.close()


def test_a_damaged_record_is_not_taken_for_an_absent_one(run: Run, disk: Path) -> None:
    status, out, output = run("inspect", "n1", "damaged", "--data", disk)
    assert (status, out) == (1, "")
    assert output.startswith("kvnode: the record on n1's disk is damaged: ")


def test_inspect_refuses_a_running_node(run: Run, disk: Path, cluster: LocalCluster) -> None:
    cluster.start(["n1"])
    status, _, output = run("inspect", "n1", "k", "--data", disk)
    pid = cluster.pids()["n1"]
    assert status == 1
    assert output == (
        f"kvnode: n1 is running (pid {pid}): use `kvnode get --explain`, "
        f"or stop it first with `kvnode kill n1 --signal TERM --data {disk}`\n"
    )


def test_inspect_reports_a_missing_data_directory_and_an_unknown_node(run: Run, disk: Path) -> None:
    status, _, output = run("inspect", "n2", "k", "--data", disk)
    assert status == 1
    assert "n2" in output
    assert output.count("\n") == 1
    assert run("inspect", "n7", "k", "--data", disk)[0] == 2
