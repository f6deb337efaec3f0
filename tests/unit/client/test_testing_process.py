"""The laws of kvclient.testing.process: on children that are no nodes."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvclient.testing.files import FAULTS_VARIABLE, KitError, make_folder
from kvclient.testing.process import NodeProcess, command_found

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


def test_a_node_that_never_ran_has_neither_pid_nor_end(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path)
    assert (one.pid, one.exit_status, one.wait()) == (None, None, True)
    with pytest.raises(KitError, match="n1 is not running"):
        one.signal(signal.SIGTERM)


def test_it_runs_once_and_ends_as_it_was_told(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path)
    assert one.start() == one.pid
    with pytest.raises(KitError, match="is already running"):
        one.start()
    one.signal(signal.SIGTERM)
    assert one.wait()
    assert one.exit_status == -signal.SIGTERM


def test_one_that_ends_while_it_is_killed_is_killed(
    made: list[NodeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = node(made, tmp_path)
    pids = iter([one.start()])
    with monkeypatch.context() as patched:
        patched.setattr(NodeProcess, "pid", property(lambda self: next(pids, None)))
        one.kill()
    assert one.exit_status == -signal.SIGKILL


def test_a_pause_has_happened_when_the_call_returns_each_time(
    made: list[NodeProcess], tmp_path: Path
) -> None:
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


def test_a_node_that_is_paused_ends_when_it_is_told_to(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path)
    one.start()
    one.pause()
    one.signal(signal.SIGTERM)
    assert one.wait()
    assert (one.exit_status, one.is_paused) == (-signal.SIGTERM, False)


def test_a_node_that_is_paused_can_be_paused(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path)
    pid = one.start()
    one.pause()
    one.pause()
    one.signal(signal.SIGCONT)
    one.pause()
    assert state_of(pid) == "T"


def test_a_pause_does_without_what_macos_lacks(
    made: list[NodeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "waitid")
    one = node(made, tmp_path)
    pid = one.start()
    one.pause()
    assert state_of(pid) == "T"


def test_one_that_dies_while_it_is_paused_is_told_and_its_end_is_known(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path, "import sys; sys.exit(3)")
    os.waitid(os.P_PID, one.start(), os.WEXITED | os.WNOWAIT)
    with pytest.raises(KitError, match="n1 died while being paused"):
        one._has_stopped()
    assert one.exit_status == 3


def state_of(pid: int) -> str:
    """Return how the kernel calls what a process does."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_a_child_that_dies_is_told_with_its_last_words(
    made: list[NodeProcess], tmp_path: Path
) -> None:
    one = node(made, tmp_path, "import sys; sys.exit('out of luck')")
    one.start()
    assert one.wait()
    with pytest.raises(KitError, match=r"n1 died \(1\): out of luck"):
        one.is_ready()


def test_only_who_was_not_told_to_end_has_crashed(made: list[NodeProcess], tmp_path: Path) -> None:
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


def test_a_child_learns_where_its_faults_are(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path, f"import os, sys; sys.exit(os.environ['{FAULTS_VARIABLE}'])")
    one.start()
    assert one.wait()
    assert one.files.log_text().strip() == str(one.files.faults)


def test_kvnode_can_be_called() -> None:
    assert command_found()


@pytest.mark.parametrize("program", ["", "raise SystemExit('n1 was removed by epoch 7')"])
def test_who_leaves_ends_by_itself_and_stays_away_until_it_is_welcome(
    made: list[NodeProcess], tmp_path: Path, program: str
) -> None:
    one = node(made, tmp_path, program)
    one.standing = "leaving"
    one.start()
    assert one.wait()
    one.refuse_crash()
    assert one.is_ready()  # as far as it ever will be
    one.signal(signal.SIGSTOP)  # a fault that comes a moment late
    one.see_off()
    assert one.revive() is None
    data = one.files.folder / "store"
    data.mkdir()
    assert one.welcome() is not None
    assert not data.exists()


def test_who_waits_to_be_added_is_ready_once_it_answers_and_a_member_once_it_serves(
    made: list[NodeProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = node(made, tmp_path)
    monkeypatch.setattr(one, "_ask", lambda path: (503, "n1 is no member"))
    one.welcome()
    assert one.is_ready()
    one.standing = "inside"
    assert not one.is_ready()


def test_who_crashes_while_it_leaves_has_crashed(made: list[NodeProcess], tmp_path: Path) -> None:
    one = node(made, tmp_path, "raise SystemExit('crashed: a bug')")
    one.standing = "leaving"
    one.start()
    assert one.wait()
    with pytest.raises(KitError, match="a bug"):
        one.refuse_crash()
