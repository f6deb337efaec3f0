"""The CLI as a whole: help, exit statuses, closed streams and fast start-up."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvnode import __version__
from kvnode.cli import dispatch as program
from kvnode.cli.commands import COMMANDS, GROUPS, all_parsers
from tests.unit.cli.builders import Run, environment

COMMAND = [sys.executable, "-m", "kvnode.cli.main"]


def called(words: Sequence[str], **more: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *words], capture_output=True, text=True, env=environment(**more), check=False
    )


def test_an_unknown_command_is_wrong_usage_and_names_the_nearest(run: Run) -> None:
    assert run("stauts") == (
        2, "", "kvnode: unknown command 'stauts': did you mean 'status'? (see `kvnode --help`)\n",
    )  # fmt: skip


def test_set_with_a_key_and_value_suggests_put(run: Run) -> None:
    status, _, output = run("set", "user:1", "Ada L.")
    assert status == 2
    assert "`kvnode put user:1 'Ada L.'`" in output


def test_an_unknown_flag_is_wrong_usage_and_names_the_nearest(run: Run) -> None:
    status, _, output = run("--verson")
    assert (status, "did you mean '--version'?" in output) == (2, True)
    assert "unknown option --seeds; options go after" in run("--seeds", "x", "get")[2]


def test_help_lists_every_command_once_under_a_heading(run: Run) -> None:
    grouped = [name for names in GROUPS.values() for name in names]
    assert sorted(grouped) == sorted(COMMANDS)
    assert list(all_parsers()) == grouped
    assert "\n\nManage keyspaces:\n  keyspace list " in run("--help")[1]


def test_the_help_command_equals_the_help_option(run: Run) -> None:
    assert run("help") == run("--help")
    assert run("help", "get") == run("get", "--help")


def test_a_command_group_lists_and_suggests_its_subcommands(run: Run) -> None:
    status, out, _ = run("keyspace", "--help")
    assert (status, "keyspace drop " in out, "verify" in out) == (0, True, False)
    assert run("help", "keyspace", "drop") == run("keyspace", "drop", "--help")
    known = (
        "keyspace needs a subcommand: list, create, alter or drop (see `kvnode keyspace --help`)"
    )
    assert run("keyspace") == (2, "", f"kvnode: {known}\n")
    assert "got 'creat': did you mean 'create'?" in run("keyspace", "creat", "carts")[2]


def test_no_command_is_wrong_usage_and_lists_them(run: Run) -> None:
    status, out, output = run()
    assert (status, out) == (2, "")
    assert "verify          Compare" in output


def test_help_and_version_exit_with_status_0(run: Run) -> None:
    assert run("--help")[0] == 0
    assert run("get", "--help")[0] == 0
    status, out, _ = run("--version")
    assert status == 0
    assert out == f"kvnode {__version__}\n"


def test_an_unexpected_exception_in_a_command_is_reported_in_one_line(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(program, "_call", lambda *_: 1 // 0)
    monkeypatch.delenv("KVNODE_DEBUG", raising=False)
    status, out, output = run("status")
    assert (status, out) == (1, "")
    assert output.startswith("kvnode: internal error (ZeroDivisionError")
    assert output.count("\n") == 1


@pytest.mark.slow
def test_a_broken_pipe_prints_no_error() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [*COMMAND, "config", "--defaults"],
        stdout=writer, stderr=subprocess.PIPE, env=environment(), check=False,
    )  # fmt: skip
    os.close(writer)
    assert (done.returncode, done.stderr) == (1, b"")


def test_help_can_be_printed_in_an_ascii_locale() -> None:
    done = called(["get", "--help"], PYTHONIOENCODING="ascii")
    assert (done.returncode, done.stderr) == (0, "")
    assert "--seeds HOST:PORT,?" in done.stdout


def closed(stream: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Call the command with a standard stream closed, as `2>&-` does."""
    script = f'exec "$@" {stream}&-'
    return subprocess.run(
        ["sh", "-c", script, "sh", *COMMAND, *words],
        capture_output=True, text=True, env=environment(KVNODE_DEBUG=""), check=False,
    )  # fmt: skip


@pytest.mark.slow
def test_closed_standard_streams_do_not_change_the_exit_status() -> None:
    assert closed(">", "--version").returncode == 0
    done = closed("2>", "stauts")
    assert (done.returncode, done.stdout) == (2, "")
    assert closed("<", "--version").stdout.startswith("kvnode ")


@pytest.mark.slow
def test_put_from_a_closed_stdin_fails_instead_of_storing_an_empty_value() -> None:
    done = closed("<", "put", "k", "-", "--seeds", "127.0.0.1:1")
    assert (done.returncode, done.stderr) == (1, "kvnode: no value: standard input is closed\n")


@pytest.mark.slow
def test_an_interrupt_reports_its_outcome_and_exits_with_130() -> None:
    child = subprocess.Popen(
        [*COMMAND, "put", "k", "-", "--seeds", "127.0.0.1:1"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(),
    )  # fmt: skip
    assert child.stdin is not None
    _fill(child.stdin.fileno())  # Once it reads, its imports have finished.
    child.send_signal(signal.SIGINT)
    out, output = child.communicate(timeout=20)
    assert (child.returncode, out, output) == (
        130,
        b"",
        b"kvnode: interrupted: nothing was changed\n",
    )


def _fill(descriptor: int) -> None:
    """Write more than a pipe holds: returns once the other side has begun to read."""
    deadline = time.monotonic() + 20
    left = 1 << 20
    while left and time.monotonic() < deadline:
        left -= os.write(descriptor, b"x" * min(left, 4096))


def test_importing_the_command_imports_nothing_slow() -> None:
    code = (
        "import sys, kvnode.cli.main, kvnode.cli.dispatch;"
        "print(*sorted({'grpc', 'rich', 'rocksdict', 'kvclient', 'asyncio', 'google', 'uvloop',"
        " 'http', 'subprocess'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env=environment(), check=True
    )
    assert done.stdout == "\n"


def test_the_settings_are_described(run: Run) -> None:
    status, out, _ = run("config", "--defaults")
    assert status == 0
    assert "[keyspace.default]" in out
    assert run("config")[0] == 2


@pytest.mark.slow
def test_a_traceback_is_printed_only_with_kvnode_debug() -> None:
    done = called(["get", "k", "--data", "/nowhere"], KVNODE_DEBUG="1")
    assert "Traceback" in done.stderr
    assert "Traceback" not in called(["get", "k", "--data", "/nowhere"], KVNODE_DEBUG="").stderr


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("stop", "down"),
        ("pause n1", "fault pause"),
        ("version", "--version"),
        ("fault kill", "kill"),
    ],
)
def test_a_command_that_users_expect_says_what_to_write(run, typed, meant):
    status, _, error = run(*typed.split())
    assert (status, f"`kvnode {meant}" in error) == (2, True)


@pytest.mark.parametrize(
    ("name", "instead"),
    [("expire", "touch"), ("exists", "ttl"), ("hset", "Redis"), ("SADD", "Redis")],
)
def test_a_redis_command_is_not_taken_for_a_typo(run, name, instead):
    status, _, output = run(name, "k", "1")
    assert (status, instead in output, "did you mean" in output) == (2, True, False)
