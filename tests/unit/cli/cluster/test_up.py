"""`kvnode up`, `down`, `start` and `kill`, with fake node processes."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode.cli.cluster import up as program
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.process import Process
from kvnode.runtime.settings.config import default_config, render
from tests.support.fakes.admin_service import FAKE
from tests.support.stores import wait_until
from tests.unit.cli.builders import OnTerminal, Run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fake_serve")]

FOREGROUND = (
    "import sys; from kvnode.cli import main; from kvnode.cli.cluster import local;"
    f"local.SERVE = {FAKE!r}; sys.exit(main.main(sys.argv[1:]))"
)


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "cluster"
    if (tmp_path / "cluster" / "cluster.toml").exists():
        LocalCluster.open(tmp_path / "cluster").stop(timeout_s=2)


@pytest.fixture
def up(data: Path, base_port: int) -> tuple[str, ...]:
    return ("up", "--data", str(data), "--base-port", str(base_port), "--detach")


def test_up_starts_every_node_and_says_what_to_do_next(
    run: Run, up: tuple[str, ...], data: Path, base_port: int
) -> None:
    status, out, output = run(*up, "--nodes", "3")
    assert (status, output) == (0, "")
    lines = out.splitlines()
    assert sorted(re.sub(r"after .*", "", line) for line in lines[:3]) == [
        f"n{i}\t127.0.0.1:{base_port + i - 1}\tready " for i in (1, 2, 3)
    ]
    assert lines[3].startswith("3 nodes ready in ")
    pids = LocalCluster.open(data).pids()
    metrics = f"http://127.0.0.1:{base_port + 1001}/metrics"
    row = ["n2", f"127.0.0.1:{base_port + 1}", metrics, str(pids["n2"]), str(data / "n2")]
    assert "\t".join(row) in lines
    assert f"  kvnode put hello world --data {data}  " in out
    assert f"  http://127.0.0.1:{base_port + 1000}/  " in out
    assert f"  redis://127.0.0.1:{base_port}  " in out


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "is_suggested"), [(1, False), (2, False), (3, True)])
def test_up_suggests_killing_a_node_only_if_reads_would_survive(
    run: Run, up: tuple[str, ...], nodes: int, is_suggested: bool
) -> None:
    _, out, _ = run(*up, "--nodes", str(nodes))
    assert ("then read it again" in out) is is_suggested
    assert "read it back" in out


def test_a_second_up_starts_only_the_stopped_nodes(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "3")
    before = LocalCluster.open(data).pids()
    assert run("kill", "n2", "--data", data)[0] == 0
    status, out, _ = run(*up)
    assert (status, out.splitlines()[0]) == (
        0, "n1 and n3 are already running; starting only n2",
    )  # fmt: skip
    after = LocalCluster.open(data).pids()
    assert (after["n1"], after["n3"]) == (before["n1"], before["n3"])
    assert run(*up)[1].splitlines()[0] == "all 3 nodes were already running"
    assert LocalCluster.open(data).pids() == after


def test_up_refuses_options_that_contradict_the_existing_cluster(
    run: Run, up: tuple[str, ...], data: Path, tmp_path: Path
) -> None:
    run(*up, "--nodes", "2")
    status, _, output = run(*up, "--nodes", "3")
    assert status == 1
    assert output == (
        f"kvnode: {data} holds a cluster of 2 nodes, not 3: omit --nodes, or choose another "
        "directory with --data\n"
    )
    assert "whose first port is" in run("up", "--data", data, "--base-port", "9")[2]
    other = tmp_path / "other.toml"
    other.write_text('[[node]]\nid = "a"\naddress = "127.0.0.1:9"\n')
    assert "whose settings differ from" in run("up", "--data", data, "--config", other)[2]
    assert run("up", "--nodes", "2", "--config", other)[0] == 2


def test_up_creates_a_cluster_from_the_config_option(
    run: Run, up: tuple[str, ...], data: Path, tmp_path: Path
) -> None:
    file = tmp_path / "mine.toml"
    file.write_text('[[node]]\nid = "a"\naddress = "127.0.0.1:9"\n')
    assert run(*up, "--config", file)[0] == 0
    made = LocalCluster.open(data)
    assert list(made.nodes) == ["a"]
    assert made.nodes["a"].port == int(up[4])  # --base-port overrides the port in the file.


def test_up_creates_a_cluster_from_cluster_toml_in_the_current_directory(
    run: Run, up: tuple[str, ...], data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text('[[node]]\nid = "here"\naddress = "127.0.0.1:9"\n')
    assert run(*up)[0] == 0
    assert list(LocalCluster.open(data).nodes) == ["here"]


def test_up_refuses_an_invalid_configuration_before_creating_a_directory(
    run: Run, data: Path, tmp_path: Path
) -> None:
    file = tmp_path / "bad.toml"
    file.write_text("[cluster\n")
    status, _, output = run("up", "--data", data, "--config", file)
    assert (status, "bad.toml" in output, output.count("\n")) == (1, True, 1)
    assert run("up", "--data", data, "--config", "none.toml")[0] == 1
    assert not data.exists()


def test_up_reports_ports_in_use_before_creating_a_directory(
    run: Run, up: tuple[str, ...], data: Path, base_port: int
) -> None:
    with socket.create_server(("127.0.0.1", base_port + 1)):
        status, _, output = run(*up, "--nodes", "2")
    assert (status, data.exists()) == (1, False)
    assert output == (
        f"kvnode: port {base_port + 1} (for n2's requests) is in use by another program; "
        "choose other ports with --base-port PORT\n"
    )


def test_repeating_up_with_the_same_options_succeeds(
    run: Run, up: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("cluster.toml").write_text('[[node]]\nid = "a"\naddress = "127.0.0.1:9"\n')
    for _ in range(2):
        assert run(*up, "--config", "cluster.toml")[::2] == (0, "")
    assert run(*up)[::2] == (0, "")


@pytest.mark.long
def test_up_accepts_the_unedited_file_of_a_cluster_that_has_changed_since(
    run: Run, up: tuple[str, ...], data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    text = '[[node]]\nid = "a"\naddress = "127.0.0.1:9"\n'
    Path("cluster.toml").write_text(text)
    run(*up)
    with (data / "cluster.toml").open("a") as current:
        current.write("[keyspace.restored]\n")
    assert run(*up)[::2] == (0, "")
    assert run(*up, "--config", "cluster.toml")[::2] == (0, "")
    Path("cluster.toml").write_text(f"{text}[keyspace.other]\n")
    assert "is ignored" in run(*up)[2]
    assert run(*up, "--config", "cluster.toml")[0] == 1


@pytest.mark.long
def test_up_warns_if_it_ignores_cluster_toml_in_the_current_directory(
    run: Run, up: tuple[str, ...], data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(*up, "--nodes", "1")
    monkeypatch.chdir(tmp_path)
    for text in ('[[node]]\nid = "a"\naddress = "127.0.0.1:9"\n', "[cluster\n"):
        Path("cluster.toml").write_text(text)
        message = f"./cluster.toml is ignored: the settings of this cluster are in {data}"
        assert run(*up)[::2] == (0, f"kvnode: {message}/cluster.toml\n")


def test_up_reports_a_node_that_fails_and_keeps_the_others_running(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    (data / "n2").mkdir(parents=True)
    (data / "n2" / "refuse").touch()
    status, out, output = run(*up, "--nodes", "3")
    assert (status, output) == (1, "kvnode: n2 died: the disk is not mine\n")
    assert re.findall(r"kvnode (\w+)", out.partition("Next:")[2]) == ["status", "up", "down"]
    assert LocalCluster.open(data).running() == ("n1", "n3")


def test_start_waits_for_readiness_and_accepts_a_running_node(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    assert run("kill", "n1", "--data", data)[0] == 0
    status, out, _ = run("start", "n1", "--data", data)
    assert (status, out.startswith("n1 ready in ")) == (0, True)
    pid = LocalCluster.open(data).pids()["n1"]
    assert run("start", "n1", "--data", data) == (0, f"n1 is already running (pid {pid})\n", "")


def test_kill_sends_the_signal_and_waits_for_the_end(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    pid = LocalCluster.open(data).pids()["n2"]
    assert run("kill", "n2", "--data", data, "--signal", "STOP")[1] == (
        f"n2 (pid {pid}) got SIGSTOP\n"
    )
    assert LocalCluster.open(data).running() == ("n1", "n2")
    assert run("kill", "n2", "--data", data)[1] == f"n2 (pid {pid}) got SIGKILL\n"
    assert LocalCluster.open(data).running() == ("n1",)
    status, _, output = run("kill", "n2", "--data", data)
    assert (status, output) == (
        1,
        f"kvnode: n2 is not running: `kvnode start n2 --data {data}` starts it\n",
    )


def test_start_up_and_sigterm_resume_a_suspended_node(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    pid = LocalCluster.open(data).pids()["n2"]

    def halt() -> None:
        run("kill", "n2", "--signal", "STOP", "--data", data)
        process = LocalCluster.open(data).nodes["n2"].process()
        assert process is not None
        wait_until(process.is_suspended)

    halt()
    assert (
        run("start", "n2", "--data", data)[1] == f"n2 was suspended and has resumed (pid {pid})\n"
    )
    halt()
    assert "resumed suspended nodes: n2\n" in run(*up)[1]
    halt()
    assert run("kill", "n2", "--signal", "TERM", "--data", data)[::2] == (0, "")
    assert LocalCluster.open(data).running() == ("n1",)


def test_an_unknown_node_is_wrong_usage_and_names_the_nearest(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    for command in ("kill", "start"):
        status, _, output = run(command, "n22", "--data", data)
        assert (status, output) == (
            2, "kvnode: no node 'n22' in this cluster (n1, n2): did you mean 'n2'?\n",
        )  # fmt: skip


def test_down_stops_all_nodes_and_succeeds_if_none_is_running(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    assert run("down", "--data", data) == (0, "stopped 2 nodes\n", "")
    assert run("down", "--data", data) == (0, "no node was running\n", "")
    assert LocalCluster.open(data).running() == ()


def test_down_also_stops_nodes_that_are_no_longer_in_cluster_toml(
    run: Run, up: tuple[str, ...], data: Path, base_port: int
) -> None:
    run(*up, "--nodes", "2")
    (data / "cluster.toml").write_text(render(default_config(1, base_port)))
    assert run("down", "--data", data) == (0, "stopped 2 nodes\n", "")
    assert LocalCluster.open(data).living() == {}


def test_invalid_limits_prevent_starting_nodes_but_not_status_or_down(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    with (data / "cluster.toml").open("a") as file:
        file.write("\n[limits]\nsilence_ms = 1\n")
    pids = LocalCluster.open(data).pids()
    shown = json.loads(run("status", "--data", data, "--json")[1])
    assert {node["id"]: node["pid"] for node in shown["nodes"]} == pids
    for words in (up, ("start", "n1", "--data", data)):
        status, out, output = run(*words)
        assert (status, out) == (1, "")
        assert "[limits]: silence_ms must be" in output
    assert run("down", "--data", data) == (0, "stopped 2 nodes\n", "")


def test_without_a_cluster_every_command_says_how_to_make_one(run: Run, tmp_path: Path) -> None:
    for words in (["down"], ["start", "n1"], ["kill", "n1"], ["status"], ["get", "k"], ["ring"]):
        status, out, output = run(*words, "--data", tmp_path)
        assert (status, out) == (1, ""), words
        up = f"`kvnode up --data {tmp_path}`"
        seeds = "or pass --seeds HOST:PORT to a command that connects to a running cluster"
        assert output == f"kvnode: no cluster in {tmp_path}: {up} starts one there, {seeds}\n", (
            words
        )


def test_a_terminal_shows_nodes_becoming_ready(
    run: Run, up: tuple[str, ...], on_terminal: OnTerminal
) -> None:
    shown = on_terminal()
    assert run(*up, "--nodes", "2")[0] == 0
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", shown())
    assert "✓ ready after" in text
    assert "starting" in text


@pytest.mark.long
def test_suggested_commands_use_a_relative_path_if_kvnode_is_not_on_the_path(
    run: Run, up: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(sys, "argv", [str(tmp_path / ".venv" / "bin" / "kvnode"), "up"])
    assert "  .venv/bin/kvnode get hello --data" in run(*up, "--nodes", "1")[1]
    for folder in (tmp_path / ".venv" / "bin", tmp_path / "bin"):
        folder.mkdir(parents=True)
        (folder / "kvnode").touch(mode=0o755)
    assert "  .venv/bin/kvnode get hello --data" in run(*up)[1]
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "bin" / "kvnode"), "up"])
    assert "  kvnode get hello --data" in run(*up)[1]


# ---- in the foreground ------------------------------------------------------------------------


@contextmanager
def foreground(*words: str) -> Iterator[subprocess.Popen[str]]:
    child = subprocess.Popen(
        [sys.executable, "-c", FOREGROUND, *words],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )  # fmt: skip
    try:
        yield child
    finally:
        child.kill()
        child.wait()
        assert child.stdout is not None
        child.stdout.close()


def until(child: subprocess.Popen[str], end: str) -> str:
    """Read lines until one contains `end`, and fail if the output ends first."""
    assert child.stdout is not None
    reported = ""
    for line in child.stdout:
        reported += line
        if end in line:
            return reported
    raise AssertionError(reported)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 0)])
def test_a_signal_stops_all_nodes(
    up: tuple[str, ...], data: Path, number: signal.Signals, status: int
) -> None:
    with foreground(*up[:-1], "--nodes", "3") as child:
        until(child, "stop all nodes")
        child.send_signal(number)
        out, _ = child.communicate(timeout=20)
    assert (child.returncode, out) == (status, "\nstopping 3 nodes …\nstopped\n")
    assert LocalCluster.open(data).running() == ()


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_a_signal_stops_all_nodes_even_if_the_output_is_closed(
    up: tuple[str, ...], data: Path, number: signal.Signals
) -> None:
    """This happens when Ctrl-C ends both sides of `kvnode up | tee`, or the terminal closes."""
    with foreground(*up[:-1], "--nodes", "2") as child:
        until(child, "stop all nodes")
        assert child.stdout is not None
        child.stdout.close()
        child.send_signal(number)
        child.wait(20)
        assert LocalCluster.open(data).running() == ()


def test_all_nodes_stop_where_the_locale_lacks_a_character(
    up: tuple[str, ...], data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "latin-1")
    with foreground(*up[:-1], "--nodes", "2") as child:
        until(child, "stop all nodes")
        child.send_signal(signal.SIGINT)
        out, _ = child.communicate(timeout=20)
    assert (child.returncode, out) == (130, "\nstopping 2 nodes ?\nstopped\n")
    assert LocalCluster.open(data).running() == ()


def test_no_node_outlives_a_command_that_fails(
    run: Run, up: tuple[str, ...], data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(program, "_show_nodes", lambda *_: 1 // 0)
    status, _, output = run(*up, "--nodes", "2")
    assert (status, "ZeroDivisionError" in output) == (1, True)
    assert LocalCluster.open(data).running() == ()


def test_up_stops_its_nodes_when_writing_to_a_closed_output_fails(
    run: Run, up: tuple[str, ...]
) -> None:
    with foreground(*up[:-1], "--nodes", "2") as child:
        until(child, "stop all nodes")
        assert child.stdout is not None
        child.stdout.close()
        assert run("kill", "n2", "--data", up[2])[0] == 0  # `up` tries to report this.
        child.wait(20)
        assert LocalCluster.open(Path(up[2])).running() == ()


def test_an_interrupted_up_keeps_the_nodes_that_were_already_running(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    run(*up, "--nodes", "2")
    run("kill", "n2", "--data", data)
    (data / "n2" / "slow").touch()
    with foreground(*up) as child:
        until(child, "starting only n2")
        child.send_signal(signal.SIGINT)
        assert child.wait(20) == 130
    assert LocalCluster.open(data).running() == ("n1",)


def test_up_reports_a_dead_node_and_does_not_restart_it(
    run: Run, up: tuple[str, ...], data: Path
) -> None:
    with foreground(*up[:-1], "--nodes", "2") as child:
        until(child, "stop all nodes")
        run("kill", "n2", "--data", data)
        assert until(child, "n2").startswith(
            f"kvnode: n2 was killed by SIGKILL: `kvnode start n2 --data {data}` starts it again"
        )
        run("start", "n2", "--data", data)
        assert until(child, "n2").startswith("n2 started (pid ")
        assert run("down", "--data", data)[1] == "stopped 2 nodes\n"
        assert "no node is left running" in child.communicate(timeout=20)[0]
    assert child.returncode == 0


@pytest.mark.parametrize("words", [["down"], ["kill", "n1", "--signal", "TERM"]])
def test_a_stopping_node_gets_the_configured_drain_time(run, up, data, monkeypatch, words):
    run(*up, "--nodes", "1")
    cluster = LocalCluster.open(data)
    cluster.describe(cluster.text() + "\n[limits]\ndrain_ms = 120000\n")
    waits, wait = [], Process.wait
    monkeypatch.setattr(Process, "wait", lambda one, s: waits.append(s) or wait(one, s))
    assert run(*words, "--data", data)[0] == 0
    assert waits[0] > 120


def test_up_uses_the_certificates_next_to_the_configuration(run, data, base_port, tmp_path):
    home = tmp_path / "home"
    home.mkdir()
    (home / "cluster.toml").write_text(render(default_config(2, base_port)))
    assert run("certs", "--data", home)[0] == 0
    cluster = program._create_cluster(
        SimpleNamespace(
            config=home / "cluster.toml",
            base_port=None,
            data=data,
            memory=False,
            regions=None,
            delay_ms=None,
        )
    )
    assert (cluster.certs / "n1.crt").samefile(home / "certs" / "n1.crt")
    assert run("certs", "--data", data, "--user", "ada")[0] == 0
    assert (home / "certs" / "ada.crt").exists()
    tips = program._what_next(cluster, SimpleNamespace(data=data, detach=True), failed=[])
    assert f"  rediss://127.0.0.1:{base_port}  " in tips
