"""The data directory's owner, lock, clean-stop marker and seal."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvnode.storage import data_directory as folder
from kvnode.storage.data_directory import (
    DataDirectory,
    DataDirectoryError,
    DirectoryIdentity,
    is_in_use,
    read_identity,
)
from tests.support.stores import run_child

pytestmark = pytest.mark.slow

_CHILDREN = "tests.unit.storage.children"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "deep" / "data"


def _open(path: Path, *, cluster_id: str = "c", node_id: str = "n1") -> DataDirectory:
    return DataDirectory.open(path, cluster_id=cluster_id, node_id=node_id, cluster_name="demo")


def _refusal(path: Path, *, cluster_id: str = "c", node_id: str = "n1") -> str:
    with pytest.raises(DataDirectoryError) as caught:
        _open(path, cluster_id=cluster_id, node_id=node_id)
    assert "\n" not in str(caught.value)
    assert str(path) in str(caught.value)
    return str(caught.value)


def test_missing_directory_is_created_and_records_its_owner(path: Path) -> None:
    _open(path).close()
    opened = _open(path)
    assert opened.identity == DirectoryIdentity(cluster_id="c", cluster_name="demo", node_id="n1")
    assert read_identity(path) == opened.identity
    assert opened.store_path.parent == path
    opened.close()
    opened.close()


def test_logs_and_file_system_entries_do_not_count_as_foreign_files(
    path: Path,
) -> None:
    path.mkdir(parents=True)
    (path / "lost+found").mkdir()
    for name in ("node.log", "node.log.1", "node.pid", ".hidden", "identity.json.tmp"):
        (path / name).touch()
    _open(path).close()


def test_directory_in_use_is_refused_with_the_pid_of_its_user(path: Path) -> None:
    held = _open(path)
    assert f"in use by process {os.getpid()}" in _refusal(path)
    child = run_child(f"{_CHILDREN}:open_folder", path)
    assert f"in use by process {os.getpid()}" in json.loads(child.stdout)
    held.close()
    assert json.loads(run_child(f"{_CHILDREN}:open_folder", path).stdout) == "opened"


def test_a_killed_process_leaves_no_lock(path: Path) -> None:
    child = run_child(f"{_CHILDREN}:hold_folder_and_die", path)
    assert child.returncode == -9, child.stderr
    _open(path).close()


def test_a_refused_opening_leaves_no_lock(path: Path) -> None:
    _open(path).close()
    _refusal(path, node_id="n2")
    _open(path).close()


def test_unwritable_directory_is_refused(path: Path, tmp_path: Path) -> None:
    path.mkdir(parents=True)
    path.chmod(0o555)
    for above in (tmp_path, *tmp_path.parents[:3], path.parent):
        above.chmod(above.stat().st_mode | 0o055)
    text = json.loads(run_child(f"{_CHILDREN}:open_folder_unprivileged", path).stdout)
    assert text == f"cannot use data directory {path}: {path / 'lock'}: Permission denied"


def test_a_store_file_that_may_not_be_read_is_named_and_not_taken_for_damage(path, monkeypatch):
    def denied(file, _):
        raise PermissionError(13, "Permission denied", file.name)

    with closing(_open(path)) as folder:
        folder.store_path.mkdir()
        (folder.store_path / "CURRENT").touch()
        folder.mark_clean_stop()
        monkeypatch.setattr("hashlib.file_digest", denied)
        with pytest.raises(PermissionError, match="CURRENT"):
            folder.changed_files()


def test_a_new_directory_is_accessible_only_to_its_owner(path: Path) -> None:
    _open(path).close()
    assert path.stat().st_mode & 0o777 == 0o700


def test_a_file_is_refused(path: Path) -> None:
    path.parent.mkdir()
    path.touch()
    assert "is a file" in _refusal(path)


def test_directory_below_a_file_is_refused(path: Path) -> None:
    path.parent.touch()
    assert "Not a directory" in _refusal(path)


def test_directory_of_another_cluster_is_refused_with_its_name(path: Path) -> None:
    _open(path).close()
    assert "belongs to another cluster: demo, node n1" in _refusal(path, cluster_id="d")


def test_directory_of_another_node_is_refused_with_its_name(path: Path) -> None:
    _open(path).close()
    assert "belongs to node n1, not n2" in _refusal(path, node_id="n2")


def test_a_newer_format_is_refused_with_both_numbers(path: Path) -> None:
    path.mkdir(parents=True)
    # The version is the only field that a newer format is sure to have.
    (path / "identity.json").write_text(json.dumps({"format_version": 7}))
    text = _refusal(path)
    assert "has format 7" in text
    assert f"reads up to {folder.FORMAT_VERSION}" in text


@pytest.mark.parametrize("content", ["", "{", "[]", '{"format_version": 1}', "\udc80"])
def test_a_damaged_identity_is_refused(path: Path, content: str) -> None:
    path.mkdir(parents=True)
    (path / "identity.json").write_bytes(content.encode(errors="surrogateescape"))
    assert "identity.json is damaged" in _refusal(path)


def test_directory_with_foreign_files_is_refused_and_left_unchanged(path: Path) -> None:
    path.mkdir(parents=True)
    (path / "thesis.txt").touch()
    assert "contains thesis.txt but no identity.json" in _refusal(path)
    assert [entry.name for entry in path.iterdir()] == ["thesis.txt"]


def test_read_identity_needs_a_data_directory_but_not_its_lock(path: Path) -> None:
    with pytest.raises(DataDirectoryError, match=r"has no identity\.json"):
        read_identity(path)
    held = _open(path)
    assert read_identity(path).node_id == "n1"
    held.close()


def test_clean_stop_is_reported_only_once(path: Path) -> None:
    opened = _open(path)
    assert not opened.take_clean_stop()
    opened.mark_clean_stop()
    opened.close()
    opened = _open(path)
    assert opened.take_clean_stop()
    assert not opened.take_clean_stop()
    opened.close()


def test_new_directory_and_its_parents_are_synced(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr("kvnode.storage.durable.sync_folder", synced.append)
    _open(path).close()
    assert synced == [path.parent, path.parent.parent, path]  # the last for identity.json
    _open(path).close()
    assert len(synced) == 3


def test_unchanged_store_matches_its_seal(tmp_path: Path) -> None:
    fill_store(tmp_path / "n1" / "store")
    with_folder(tmp_path, DataDirectory.mark_clean_stop)
    assert with_folder(tmp_path, DataDirectory.changed_files) == []
    with_folder(tmp_path, DataDirectory.break_seal)
    assert with_folder(tmp_path, DataDirectory.take_clean_stop) is True


@pytest.mark.parametrize("name", ["CURRENT", "MANIFEST-000005", "000009.sst", "000004.log"])
@pytest.mark.parametrize("change", ["cut", "gone", "more"])
def test_changed_file_is_reported_by_name_until_the_seal_is_discarded(
    tmp_path: Path, name: str, change: str
) -> None:
    file = fill_store(tmp_path / "n1" / "store") / name
    with_folder(tmp_path, DataDirectory.mark_clean_stop)
    if change == "gone":
        file.unlink()
    else:
        file.write_bytes(file.read_bytes()[:-1] if change == "cut" else b"12345678901")
    for _ in range(2):  # the node may crash before it has recorded the mismatch
        wrong = with_folder(tmp_path, DataDirectory.changed_files)
        assert wrong == [name]
    with_folder(tmp_path, DataDirectory.break_seal)
    assert with_folder(tmp_path, DataDirectory.changed_files) == []


def test_seal_covers_the_content_of_current_but_not_rocksdbs_info_log(tmp_path: Path) -> None:
    store = fill_store(tmp_path / "n1" / "store")
    with_folder(tmp_path, DataDirectory.mark_clean_stop)
    (store / "LOG").write_bytes(b"other notes")
    (store / "CURRENT").write_bytes(b"0123456780")
    wrong = with_folder(tmp_path, DataDirectory.changed_files)
    assert wrong == ["CURRENT"]


def test_unreadable_seal_counts_as_a_mismatch(tmp_path: Path) -> None:
    fill_store(tmp_path / "n1" / "store")
    with_folder(tmp_path, DataDirectory.mark_clean_stop)
    (tmp_path / "n1" / "clean-stop").write_text("{")
    assert with_folder(tmp_path, DataDirectory.changed_files)


def test_without_a_clean_stop_nothing_is_sealed(tmp_path: Path) -> None:
    fill_store(tmp_path / "n1" / "store")
    assert with_folder(tmp_path, DataDirectory.changed_files) == []
    with_folder(tmp_path, DataDirectory.break_seal)
    assert with_folder(tmp_path, DataDirectory.take_clean_stop) is False


def test_a_file_that_cannot_be_read_breaks_the_seal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_store(tmp_path / "n1" / "store")

    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(hashlib, "file_digest", fail)
    with_folder(tmp_path, DataDirectory.mark_clean_stop)  # it is unreadable during sealing too
    assert "CURRENT" in with_folder(tmp_path, DataDirectory.changed_files)


def test_store_that_once_existed_is_reported_as_missing(tmp_path: Path) -> None:
    assert with_folder(tmp_path, DataDirectory.lost_store) == ""
    with_folder(tmp_path, DataDirectory.note_begun)
    assert with_folder(tmp_path, DataDirectory.lost_store) == "the store is missing"
    fill_store(tmp_path / "n1" / "store")
    assert with_folder(tmp_path, DataDirectory.lost_store) == ""


def test_removed_moved_or_replaced_directory_is_detected(tmp_path: Path) -> None:
    def remove(path: Path) -> None:
        shutil.rmtree(path)

    def move(path: Path) -> None:
        path.rename(tmp_path / "elsewhere")

    def replace(path: Path) -> None:
        shutil.rmtree(path)
        _open(path).close()

    for number, lose in enumerate((remove, move, replace)):
        held = _open(tmp_path / str(number))
        held.check_there()
        lose(held.path)
        with pytest.raises(DataDirectoryError, match="was removed or moved"):
            held.check_there()
        held.close()


def test_rebuild_request_persists_until_it_is_done(tmp_path: Path) -> None:
    assert with_folder(tmp_path, DataDirectory.rebuild_reason) == ""
    with_folder(tmp_path, lambda folder: folder.request_rebuild("a bad\nblock"))
    assert with_folder(tmp_path, DataDirectory.rebuild_reason) == "a bad block"
    with_folder(tmp_path, DataDirectory.rebuild_done)
    assert with_folder(tmp_path, DataDirectory.rebuild_reason) == ""


def fill_store(store: Path) -> Path:
    """Create files with the names of a store's files."""
    store.mkdir(parents=True)
    (store.parent / "identity.json").write_text(
        json.dumps({"cluster_id": "c", "cluster_name": "", "node_id": "n1", "format_version": 1})
    )
    for name in ("CURRENT", "MANIFEST-000005", "000009.sst", "000004.log", "LOG"):
        (store / name).write_bytes(b"0123456789")
    return store


def with_folder(tmp_path: Path, what: Callable[[DataDirectory], Any]) -> Any:
    """Open the data directory, call `what` on it, and close it again."""
    folder = DataDirectory.open(tmp_path / "n1", cluster_id="c", node_id="n1")
    try:
        return what(folder)
    finally:
        folder.close()


def test_is_in_use_distinguishes_new_locked_and_unlocked_directories(tmp_path: Path) -> None:
    assert is_in_use(tmp_path / "data") is None
    folder = DataDirectory.open(tmp_path / "data", cluster_id="c", node_id="n1")
    assert is_in_use(tmp_path / "data")
    folder.close()
    assert is_in_use(tmp_path / "data") is False


def test_error_for_a_store_without_identity_advises_restoring_the_file(tmp_path: Path) -> None:
    """An operator who started over with an empty directory could lose the only copy of some
    data.
    """
    (tmp_path / "store").mkdir()
    with pytest.raises(
        DataDirectoryError, match=r"lost its identity\.json: restore it from a copy"
    ):
        _open(tmp_path)
