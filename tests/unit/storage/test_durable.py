"""A file is durable when the write returns, and unchanged when the write fails."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from contextlib import nullcontext
from pathlib import Path

import pytest

from kvnode.storage import durable


@pytest.fixture(autouse=True, params=["as the system allows", "with named temporary files"])
def _drafts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "with named temporary files":
        monkeypatch.setattr(durable, "_NAMELESS", 0)  # Opening a directory for writing fails.


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The paths that were synced so far."""
    if not Path("/proc/self/fd").exists():
        pytest.skip("needs /proc to see which file is synced")
    paths: list[str] = []
    fsync = os.fsync

    def watch(descriptor: int) -> None:
        paths.append(str(Path(f"/proc/self/fd/{descriptor}").readlink()))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", watch)
    return paths


def test_file_is_synced_before_the_rename_and_its_directory_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = []
    monkeypatch.setattr(
        durable, "sync_open", lambda fd: synced.append((os.fstat(fd).st_ino, *tmp_path.iterdir()))
    )
    durable.write_file(tmp_path / "a", "text")
    (first, draft), (second, final) = synced
    assert draft.match(".a.*.tmp")
    assert final == tmp_path / "a"
    assert (first, second) == (final.stat().st_ino, tmp_path.stat().st_ino)
    assert (tmp_path / "a").read_text() == "text"


@pytest.mark.parametrize("answer", [0, errno.ENOTSUP, errno.EIO])
def test_full_fsync_is_used_where_the_system_has_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, synced: list[str], answer: int
) -> None:
    """This is for macOS. An unsupporting file system falls back to fsync, and an I/O error is
    raised.
    """
    reported: list[int] = []

    def control(descriptor: int, command: int) -> int:
        reported.append(command)
        if answer:
            raise OSError(answer, "no")
        return 0

    monkeypatch.setattr(durable, "FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", control)
    with nullcontext() if answer != errno.EIO else pytest.raises(OSError, match="no"):
        durable.write_file(tmp_path / "a", "text")
    assert set(reported) == {51}
    assert bool(synced) == (answer == errno.ENOTSUP)


def test_removal_syncs_the_directory_only_if_the_file_existed(
    tmp_path: Path, synced: list[str]
) -> None:
    assert not durable.remove_file(tmp_path / "a")
    assert synced == []
    (tmp_path / "a").touch()
    assert durable.remove_file(tmp_path / "a")
    assert synced == [str(tmp_path)]


def test_failed_write_keeps_the_previous_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    durable.write_file(tmp_path / "a", "old")

    def fail(descriptor: int) -> None:
        raise OSError(5, f"no sync of {descriptor}")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="no sync"):
        durable.write_file(tmp_path / "a", "new")
    assert (tmp_path / "a").read_text() == "old"
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


def test_an_interrupted_write_leaves_no_file(tmp_path):
    def interrupted():
        with durable.writing(bytes(tmp_path / "a")) as file:
            file.write(b"half")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert list(tmp_path.iterdir()) == []


def test_a_missing_directory_is_named_in_the_error(tmp_path):
    with pytest.raises(FileNotFoundError) as failed:
        durable.write_file(tmp_path / "none" / "a", "text")
    assert failed.value.filename == str(tmp_path / "none")


@pytest.mark.parametrize("mode", [0o600, 0o664, 0o755])
def test_an_existing_file_keeps_its_mode_also_while_it_is_written(tmp_path, mode):
    path = tmp_path / "a"
    path.touch()
    path.chmod(mode)
    with durable.writing(path, mode=0o644) as file:
        assert stat.S_IMODE(os.fstat(file.fileno()).st_mode) == mode
    assert stat.S_IMODE(path.stat().st_mode) == mode


def test_a_new_file_gets_the_requested_mode_less_the_umask(tmp_path):
    before = os.umask(0o027)
    try:
        durable.write_file(tmp_path / "usual", "")
        durable.write_file(tmp_path / "secret", "", mode=0o600)
    finally:
        os.umask(before)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()}
    assert modes == {"usual": 0o640, "secret": 0o600}


def test_a_symbolic_link_is_followed_whether_or_not_its_target_exists(tmp_path, synced):
    (tmp_path / "far").mkdir()
    (tmp_path / "link").symlink_to("far/a")
    for text in ("created", "replaced"):
        durable.write_file(tmp_path / "link", text)
        assert (tmp_path / "link").is_symlink()
        assert (tmp_path / "far" / "a").read_text() == text
        assert synced[-1] == str(tmp_path / "far")


def test_a_named_pipe_is_written_into(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with os.fdopen(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        durable.write_file(tmp_path / "pipe", "text")
        assert reader.read() == b"text"
    assert (tmp_path / "pipe").is_fifo()


def test_a_descriptor_that_is_open_for_appending_is_appended_to(tmp_path):
    (tmp_path / "log").write_text("old ")
    with (tmp_path / "log").open("a") as log:
        (tmp_path / "stdout").symlink_to(f"/dev/fd/{log.fileno()}")
        durable.write_file(tmp_path / "stdout", "new")
    assert (tmp_path / "log").read_text() == "old new"


def test_an_exclusive_write_leaves_an_existing_file_alone(tmp_path):
    durable.write_file(tmp_path / "a", "first", exclusive=True)
    with pytest.raises(FileExistsError):
        durable.write_file(tmp_path / "a", "second", exclusive=True)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["first"]


def test_each_new_directory_is_synced_in_its_parent(tmp_path, synced):
    for _ in range(2):
        durable.make_folder(tmp_path / "a" / "b", mode=0o700)
    assert synced == [str(tmp_path / "a"), str(tmp_path)]
    assert stat.S_IMODE((tmp_path / "a" / "b").stat().st_mode) == 0o700


def test_a_full_disk_is_reported_with_the_name_of_the_file(tmp_path, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(durable, "sync_open", full)
    with pytest.raises(OSError, match="No space") as raised:
        durable.write_file(tmp_path / "out", b"v")
    assert raised.value.filename == str(tmp_path / "out")
