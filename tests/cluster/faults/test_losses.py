"""A flipped bit costs only what it has damaged, and a loss is never silent."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import grpc
import pytest

import kvclient
from kvclient.testing import Cluster, KitError
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.storage.engine import open_engine
from kvproto import kv_pb2
from kvproto.kv_pb2_grpc import ClusterStub
from tests.support.processes.nodes import until
from tests.support.stores import flip_bit, small_disk

pytestmark = pytest.mark.slow

ALL = "n1", "n2", "n3"
ALONE = {"timeout": 20, "session": False}
KVNODE = sys.executable, "-m", "kvnode.cli.main"
KEYS = {f"key{number}": f"value {number} ".encode() * 20 for number in range(300)}


def noise(seed, size):
    return random.Random(seed).randbytes(size)


def cli(cluster, *arguments):
    command = [*KVNODE, *arguments, "--data", cluster.directory]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def stop(cluster, *names):
    cluster.kill(*names, signal=15)


def damage(cluster, name, content):
    """Flip a bit where the files of a stopped node hold this incompressible content."""
    store = cluster.node(name).folder / "store"
    files = [*store.glob("*.sst"), *store.glob("*.blob")]
    places = [(file, at) for file in files if (at := file.read_bytes().find(content[8:40])) >= 0]
    assert places
    for place in places:
        flip_bit(*place)


def start(cluster, *names):
    """Start nodes, and let each check its whole store as it does after a failed read."""
    for name in names:
        (cluster.node(name).folder / "rebuild").write_text("a read has failed\n")
    cluster.revive(*names)


def partition(key):
    return partition_of_key(encode_key("default", key.encode()), 8)


def status(cluster, name):
    with grpc.insecure_channel(cluster.node(name).address) as channel:
        return ClusterStub(channel).GetStatus(kv_pb2.GetStatusRequest(), 30)


def has_old_store(cluster, name):
    return (cluster.node(name).folder / "store.old").exists()


def test_other_keys_are_served_while_a_node_is_down_and_another_is_damaged():
    large = noise(1, 100_000)
    with Cluster(3, links=False) as cluster, cluster.client(timeout=20) as db:
        db.put_many(KEYS | {"large": large}, w=3)
        assert db.put_if("first", b"", absent=True)
        stop(cluster, "n1", "n3")
        damage(cluster, "n1", large)
        start(cluster, "n1")
        assert status(cluster, "n1").unproven_partitions == 1
        others = [key for key in KEYS if partition(key) != partition("large")][:30]
        assert db.get_many(others) == [KEYS[key] for key in others]
        for key in others:
            assert db.put_if(key, b"new", equals=KEYS[key])
        assert has_old_store(cluster, "n1")
        cluster.start("n3")
        db.wait_converged(30)
        assert db.get("large", r=3) == large
        until(lambda: not has_old_store(cluster, "n1"), what="deleting the damaged files")


@pytest.mark.long
def test_damage_at_different_places_of_all_replicas_loses_nothing():
    name, entries = "a collection with a long name " * 3, {}
    for number in range(2_000):
        entries[b"entry %04d" % number] = noise(number, 100)
    with Cluster(3, links=False) as cluster, cluster.client(timeout=20) as db:
        db.collection(name).put_many(entries, w=3)
        assert db.put_if("first", b"", absent=True)
        stop(cluster, *ALL)
        for node, number in zip(ALL, (300, 900, 1_500), strict=True):
            damage(cluster, node, entries[b"entry %04d" % number])
        start(cluster, *ALL)
        db.wait_converged(30)
        assert dict(db.collection(name).items()) == entries
        assert cli(cluster, "status", "--check").returncode == 0
        db.create_keyspace("needs_votes")
        assert db.put_if("second", b"", absent=True)


def test_a_damaged_log_on_every_node_costs_only_the_damaged_write():
    values = {f"key{number}": noise(number, 100) for number in range(200)}
    with Cluster(3, links=False) as cluster, cluster.client(**ALONE) as db:
        for key, value in values.items():
            db.put(key, value, w=3)
        cluster.kill(*ALL)
        for name in ALL:
            (log,) = (cluster.node(name).folder / "store").glob("*.log")
            content = log.read_bytes()
            flip_bit(log, content.index(values["key20"]))
            log.write_bytes(log.read_bytes().replace(values.get("key50"), bytes(100)))
        cluster.revive(*ALL)
        db.wait_converged(30)
        with pytest.raises(kvclient.CorruptData):
            db.get("key50")
        del values["key50"]
        assert db.get_many(values) == [*values.values()]
        assert [*cluster.node("n1").folder.glob("store.old/*.log")]

        db.put("new", b"1")
        db.hash("cart").update({"figs": b"2"})
        db.set("tags").add(b"new")
        db.list("jobs").append(b"new")
        db.sorted_set("scores")["ann"] = 1
        assert db.get("new") == b"1"
        recovered = cli(cluster, "recover", "--yes")
        assert recovered.returncode == 0, recovered.stderr
        assert db.get("key50") is None
        assert dict(db.hash("cart").items()) == {b"figs": b"2"}
        assert cli(cluster, "status", "--check").returncode == 0
        until(lambda: not has_old_store(cluster, "n1"), what="deleting the damaged files")


@pytest.mark.long
def test_one_damaged_log_is_no_loss_after_all_nodes_have_lost_power():
    values = {f"key{number}": noise(number, 100) for number in range(200)}
    with Cluster(3, links=False) as cluster, cluster.client(**ALONE) as db:
        db.create_keyspace("fast", durability="periodic")
        cluster.restart(*ALL)
        db.put_many(values, w=3)
        cluster.kill(*ALL)
        (log,) = (cluster.node("n1").folder / "store").glob("*.log")
        log.write_bytes(log.read_bytes().replace(values["key50"], bytes(100)))
        for name in ("n2", "n3"):
            note_another_boot(cluster.node(name).folder / "store")
        cluster.revive(*ALL)
        assert_nothing_lost(cluster, db, values)


@pytest.mark.long
def test_one_truncated_table_is_no_loss_after_the_quorums_were_edited():
    values = {f"key{number}": noise(number, 100) for number in range(200)}
    with Cluster(3, links=False) as cluster, cluster.client(**ALONE) as db:
        db.put_many(values, w=3)
        stop(cluster, *ALL)
        table = max((cluster.node("n1").folder / "store").glob("*.sst"), key=os.path.getsize)
        os.truncate(table, table.stat().st_size // 2)
        with (cluster.directory / "cluster.toml").open("a") as config:
            config.write("\n[keyspace.default]\nr = 1\nw = 3\n")
        cluster.revive(*ALL)
        assert_nothing_lost(cluster, db, values)


def note_another_boot(store):
    """Make a store look as if its machine had been restarted since it was written."""
    engine, batch = open_engine(store), WriteBatch()
    batch.put(Family.META, b"boot", b"an earlier boot")
    engine.write(batch)
    engine.close()


def assert_nothing_lost(cluster, db, values):
    db.wait_converged(30)
    assert all("partitions_in_doubt" in cluster.log(name) for name in ALL)
    assert db.get_many([*values, "absent"]) == [*values.values(), None]
    assert db.put_if("new", b"", absent=True)
    assert cli(cluster, "status", "--check").returncode == 0


def test_a_loss_is_reported_until_its_keys_are_restored(tmp_path):
    values = {f"key{number}": noise(number, 1_000) for number in range(300)}
    fields = {f"field{number}": noise(1_000 + number, 1_000) for number in range(200)}
    with Cluster(3, links=False, newcomers=1) as cluster, cluster.client(**ALONE) as db:
        db.put_many(values, w=3)
        db.hash("cart").update(fields)
        assert cli(cluster, "backup", tmp_path / "before").returncode == 0
        db.hash("cart").update({"field3": b"newer"})
        del db.hash("cart")["field4"]
        db.wait_converged(30)
        stop(cluster, *ALL)
        for name in ALL:
            damage(cluster, name, values["key7"])
            damage(cluster, name, fields["field150"])
        start(cluster, *ALL)
        db.wait_converged(30)
        cluster.change("replace n3 n4")
        cluster.restart("n1", "n2")
        db.wait_converged(30)
        calls = (db.get, db.get_latest, db.incr, lambda key: db.touch(key, ttl=60), db.ttl)
        for call in (*calls, lambda key: db.put_if(key, b"", absent=True), lambda _: db.count()):
            with pytest.raises(kvclient.CorruptData, match="kvnode restore"):
                call("key7")
        assert 0 < len([key for key in values if read(db, key) is ERROR]) < 10
        assert all(status(cluster, name).losses for name in ("n1", "n2", "n4"))
        assert has_old_store(cluster, "n1")
        for check in (cli(cluster, "status", "--check"), cli(cluster, "repair")):
            assert (check.returncode, "disk damage" in check.stderr) == (1, True), check.stderr
        during = cli(cluster, "backup", tmp_path / "during")
        assert (during.returncode, "disk damage" in during.stderr) == (5, True), during.stderr
        listing = [*KVNODE, "backup", tmp_path / "during", "--list", "--json"]
        assert b'"may_lack_writes": true' in subprocess.check_output(listing)
        assert cli(cluster, "restore", tmp_path / "during", "--missing").returncode == 1
        assert read(db, "key7") is ERROR

        stop(cluster, "n2")
        restored = cli(cluster, "restore", tmp_path / "before", "--missing")
        assert restored.returncode == 0, restored.stderr
        assert db.get_many(values) == [*values.values()]
        expected = {name.encode(): each for name, each in fields.items() if name != "field4"}
        assert dict(db.hash("cart").items()) == expected | {b"field3": b"newer"}
        cluster.start("n2")
        until(lambda: not status(cluster, "n2").losses, what="passing the acceptance on")
        assert db.count() == len(values) + 1
        assert cli(cluster, "status", "--check").returncode == 0


def test_a_log_that_is_missing_after_a_crash_is_a_loss():
    with Cluster(1, links=False) as cluster, cluster.client(**ALONE) as db:
        cluster.restart("n1")
        db.put("key", b"1")
        cluster.kill("n1")
        for log in cluster.node("n1").folder.glob("store/*.log"):
            log.unlink()
        cluster.revive("n1")
        with pytest.raises(kvclient.CorruptData):
            db.get("key")


def test_compact_fails_if_it_meets_damage():
    values = {f"key{number}": noise(number, 1_000) for number in range(300)}
    with Cluster(1, links=False, settings="[limits]\nscrub_bytes_per_s = 0\n") as cluster:
        with cluster.client(**ALONE) as db:
            db.put_many(values)
            cluster.restart("n1")
            db.put_many({f"other{number}": b"1" for number in range(20)})
        stop(cluster, "n1")
        damage(cluster, "n1", values["key7"])
        cluster.revive("n1")
        assert cli(cluster, "compact").returncode == 1


@pytest.mark.long
def test_a_large_value_that_is_damaged_everywhere_is_reported_once_it_is_read():
    large, cached = noise(1, 300_000), noise(2, 300_000)
    with Cluster(1, links=False) as cluster, cluster.client(**ALONE) as db:
        db.create_keyspace("cache", max_bytes=1 << 24, evict="lru")
        db.put_many(KEYS | {"large": large})
        db.keyspace("cache").put("large", cached)
        stop(cluster, "n1")
        damage(cluster, "n1", large[200_000:])
        damage(cluster, "n1", cached[200_000:])
        cluster.start("n1")
        assert read(db, "large") is ERROR
        until(lambda: cli(cluster, "status", "--check").stderr.count("disk damage"), what="this")
        assert read(db, "large") is ERROR
        assert db.keyspace("cache").get("large") is None
        assert db.get_many([*KEYS, "absent"]) == [*KEYS.values(), None]
        db.put("large", b"new")
        assert db.get("large") == b"new"


@pytest.mark.long
@pytest.mark.root
@pytest.mark.parametrize("kind", ["blob", "table"])
def test_a_node_whose_disk_is_mostly_full_recovers_by_itself(kind):
    values = {f"large {number}": noise(number, 100_000) for number in range(380)}
    with Cluster(3, links=False) as cluster, ExitStack() as stack:
        folder = cluster.node("n1").folder
        stop(cluster, "n1")
        saved = folder.rename(folder.with_name("saved"))
        stack.enter_context(small_disk(folder, 64))
        shutil.copytree(saved, folder, dirs_exist_ok=True)
        cluster.start("n1")
        db = stack.enter_context(cluster.client(timeout=20))
        for key, value in values.items():
            db.put(key, value, w=3)
        stop(cluster, "n1")
        space = os.statvfs(folder)
        assert space.f_bavail < 0.45 * space.f_blocks
        if kind == "blob":
            damage(cluster, "n1", values["large 7"])
        else:
            for table in (folder / "store").glob("*.sst"):
                if b"large" in table.read_bytes():
                    flip_bit(table, 20)
        start(cluster, "n1")
        db.wait_converged(90)
        until(lambda: not has_old_store(cluster, "n1"), what="deleting the damaged files")
        for key, value in values.items():
            assert db.get(key, r=3) == value


# ---- random bits ---------------------------------------------------------------------------------

ERROR = object()
_KINDS = "table", "blob", "log", "manifest", "data"


def read(db, key):
    return outcome(lambda: db.get(key))


def outcome(call):
    with suppress(kvclient.CorruptData, kvclient.Unavailable, kvclient.Timeout):
        return call()
    return ERROR


def fill_every_kind(db):
    """Store each kind of key in two versions, and return the reads with their right results."""
    reads = {}
    for version, condition in ((b"old", {"absent": True}), (b"new", {"equals": b"old"})):
        plain = {f"plain {n}": noise(n, 200) + version for n in range(300)}
        large = {f"large {n}": noise(n, size) + version for n, size in enumerate(_SIZES)}
        members = {b"member %03d" % n: noise(n, 50) + version for n in range(100)}
        db.put_many(plain)
        for key, value in large.items():
            db.run_commands([("SET", key, value)])  # This stores the largest value in parts.
        db.collection("collection").put_many(members)
        db.hash("hash").update(members)
        db.set("set").update(members)
        db.sorted_set("zset").update({key: len(version) + n for n, key in enumerate(members)})
        db.list("list").extend(members.values())
        for n in range(10):
            db.incr(f"counter {n}", n)
            assert db.put_if(f"conditional {n}", version, **condition)
        yield
    db.delete_many(deleted := [*plain][:30])
    for key, value in (plain | large | dict.fromkeys(deleted)).items():
        reads[key] = lambda db, key=key: db.get(key), value
    for n in range(10):
        reads[f"counter {n}"] = lambda db, n=n: db.get(f"counter {n}"), b"%d" % (2 * n)
        reads[f"conditional {n}"] = lambda db, n=n: db.get(f"conditional {n}"), b"new"
    for key in [*members][::10]:
        reads[key] = lambda db, key=key: db.collection("collection").get(key), members[key]
        reads[b"field " + key] = lambda db, key=key: db.hash("hash").get(key), members[key]
    wholes = {
        "collection": lambda db: dict(db.collection("collection").items()),
        "hash": lambda db: dict(db.hash("hash").items()),
        "size of hash": lambda db: len(db.hash("hash")),
        "set": lambda db: set(db.set("set")),
        "zset": lambda db: list(db.sorted_set("zset").items()),
        "list": lambda db: list(db.list("list")),
        "keys": lambda db: sorted(db.keys()),
    }
    yield reads | {name: (call, call(db)) for name, call in wholes.items()}


_SIZES = 40_000, 100_000, 200_000, 1_500_000


_CASES = [f"{_KINDS[seed % 5]}-{1 + seed % 3}-{seed}" for seed in range(60)]
"""The kind of file, the number of damaged nodes, and the seed."""


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    """Provide a cluster, its reads, and copies of its files after a crash and after a stop."""
    copies = tmp_path_factory.mktemp("copies")

    def copy(state):
        for name in ALL:
            shutil.copytree(cluster.node(name).folder, copies / state / name)

    with Cluster(3, links=False) as cluster:
        with cluster.client(**ALONE) as db:
            steps = fill_every_kind(db)
            next(steps)
            cluster.restart(*ALL)  # The two versions are in different files.
            *_, reads = steps
            db.wait_converged(30)
        cluster.kill(*ALL)
        copy("crashed")
        cluster.start(*ALL)
        stop(cluster, *ALL)
        copy("stopped")
        yield cluster, reads, copies


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("case", _CASES)
def test_every_read_after_flipped_bits_is_right_or_fails(filled, case):
    (cluster, reads, copies), (kind, count, seed) = filled, case.split("-")
    cluster.kill(*cluster.running)
    for name in ALL:
        shutil.rmtree(folder := cluster.node(name).folder)
        shutil.copytree(copies / ("crashed" if kind == "log" else "stopped") / name, folder)
    cluster.corrupt(*ALL[: int(count)], kind=kind, seed=int(seed))
    cluster.revive(*ALL)
    with cluster.client(**ALONE) as db, ThreadPoolExecutor(16) as threads:
        # The first pass meets the damage, and the second follows the repair.
        for _ in range(2):
            found = threads.map(lambda each: outcome(partial(each[0], db)), reads.values())
            results = dict(zip(reads, found, strict=True))
            failed = [name for name, result in results.items() if result is ERROR]
            assert [x for x in reads if x not in failed and results[x] != reads[x][1]] == []
            db.wait_converged(60)
        assert [x for x in failed if outcome(partial(reads[x][0], db)) is ERROR] == [] or (
            count == "3" and cli(cluster, "status", "--check").returncode == 1
        )
    assert not any("Traceback" in cluster.node(name).log_text() for name in ALL)
    cluster.kill(*ALL)


def test_the_kit_restarts_a_running_node_that_it_corrupts():
    with Cluster(1, links=False) as cluster, cluster.client(**ALONE) as db:
        db.put_many(KEYS)
        with pytest.raises(KitError, match="no blob file"):
            cluster.corrupt("n1", kind="blob")
        cluster.corrupt("n1", kind="manifest")
        assert "file_corrected" in cluster.log("n1")
        assert db.get_many(KEYS) == [*KEYS.values()]
