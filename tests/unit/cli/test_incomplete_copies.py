"""A copy that may lack acknowledged writes is kept, and has an exit status of its own."""

from unittest.mock import AsyncMock

import pytest

from kvnode.cli.backup import create
from kvnode.cli.backup.folder import BackupFolder, SavedKeyspace
from kvnode.cli.exports import exporting, saving
from tests.support.fakes.cluster import FakeCluster


@pytest.fixture
def seeds():
    cluster = FakeCluster()
    yield "--seeds", cluster.seeds
    cluster.close()


@pytest.mark.parametrize(("has_caught_up", "status"), [(True, 0), (False, 5)])
def test_a_backup_reports_replicas_that_have_not_caught_up(
    run, seeds, tmp_path, monkeypatch, has_caught_up, status
):
    space = SavedKeyspace(
        name="default", n=3, r=2, w=2, sloppy=True, resolve="newest", ttl_ms=0, durability="fsync"
    )
    monkeypatch.setattr(create, "save_keyspace", AsyncMock(return_value=space))
    monkeypatch.setattr(create, "_settled_conflicts", AsyncMock(return_value=[]))
    monkeypatch.setattr(create, "wait_for_replicas", AsyncMock(return_value=has_caught_up))
    assert run("backup", str(tmp_path), "--keyspace", "default", "--keep", "1", *seeds)[0] == status
    folder = BackupFolder(tmp_path)
    assert folder.load(*folder.names()).may_lack_writes is not has_caught_up


def test_an_export_and_a_save_report_them_too(run, seeds, tmp_path, monkeypatch):
    for module in (exporting, saving):
        monkeypatch.setattr(module, "wait_for_replicas", AsyncMock(return_value=False))
    assert run("export", "--out", str(tmp_path / "keys.jsonl"), *seeds)[0] == 5
    assert (tmp_path / "keys.jsonl").exists()
    assert run("save", "", str(tmp_path / "files"), *seeds)[0] == 5
