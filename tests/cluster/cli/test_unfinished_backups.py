"""A backup or export that runs out of space or is killed leaves nothing in the next one's way."""

from __future__ import annotations

import random
import signal

import pytest

from kvclient.testing import Cluster
from kvnode.cli.backup.folder import BackupFolder
from kvnode.cli.backup.segments import SEGMENT_LEAST
from kvnode.cli.main import main
from tests.support.processes.commands import suspended
from tests.support.stores import small_disk

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, links=False) as started:
        with started.client() as db:
            db.create_keyspace("large")
            fill(db.keyspace("large"), 8 * SEGMENT_LEAST, seed=0)
        yield started


def fill(keyspace, size, *, seed):
    values = random.Random(seed)
    keyspace.put_many({f"k{at}": values.randbytes(4_096) for at in range(size // 4_096)})


@pytest.fixture
def back_up(cluster):
    def run(folder, *words, keyspace="default"):
        options = ["--seeds", cluster.seeds, "--keyspace", keyspace]
        return main(["backup", str(folder), *options, *words])

    return run


def half_done(cluster, folder):
    return suspended(cluster, "backup", folder, "--keyspace", "large", after=1_024)


def files(folder):
    return sorted(each for each in folder.rglob("*") if each.is_file())


def test_a_backup_that_does_not_fit_leaves_the_directory_as_it_was(back_up, tmp_path):
    with small_disk(tmp_path / "disk", 4) as disk:
        assert back_up(disk) == 0
        before = files(disk)

        assert back_up(disk, "--keep", "1", keyspace="large") == 1

        assert files(disk) == before
        assert back_up(disk) == 0


def test_a_lower_keep_makes_space_on_a_completely_full_disk(cluster, back_up, tmp_path):
    with small_disk(tmp_path / "disk", 1) as disk, cluster.client() as db:
        for seed in range(3):
            fill(db, 200_000, seed=seed)
            assert back_up(disk) == 0
        names = BackupFolder(disk).names()
        with pytest.raises(OSError, match="No space"):
            (disk / "filler").write_bytes(bytes(1 << 20))
        fill(db, 200_000, seed=3)

        assert back_up(disk) == back_up(disk, "--keep", "3") == 1
        assert BackupFolder(disk).names() == names

        assert back_up(disk, "--keep", "2") == 0
        kept, _ = BackupFolder(disk).names()
        assert kept == names[-1]
        assert back_up(disk, "--verify") == 0


def test_a_killed_backup_is_shown_and_the_next_one_frees_its_space(
    cluster, back_up, tmp_path, capsys
):
    with half_done(cluster, tmp_path) as process:
        written = [each for each in files(tmp_path / "data") if each.suffix != ".tmp"]
        assert back_up(tmp_path, "--keep", "1") == 1  # The first one is still running.
        process.kill()
    assert written
    assert all(each.exists() for each in written)
    capsys.readouterr()
    assert back_up(tmp_path, "--list") == 0
    assert " MB " in capsys.readouterr().err

    assert back_up(tmp_path) == 0

    assert not any(each.exists() for each in written)


def test_an_interrupted_backup_removes_its_files(cluster, tmp_path):
    with half_done(cluster, tmp_path) as process:
        process.terminate()
        process.send_signal(signal.SIGCONT)
        assert process.wait(60) == 128 + signal.SIGTERM
    assert files(tmp_path) == [tmp_path / "lock"]


def test_a_backup_whose_files_were_removed_meanwhile_is_not_saved(cluster, back_up, tmp_path):
    with half_done(cluster, tmp_path) as process:
        (tmp_path / "lock").unlink()
        assert back_up(tmp_path) == 0
        process.send_signal(signal.SIGCONT)
        assert process.wait(60) == 1
    assert back_up(tmp_path, "--verify") == 0


def test_a_killed_export_leaves_no_file(cluster, tmp_path):
    with small_disk(tmp_path / "disk", 16) as disk:
        with suspended(cluster, "export", "--out", disk / "a", "--keyspace", "large") as process:
            process.kill()
        assert files(disk) == []
