"""Existing directories and files that get stored values are closed to other users."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from kvnode.cli.backup.folder import BackupFolder
from kvnode.storage.data_directory import DataDirectory, DataDirectoryError
from kvnode.storage.durable import PRIVATE_FILE, write_file


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def start(path):
    DataDirectory.open(path, cluster_id="c", node_id="n1").close()


@pytest.fixture
def data(tmp_path):
    """A data directory in use, in which everything is open to everyone."""
    path = tmp_path / "data"
    start(path)
    (path / "store").mkdir()
    (path / "store" / "1.sst").touch()
    (path / "node.log").touch()
    for each in (path, *path.rglob("*")):
        each.chmod(0o775 if each.is_dir() else 0o664)
    return path


@pytest.fixture
def without_modes(monkeypatch):
    """Make chmod do nothing, as on some network file systems."""
    monkeypatch.setattr(Path, "chmod", lambda *_: None)


def test_every_start_closes_the_directory_and_leaves_the_group_its_access(data):
    for _ in range(2):
        data.chmod(0o775)
        start(data)
        assert (mode(data), mode(data / "node.log")) == (0o770, 0o664)


def test_the_contents_of_another_users_directory_are_closed_instead(data, monkeypatch):
    outside = data.parent / "outside"
    outside.touch()
    (data / "link.log").symlink_to(outside)
    (data / ".profile").touch()
    for each in (outside, data / ".profile"):
        each.chmod(0o644)
    monkeypatch.setattr(os, "geteuid", lambda: data.stat().st_uid + 1)

    start(data)

    assert mode(data) == 0o775
    assert (mode(data / "store"), mode(data / "node.log")) == (0o770, 0o660)
    assert mode(outside) == mode(data / ".profile") == 0o644


def test_a_directory_that_is_refused_keeps_its_mode(tmp_path):
    (tmp_path / "letter").touch()
    tmp_path.chmod(0o755)
    with pytest.raises(DataDirectoryError):
        start(tmp_path)
    assert mode(tmp_path) == 0o755


def test_a_node_refuses_files_that_stay_open(data, without_modes, monkeypatch):
    monkeypatch.setattr(Path, "resolve", lambda path: Path("/", path.name))  # No closed parent.
    with pytest.raises(DataDirectoryError, match="chmod o="):
        start(data)


def test_files_that_stay_open_are_accepted_below_a_closed_directory(data, without_modes):
    os.chmod(data.parent, 0o750)  # noqa: PTH101 (Path.chmod is replaced)
    start(data)


def test_a_backup_closes_its_own_directories_only(tmp_path):
    for each in (tmp_path, tmp_path / "snapshots", tmp_path / "data"):
        each.mkdir(exist_ok=True)
        each.chmod(0o755)
    with BackupFolder(tmp_path).written():
        assert [mode(tmp_path / name) for name in ("", "snapshots", "data")] == [
            0o755,
            0o750,
            0o750,
        ]


def test_a_private_file_that_replaces_an_open_one_is_closed_to_others(tmp_path):
    (export := tmp_path / "export").touch()
    export.chmod(0o664)
    write_file(export, "values", mode=PRIVATE_FILE)
    assert mode(export) == 0o660
