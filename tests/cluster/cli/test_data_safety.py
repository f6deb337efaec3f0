"""Backups, imports and everyday commands keep their promises, on real nodes."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import time
from dataclasses import replace

import pytest

import kvclient
from kvnode.cli.backup.folder import BackupFolder
from kvnode.cli.backup.restore import Restorer
from kvnode.cli.errors import CommandError
from kvnode.cli.main import main
from kvproto.formats import parts
from tests.support.processes.nodes import finished, until, wait_for_topology, without_progress
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


@pytest.fixture
def db(trio):
    with trio.client(timeout=60) as client:
        yield client


@pytest.fixture
def name(db):
    """The name of a new keyspace."""
    name = f"k{len(db.topology.keyspaces)}-{db.topology.epoch}"
    db.create_keyspace(name)
    return name


@pytest.fixture
def run(trio, db):
    """Run a command once all nodes have the latest topology; return its output."""

    def call(*words, status=0):
        wait_for_topology(db)
        ended, output = trio.run(*map(str, words))
        assert ended == status, output
        return output

    return call


def start(nodes, *words):
    return finished(nodes.command(*map(str, words), "--data", str(nodes.local.directory)))


def interrupted(process):
    """Send SIGINT to a running command; return its output."""
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=60)
    assert process.returncode == 130, output
    return without_progress(output)


def segments(folder):
    return sorted((folder / "data").glob("*/*"))


def turns(nodes):
    """Return how many turns all nodes have taken. Each round trip takes at least two."""
    return sum(nodes.metric(node, "turns") for node in nodes.ids)


# ---- backups -------------------------------------------------------------------------------------


def test_a_value_without_expiry_is_restored_without_one(db, name, run, tmp_path):
    db.keyspace(name).put("k", b"v")
    db.alter_keyspace(name, ttl=600)
    run("backup", tmp_path, "--keyspace", name)
    db.drop_keyspace(name)
    run("restore", tmp_path)
    assert run("ttl", "k", "--keyspace", name) == "never\n"


def test_keep_leaves_the_backups_of_another_cluster(db, name, run, tmp_path):
    db.keyspace(name).put("k", b"v")
    run("backup", tmp_path, "--keyspace", name)
    folder, other = BackupFolder(tmp_path), "2001-01-01T00-00-00Z"
    (own,) = folder.names()
    folder.save(replace(folder.load(own), name=other, cluster_id="ab" * 16))
    run("backup", tmp_path, "--keyspace", name, "--keep", 1)
    assert (own in folder.names(), other in folder.names()) == (False, True)


def test_a_backup_does_not_reuse_an_emptied_file(db, name, run, tmp_path):
    db.keyspace(name).put("k", b"v")
    run("backup", tmp_path, "--keyspace", name)
    segments(tmp_path)[0].write_bytes(b"")
    run("backup", tmp_path, "--keyspace", name)
    assert "0 damaged" in run("backup", tmp_path, "--verify")


@pytest.mark.parametrize(
    "completes", long_except([[], ["--missing"]], []), ids=["resumed", "missing"]
)
def test_only_an_unfinished_restore_is_resumed(db, name, run, tmp_path, monkeypatch, completes):
    db.alter_keyspace(name, resolve="siblings")
    db.keyspace(name).put_many({"a": b"1", "b": b"2"})
    run("backup", tmp_path, "--keyspace", name)
    copy = f"{name}-copy"
    words = ["restore", str(tmp_path), "--into", copy]

    async def fail_after_one_key(_, keys, store, shown):
        await store.restore([next(iter(keys))])
        raise CommandError("cut short")

    monkeypatch.setattr(Restorer, "_write", fail_after_one_key)
    seeds = ",".join(member.address for member in db.topology.members)
    for _ in range(2):
        assert main([*words, "--seeds", seeds]) == 1
    run("backup", tmp_path / "half", "--keyspace", copy)
    assert b"restore" not in b"".join(
        BackupFolder(tmp_path / "half").read(one.name) for one in segments(tmp_path / "half")
    )
    run(*words, *completes)
    assert sorted(db.keyspace(copy).keys()) == [b"a", b"b"]

    # A finished restore of fewer keys leaves the same as deletes whose tombstones are gone.
    db.keyspace(name).put("c", b"3")
    run("backup", tmp_path, "--keyspace", name)
    assert "--missing" in run(*words, "--keyspace", name, status=1)
    assert db.keyspace(copy).get("c") is None
    run(*words, "--keyspace", name, "--missing")
    assert db.keyspace(copy).get("c") == b"3"


def test_a_restore_that_failed_halfway_can_be_run_again(db, name, run, tmp_path):
    db.keyspace(name).put("first", b"1")
    run("backup", tmp_path / "alone", "--keyspace", name)
    db.create_keyspace(f"{name}-2")
    db.keyspace(f"{name}-2").put("second", b"2")
    folder = tmp_path / "both"
    run("backup", folder, "--keyspace", name, "--keyspace", f"{name}-2")
    (second,) = (
        one for one in segments(folder) if one.name != segments(tmp_path / "alone")[0].name
    )
    db.drop_keyspace(name)
    db.drop_keyspace(f"{name}-2")

    second.rename(tmp_path / "away")
    failure = run("restore", folder, status=1)
    (tmp_path / "away").rename(second)
    assert "restored 2 keys" in run("restore", folder)
    assert "(2 keys) was already complete" in run("restore", folder)

    assert "1 of 2 keys done. Correct the cause" in failure
    assert not re.search("^restored", failure, re.MULTILINE)
    assert run("get", "second", "--keyspace", f"{name}-2").strip() == "2"


@pytest.mark.long
def test_a_restore_names_the_value_limit_that_its_backup_needs(cluster, tmp_path):
    nodes = cluster(1, settings="[limits]\nvalue_bytes = 8388608\n")
    # A node refuses the first as a value, and gRPC refuses the second as a message.
    sizes = {"medium": 2_000_000, "large": 8_000_000}
    with nodes.client(timeout=60) as db:
        for name, size in sizes.items():
            db.create_keyspace(name)
            db.keyspace(name).put("k", bytes(size))
    assert nodes.run("backup", str(tmp_path / "saved"))[0] == 0

    fresh = cluster(1, settings="[limits]\nvalue_bytes = 1048576\n")
    restore = ("restore", str(tmp_path / "saved"))
    for name, size in sizes.items():
        # The refusal must not wait for the timeout.
        status, printed = fresh.run(*restore, "--keyspace", name, "--timeout", "600")
        assert status == 1
        assert f"`value_bytes = {size}`" in printed

    fresh.stop("n1")
    file = fresh.local.directory / "cluster.toml"
    file.write_text(file.read_text().replace("= 1048576", "= 8000000"))
    fresh.start()
    assert fresh.run(*restore)[0] == 0
    with fresh.client(timeout=60) as db:
        assert {name: len(db.keyspace(name).get("k")) for name in sizes} == sizes


def test_the_status_names_the_dead_node_that_an_emptied_one_waits_for(cluster):
    nodes = cluster(3)
    with nodes.client(timeout=60) as db:
        db.put("k", b"v", w=3)
    nodes.kill("n2", "n3")
    shutil.rmtree(nodes.store("n2"))
    nodes.start("n2")
    until(lambda: "without n3," in nodes.run("status")[1], what="the advice")
    assert "No action" not in nodes.run("status")[1]

    nodes.start("n3")
    until(lambda: nodes.status("n2").state == "up", what="the repair")
    assert "without n3" not in nodes.run("status")[1]


def test_a_restore_applies_the_settings_to_an_existing_keyspace(trio, db, name, run, tmp_path):
    db.alter_keyspace(name, resolve="siblings", ttl=600)
    run("backup", tmp_path, "--keyspace", name)
    db.alter_keyspace(name, resolve="newest", ttl=0)
    assert "resolve = siblings (was newest)" in run("restore", tmp_path)


def test_a_restore_explains_that_tombstones_are_in_its_way(db, name, run, tmp_path):
    db.keyspace(name).put("k", b"v")
    run("backup", tmp_path, "--keyspace", name)
    db.keyspace(name).delete("k")
    assert "tombstone of a deleted key (k)" in run("restore", tmp_path, status=1)


def test_backups_count_neither_parts_nor_tombstones_as_keys(db, name, run, tmp_path):
    (tmp_path / "file").write_bytes(bytes(700_000))
    run("load", tmp_path, "--keyspace", name)
    db.keyspace(name).delete("gone")
    assert "saved 1 key " in run("backup", tmp_path / "backups", "--keyspace", name)
    assert "restored 1 key " in run("restore", tmp_path / "backups", "--into", f"{name}-2")


def test_an_export_points_out_a_misleading_ending(name, run, tmp_path):
    output = run("export", "c:", "--keyspace", name, "--out", tmp_path / "x.csv.gz")
    assert "is not compressed" in output


def test_a_freshly_formatted_disk_takes_a_backup_that_is_listed(name, run, tmp_path):
    (tmp_path / "lost+found").mkdir()
    run("backup", tmp_path, "--keyspace", name)
    assert name in run("backup", tmp_path, "--list")
    run("backup", tmp_path, "--verify", "--keep", 1, status=2)


@pytest.mark.long
def test_a_backup_holds_a_conflict_log_of_more_than_10000_entries(trio, db, run, tmp_path):
    name, now_ms, count = "log", int(time.time() * 1_000), 10_100
    db.create_keyspace(name, n=1, r=1, w=1)

    def settled(number):
        lost = kvclient.Sibling(f"ab:{number + 1}", b"lost", now_ms << 16, False, 0, False)
        won = kvclient.Sibling(f"cd:{number + 1}", b"", now_ms + 1 << 16, False, 0, True)
        return kvclient.Conflict(name, b"%d" % number, (lost,), {}, now_ms, "newest", won)

    async def fill():
        async with kvclient.AsyncClient(trio.seeds, timeout=60) as client:
            for first in range(0, count, 1_010):
                batch = map(settled, range(first, first + 1_010))
                await client.keyspace(name).stored().restore_conflicts(batch)

    wait_for_topology(db)
    asyncio.run(fill())
    run("backup", tmp_path, "--keyspace", name)
    folder = BackupFolder(tmp_path)
    log = b"".join(map(folder.read, folder.load(folder.names()[0]).conflicts))
    assert len(set(log.splitlines())) == count


# ---- reads ---------------------------------------------------------------------------------------


def test_the_parts_of_a_large_value_do_not_expire_before_it(db, name, run, tmp_path):
    value = os.urandom(700_000)
    (tmp_path / "file").write_bytes(value)
    db.alter_keyspace(name, ttl=600)
    run("load", tmp_path, "--keyspace", name)
    db.keyspace(name).touch("file", ttl=9_000)
    manifest = asyncio.run(stored(db, name, b"file"))
    assert all(db.keyspace(name).ttl(part) > 8_000 for part in parts.split(manifest).keys(b"file"))


async def stored(db, name, key):
    async with kvclient.AsyncClient([each.address for each in db.topology.members]) as client:
        return await client.keyspace(name).stored().get(key)


# ---- files ---------------------------------------------------------------------------------------


def test_an_import_reads_unix_seconds_and_keeps_line_ends_in_cells(db, name, run, tmp_path):
    (file := tmp_path / "rows.csv").write_bytes(b'key,value,expires\r\nk,"a\r\nb",4102444800\r\n')
    run("import", file, "--keyspace", name, "--use-expiry")
    assert list(db.keyspace(name).rows()) == [(b"k", b"a\r\nb", 4_102_444_800_000)]


def test_an_exported_table_has_no_formula_under_any_separator(db, name, run):
    db.keyspace(name).put("k", b"x;=1+1;\t=2+2")
    table = run("export", "--keyspace", name, "--format", "csv")
    assert "exported 1 key" in table
    assert not re.search('[;,\t]"?=[12]', table)


# ---- cost ----------------------------------------------------------------------------------------


def test_a_small_limit_takes_no_round_trip_per_deleted_entry(trio, db, name):
    queue = db.keyspace(name).collection("queue")
    queue.put_many({f"{number:04}": b"job" for number in range(2_001)})
    queue.delete_range(end="2000")
    before = turns(trio)
    assert list(queue.range(limit=1)) == [(b"2000", b"job")]
    assert turns(trio) - before < 2_000


@pytest.mark.long
def test_an_export_takes_no_listing_per_collection(trio, db, name, run):
    def listings():
        pages = (trio.page(node, "/metrics")[1] for node in trio.ids)
        pattern = r'duration_seconds_count{operation="list",outcome="ok"} (\S+)'
        return sum(float(re.search(pattern, page)[1]) for page in pages)

    def listings_to_export(collections):
        for number in range(collections):
            db.keyspace(name).collection(f"c{number}").put("k", b"v")
        before = listings()
        assert f"exported {collections} keys" in run("export", "--keyspace", name)
        return listings() - before

    assert listings_to_export(2) + 50 > listings_to_export(200)


# ---- what commands report ------------------------------------------------------------------------


def test_the_collections_of_a_keyspace_can_be_listed(db, name, run):
    db.keyspace(name).collection("room:7").put("k", b"v")
    assert run("collections", "--keyspace", name) == "room:7\n"


def test_an_import_from_a_stalled_pipe_stores_its_rows_and_obeys_ctrl_c(trio, db, name, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    wait_for_topology(db)
    with start(trio, "import", pipe, "--keyspace", name) as process, pipe.open("wb") as rows:
        rows.writelines(b'{"key": "%d", "value": "%s"}\n' % (n, b"v" * 400) for n in range(600))
        rows.flush()
        until(lambda: db.keyspace(name).get("0"))
        output = interrupted(process)
    assert re.fullmatch(r"kvnode: interrupted: the import is incomplete: at least .*\n", output)


@pytest.mark.parametrize("target", ["-", "pipe"])
def test_an_interrupted_export_reports_that_its_output_is_incomplete(
    trio, db, name, tmp_path, target
):
    db.keyspace(name).put_many({f"{number}": b"v" * 10_000 for number in range(100)})
    os.mkfifo(pipe := tmp_path / "pipe")
    out = target if target == "-" else pipe
    with start(trio, "export", "--keyspace", name, "--out", out) as process:
        with (
            os.fdopen(os.dup(process.stdout.fileno()), "rb")
            if out == "-"
            else pipe.open("rb") as rows
        ):
            rows.read(1)  # The export now waits for its reader.
            process.send_signal(signal.SIGINT)
            output = rows.read().decode()
        output += process.communicate(timeout=60)[0]
    assert process.returncode == 130
    assert output.endswith("the output is incomplete; nothing was changed in the cluster\n")


def test_an_interrupted_save_reports_how_many_files_it_has_written(trio, db, name, tmp_path):
    db.keyspace(name).put("pipe", b"v" * 500_000)
    os.mkfifo(tmp_path / "pipe")
    with start(trio, "save", "", tmp_path, "--keyspace", name) as process:
        with (tmp_path / "pipe").open("rb") as file:
            file.read(1)  # The command now waits for its reader.
            process.send_signal(signal.SIGINT)
            file.read()
        output, _ = process.communicate(timeout=60)
    assert process.returncode == 130
    assert output.startswith("kvnode: interrupted: not all files were saved: at least 0 files")
