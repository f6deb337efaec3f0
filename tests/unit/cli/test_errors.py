"""Turning failures into one line and an exit status."""

from __future__ import annotations

import pytest

import kvclient.errors
from kvnode.cli.cluster.node_files import ClusterError
from kvnode.cli.errors import CommandError, UsageError, describe_error, nearest, print_error
from kvnode.runtime.settings.toml import ConfigError
from kvnode.storage.data_directory import DataDirectoryError


@pytest.mark.parametrize(
    ("error", "line", "status"),
    [
        (CommandError("no"), "no", 1),
        (UsageError("what?"), "what?", 2),
        (ClusterError("no cluster"), "no cluster", 1),
        (ConfigError("line 3"), "line 3", 1),
        (DataDirectoryError("in use"), "in use", 1),
        (kvclient.errors.InvalidRequest("key is empty"), "key is empty", 2),
        (kvclient.errors.Uncertain("1 of 2"), "1 of 2", 1),
        (FileNotFoundError(2, "No such file", "a.txt"), "file not found: a.txt", 1),
        (FileNotFoundError(2, "No such file", b"b.txt"), "file not found: b.txt", 1),
        (PermissionError(13, "Permission denied", "d"), "d: Permission denied", 1),
        (OSError("odd"), "odd", 1),
    ],
)
def test_every_known_failure_has_its_line_and_status(
    error: Exception, line: str, status: int
) -> None:
    assert describe_error(error) == (line, status)


def test_an_unexpected_exception_is_one_line_that_mentions_kvnode_debug() -> None:
    line, status = describe_error(ZeroDivisionError("division by zero"))
    assert status == 1
    assert line == (
        "internal error (ZeroDivisionError: division by zero); set KVNODE_DEBUG=1 for a traceback"
    )


def test_a_multiline_error_is_printed_as_one_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVNODE_DEBUG", raising=False)
    assert print_error(CommandError("a\n  b\n")) == 1
    assert capsys.readouterr().err == "kvnode: a b\n"


def test_kvnode_debug_prints_the_traceback(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVNODE_DEBUG", "1")
    try:
        raise KeyError("x")
    except KeyError as error:
        print_error(error)
    assert "Traceback" in capsys.readouterr().err


def test_only_a_close_match_is_suggested() -> None:
    assert nearest("stauts", ["status", "start"]) == ": did you mean 'status'?"
    assert nearest("xyzzy", ["status", "start"]) == ""
