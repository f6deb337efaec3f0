"""A node's log has one line per event, in UTC, in rotated files of bounded size."""

from __future__ import annotations

import logging
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvnode.lifecycle.logs import FILE, Output, begin_logging

log = logging.getLogger("kvnode.test")


@pytest.fixture(autouse=True)
def _restored() -> Iterator[None]:
    root = logging.getLogger()
    names = ("grpc", "asyncio")
    handlers, level = root.handlers, root.level
    levels = {name: logging.getLogger(name).level for name in names}
    yield
    for handler in set(root.handlers) - set(handlers):
        handler.close()
    root.handlers, root.level = handlers, level
    for name in names:
        logging.getLogger(name).setLevel(levels[name])


def lines(folder: Path) -> list[str]:
    return (folder / FILE).read_text(encoding="utf-8").splitlines()


def test_a_line_is_an_instant_in_utc_a_level_and_an_event(tmp_path: Path) -> None:
    begin_logging(tmp_path, bytes_max=1 << 20)
    log.info("peer_down peer=%s", "n2")
    (line,) = lines(tmp_path)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z INFO peer_down peer=n2", line)


def test_debug_lines_are_not_logged(tmp_path: Path) -> None:
    begin_logging(tmp_path, bytes_max=1 << 20)
    log.debug("noise")
    log.warning("kept")
    assert [line.split()[-1] for line in lines(tmp_path)] == ["kept"]


def test_grpc_errors_and_asyncio_warnings_are_suppressed(tmp_path: Path) -> None:
    begin_logging(tmp_path, bytes_max=1 << 20)
    logging.getLogger("grpc._cython.cygrpc").error("a cancelled stream")
    logging.getLogger("asyncio").warning("slow callback")
    assert lines(tmp_path) == []


def test_log_files_are_rotated_and_bounded(tmp_path: Path) -> None:
    begin_logging(tmp_path, bytes_max=1_000)
    for number in range(500):
        log.info("event number=%d", number)
    files = list(tmp_path.glob(f"{FILE}*"))
    assert len(files) == 6
    assert all(file.stat().st_size <= 1_000 for file in files)
    assert "number=499" in lines(tmp_path)[-1]


@pytest.mark.parametrize("ways", ["moved", "removed"])
def test_new_file_is_started_after_external_rotation(tmp_path: Path, ways: str) -> None:
    begin_logging(tmp_path, bytes_max=1 << 20)
    log.info("before")
    if ways == "moved":
        (tmp_path / FILE).rename(tmp_path / "kept")
    else:
        (tmp_path / FILE).unlink()
    log.info("after")
    assert [line.split()[-1] for line in lines(tmp_path)] == ["after"]
    assert ways == "removed" or (tmp_path / "kept").read_text().endswith("before\n")


def test_reopen_recreates_a_moved_file(tmp_path: Path) -> None:
    file = begin_logging(tmp_path, bytes_max=1 << 20)
    (tmp_path / FILE).rename(tmp_path / "kept")
    file.reopenIfNeeded()
    assert lines(tmp_path) == []


def test_missing_directory_loses_only_the_lines_logged_meanwhile(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "folder"
    folder.mkdir()
    begin_logging(folder, bytes_max=1 << 20)
    shutil.rmtree(folder)
    log.info("one")
    folder.mkdir()
    log.info("two")
    assert [line.split()[-1] for line in lines(folder)] == ["two"]
    assert capfd.readouterr().err == ""


# ---- standard output -----------------------------------------------------------------------------


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        with suppress(OSError):
            os.close(end)


def said(text: str) -> logging.LogRecord:
    return logging.makeLogRecord({"msg": text})


def test_every_line_is_on_standard_output_too(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    begin_logging(tmp_path, bytes_max=1 << 20)
    log.info("serving node=%s", "n1\udcff")
    for handler in logging.getLogger().handlers:
        handler.close()
    assert capfd.readouterr().out.endswith("INFO serving node=n1?\n")


def test_slow_reader_of_standard_output_does_not_block_logging(pipe: tuple[int, int]) -> None:
    reader, writer = pipe
    output = Output(writer)
    for _ in range(3_000):  # about 600 lines fit in the pipe, and 1,000 in the queue
        output.emit(said("x" * 100))
    os.set_blocking(writer, False)  # as another process that shares it may do
    read = b""
    while len(read) < 101 * 1_000:
        read += os.read(reader, 1 << 16)
    assert set(read.split(b"\n")) <= {b"x" * 100, read.rpartition(b"\n")[2]}


def test_closed_standard_output_is_not_an_error(
    pipe: tuple[int, int], capfd: pytest.CaptureFixture[str]
) -> None:
    reader, writer = pipe
    output = Output(writer)
    os.close(reader)
    output.emit(said("one"))
    output._thread.join(10)
    assert not output._thread.is_alive()
    output.emit(said("two"))
    output.close()
    assert capfd.readouterr().err == ""


def test_restart_appends_to_the_same_file(tmp_path: Path) -> None:
    for number in range(2):
        begin_logging(tmp_path, bytes_max=1 << 20)
        log.info("start number=%d", number)
        logging.getLogger().handlers[0].close()
    assert [line.split("=")[-1] for line in lines(tmp_path)] == ["0", "1"]
