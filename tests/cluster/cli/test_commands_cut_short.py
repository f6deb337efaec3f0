"""A command reports what it has really done if its keyspace is flushed or recreated meanwhile."""

from __future__ import annotations

import json
import signal

import pytest
import redis

from kvclient.testing import Cluster
from kvnode.cli.backup.folder import BackupFolder
from tests.support.processes.commands import suspended
from tests.support.processes.nodes import wait_for_topology
from tests.support.scale import scaled
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    with Cluster(scaled(1, soak=3), links=False) as started:
        yield started


@pytest.fixture
def db(cluster):
    with cluster.client(timeout=60) as client:
        create(client)
        yield client
        client.drop_keyspace("carts")


def create(db):
    db.create_keyspace("carts")
    wait_for_topology(db)


def recreate(db):
    db.drop_keyspace("carts")
    create(db)


def flush(db):
    host, port = db.topology.members[0].address.rsplit(":", 1)
    with redis.Redis(host, int(port)) as connection:
        connection.execute_command("SELECT", "carts")
        connection.flushdb()


def resume(process):
    process.send_signal(signal.SIGCONT)
    return process.communicate(timeout=60)


def test_a_backup_warns_and_saves_the_new_keyspace(cluster, db, tmp_path):
    db.keyspace("carts").put_many({f"old{n}": bytes(1_000) for n in range(scaled(10, soak=20_000))})
    with suspended(cluster, "backup", tmp_path, "--keyspace", "carts") as process:
        recreate(db)
        db.keyspace("carts").put("new", b"v")
        _, error = resume(process)

    assert process.returncode == 5, error
    assert "'carts' was flushed or recreated during the backup" in error
    folder = BackupFolder(tmp_path)
    assert [space.keys for space in folder.load(*folder.names()).keyspaces] == [1]
    assert folder.load(*folder.names()).may_lack_writes  # --keep spares the previous backup.


def test_a_restore_fails_if_a_keyspace_that_it_has_finished_is_flushed(cluster, db, tmp_path):
    db.keyspace("carts").put("only", b"v")
    with suspended(cluster, "backup", tmp_path, "--keyspace", "carts") as process:
        resume(process)
    flush(db)
    with suspended(cluster, "restore", tmp_path, "--keyspace", "carts") as process:
        flush(db)
        output, error = resume(process)

    assert process.returncode == 1
    assert "restored" not in output
    assert "'carts' was flushed or dropped" in error


def test_an_import_says_that_it_is_incomplete(cluster, db, tmp_path):
    file = tmp_path / "rows.jsonl"
    file.write_text("\n".join(json.dumps({"key": f"k{n}", "value": "v"}) for n in range(5_000)))
    with suspended(cluster, "import", file, "--keyspace", "carts") as process:
        recreate(db)
        output, error = resume(process)

    assert process.returncode != 0
    assert "imported" not in output
    assert "the import is incomplete: at least" in error


@pytest.mark.parametrize("replace", long_except([recreate, flush], recreate))
def test_an_export_fails_and_keeps_the_earlier_file(cluster, db, tmp_path, replace):
    file = tmp_path / "rows.jsonl"
    file.write_text("an earlier export")
    for number in range(scaled(3, soak=300)):
        db.keyspace("carts").hash(f"cart{number}")["figs"] = b"1"
    # The command stops after the first hash. Its scans may have ended by then.
    with suspended(cluster, "export", "", "--out", file, "--keyspace", "carts") as process:
        replace(db)
        _, error = resume(process)

    assert process.returncode == 1
    assert "'carts' was" in error
    assert file.read_text() == "an earlier export"


@pytest.mark.parametrize("replace", long_except([recreate, flush], flush))
def test_a_save_says_that_it_is_incomplete(cluster, db, tmp_path, replace):
    db.keyspace("carts").put_many({f"k{n}": b"v" for n in range(scaled(10, soak=5_000))})
    with suspended(cluster, "save", "k", tmp_path, "--jobs", 1, "--keyspace", "carts") as process:
        replace(db)
        output, error = resume(process)

    assert process.returncode == 1
    assert "saved" not in output
    assert "not all files were saved" in error
