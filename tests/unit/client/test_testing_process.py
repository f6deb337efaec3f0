"""Tests of `NodeProcess`, with simple child processes instead of nodes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvclient.testing.files import FAULTS_VARIABLE, KitError, make_folder
from kvclient.testing.process import NodeProcess, command_found
from kvproto.transport.ready_probe import ReadyResponse

pytestmark = pytest.mark.slow

SLEEPS = "import os, time; print(os.environ['KVNODE_FAULTS'], flush=True); time.sleep(60)"


@pytest.fixture
def made(tmp_path: Path) -> Iterator[list[NodeProcess]]:
    nodes: list[NodeProcess] = []
    yield nodes
    for node in nodes:
        node.kill()


def node(made: list[NodeProcess], folder: Path, program: str = SLEEPS) -> NodeProcess:
    files = make_folder(folder, [9])["n1"]
    made.append(NodeProcess(files, [sys.executable, "-c", program], {"MORE": "1"}))
    return made[-1]


def test_node_that_never_ran_has_no_pid_or_exit_status(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path)
    assert (one.pid, one.exit_status, one.wait()) == (None, None, True)
    with pytest.raises(KitError, match="n1 is not running"):
        one.signal(signal.SIGTERM)


@pytest.mark.parametrize("has_kvnode", [True, False])
def test_another_virtual_environment_gets_our_packages_only_if_it_lacks_kvnode(
    tmp_path, monkeypatch, has_kvnode
):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    venv.create(tmp_path / "other", symlinks=True)
    if has_kvnode:
        (tmp_path / "other/bin/kvnode").touch()
    finds_pytest = "import importlib.util as u, sys; sys.exit(bool(u.find_spec('pytest')))"
    command = [str(tmp_path / "other/bin/python"), "-c", finds_pytest]
    one = NodeProcess(make_folder(tmp_path / "data", [9])["n1"], command, {})
    one.start()
    assert one.wait()
    assert one.exit_status == (0 if has_kvnode else 1)


def test_node_whose_start_is_interrupted_can_still_be_killed(made, tmp_path, monkeypatch):
    children, popen = [], subprocess.Popen

    def interrupted(*arguments, **options):
        children.append(popen(*arguments, **options))
        signal.getsignal(signal.SIGINT)(signal.SIGINT, None)
        return children[0]

    one = node(made, tmp_path)
    monkeypatch.setattr(subprocess, "Popen", interrupted)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            one.start()
        one.kill()
        assert children[0].poll() == -signal.SIGKILL
    finally:
        signal.signal(signal.SIGINT, before)
        children[0].kill()


def test_node_cannot_start_twice_and_exits_on_a_signal(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path)
    assert one.start() == one.pid
    with pytest.raises(KitError, match="is already running"):
        one.start()
    one.signal(signal.SIGTERM)
    assert one.wait()
    assert one.exit_status == -signal.SIGTERM


def test_kill_succeeds_if_the_process_exits_concurrently(
    made: list[NodeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = node(made, tmp_path)
    pids = iter([one.start()])
    with monkeypatch.context() as patched:
        patched.setattr(NodeProcess, "pid", property(lambda self: next(pids, None)))
        one.kill()
    assert one.exit_status == -signal.SIGKILL


def test_process_is_stopped_whenever_pause_returns(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path)
    pid = one.start()
    for _ in range(2):
        one.pause()
        assert state_of(pid) == "T"
        one.resume()
        assert not one.is_paused
    one.pause()
    one.kill()
    assert one.exit_status == -signal.SIGKILL


def test_paused_node_exits_on_sigterm(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path)
    one.start()
    one.pause()
    one.signal(signal.SIGTERM)
    assert one.wait()
    assert (one.exit_status, one.is_paused) == (-signal.SIGTERM, False)


def test_pause_is_idempotent(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path)
    pid = one.start()
    one.pause()
    one.pause()
    one.signal(signal.SIGCONT)
    one.pause()
    assert state_of(pid) == "T"


def test_pause_works_without_waitid(
    made: list[NodeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "waitid")
    one = node(made, tmp_path)
    pid = one.start()
    one.pause()
    assert state_of(pid) == "T"


def test_death_during_pause_raises_and_records_the_exit_status(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path, "import sys; sys.exit(3)")
    os.waitid(os.P_PID, one.start(), os.WEXITED | os.WNOWAIT)
    with pytest.raises(KitError, match="n1 died while being paused"):
        one._has_stopped()
    assert one.exit_status == 3


def state_of(pid: int) -> str:
    """Return the kernel's state code for a process."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_dead_node_is_reported_with_the_end_of_its_output(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path, "import sys; sys.exit('out of luck')")
    one.start()
    assert one.wait()
    with pytest.raises(KitError, match=r"n1 died \(1\): out of luck"):
        one.is_ready()


def test_only_an_unrequested_exit_counts_as_a_crash(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path)
    one.refuse_crash()
    one.start()
    one.refuse_crash()
    one.signal(signal.SIGTERM)
    assert one.wait()
    one.refuse_crash()
    os.kill(one.start(), signal.SIGABRT)
    assert one.wait()
    with pytest.raises(KitError, match=r"n1 died \(-6\)"):
        one.refuse_crash()
    one.start()
    one.kill()
    one.refuse_crash()


def test_node_receives_its_fault_directory_in_the_environment(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path, f"import os, sys; sys.exit(os.environ['{FAULTS_VARIABLE}'])")
    one.start()
    assert one.wait()
    assert one.files.log_text().strip() == str(one.files.faults)


def test_kvnode_can_be_called() -> None:
    assert command_found()


@pytest.mark.parametrize("program", ["", "raise SystemExit('n1 was removed by epoch 7')"])
def test_node_that_left_is_not_restarted_until_it_rejoins(
    made: list[NodeProcess], tmp_path: Path, program: str
) -> None:
    one = node(made, tmp_path, program)
    one.standing = "leaving"
    one.start()
    assert one.wait()
    one.refuse_crash()
    assert one.is_ready()  # a node that has left counts as ready
    one.signal(signal.SIGSTOP)  # a fault that arrives just after the exit
    one.see_off()
    assert one.revive() is None
    data = one.files.folder / "store"
    data.mkdir()
    assert one.welcome() is not None
    assert not data.exists()


def test_joining_node_is_ready_once_it_responds_and_a_member_once_it_serves(
    made: list[NodeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = node(made, tmp_path)
    response = ReadyResponse(is_serving=False, why_not_ready="n1 is no member")
    monkeypatch.setattr("kvclient.testing.process.probe_ready", lambda _: response)
    one.welcome()
    assert one.is_ready()
    one.standing = "inside"
    assert not one.is_ready()


def test_crash_while_leaving_counts_as_a_crash(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path, "raise SystemExit('crashed: a bug')")
    one.standing = "leaving"
    one.start()
    assert one.wait()
    with pytest.raises(KitError, match="a bug"):
        one.refuse_crash()
