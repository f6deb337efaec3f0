"""The CLI against real nodes: commands as a user types them, and their output."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest

import kvclient
from kvnode.cli.cluster.local import LocalCluster
from tests.support.processes import tripwire
from tests.support.processes.nodes import free_base, until, without_progress
from tests.support.scale import soak_bound

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, "-m", "kvnode.cli.main"]
BIG = os.urandom(3_000_000)


def call(
    *words: object, stdin: bytes | None = None, program: Sequence[str] = COMMAND
) -> subprocess.CompletedProcess[bytes]:
    """Run the command as a process of its own, with pipes."""
    return subprocess.run(
        [*program, *map(str, words)],
        input=stdin,
        stdin=subprocess.DEVNULL if stdin is None else None,
        capture_output=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        timeout=100,
        check=False,
    )


def result_of(done: subprocess.CompletedProcess[bytes]) -> tuple[int, bytes, str]:
    return done.returncode, done.stdout, without_progress(done.stderr.decode())


class Cluster:
    """Five nodes, and a way to run the CLI against them."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.local = LocalCluster.open(data)

    def run(
        self, *words: object, stdin: bytes | None = None, program: Sequence[str] = COMMAND
    ) -> tuple[int, bytes, str]:
        return result_of(call(*words, "--data", self.data, stdin=stdin, program=program))

    def states(self) -> dict[str, str]:
        shown = json.loads(self.run("status", "--json")[1])
        return {node["id"]: node["state"] for node in shown["nodes"]}

    def is_heard(self, name: str) -> bool:
        """Return whether a running node is no longer suspected by its peers."""
        return self.states()[name] in {"up", "unproven"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    data = tmp_path_factory.mktemp("command") / "cluster"
    base = free_base(5)
    began = call("up", "--nodes", 5, "--base-port", base, "--data", data, "--detach")
    try:
        assert began.returncode == 0, began.stderr
        yield Cluster(data)
    finally:
        LocalCluster.open(data).stop()


@pytest.fixture(autouse=True)
def everyone_is_up(cluster: Cluster) -> Iterator[None]:
    yield
    cluster.local.start(cluster.local.nodes)
    assert cluster.local.wait_ready(cluster.local.nodes) == {}
    until(lambda: set(cluster.states().values()) == {"up"}, what="all nodes being up")


def test_get_returns_exactly_the_bytes_that_put_stored(cluster: Cluster, tmp_path: Path) -> None:
    value = bytes(range(256)) * 100
    (tmp_path / "file").write_bytes(value)
    status, out, errors = cluster.run("put", "k", f"@{tmp_path / 'file'}")
    assert (status, errors) == (0, "")
    assert out.startswith(b"stored 25.6 kB on n")
    assert cluster.run("get", "k") == (0, value, "")
    assert cluster.run("put", "k", "-", stdin=b"from stdin\n")[0] == 0
    assert cluster.run("get", "k") == (0, b"from stdin\n", "")


def test_get_of_a_deleted_key_reports_not_found(cluster: Cluster) -> None:
    assert cluster.run("put", "gone", "v")[0] == 0
    assert cluster.run("delete", "gone")[0] == 0
    assert cluster.run("get", "gone") == (1, b"", "kvnode: key 'gone' not found\n")
    assert cluster.run("get", "never") == (1, b"", "kvnode: key 'never' not found\n")


def test_a_key_is_one_record_however_often_it_is_written(cluster: Cluster) -> None:
    def records() -> int:
        shown = json.loads(cluster.run("status", "--json")[1])
        return sum(node["records"] for node in shown["nodes"])

    with kvclient.Client(cluster.local.addresses) as client:
        client.wait_converged(60)  # Hints and repairs from earlier tests add records.
        before = records()
        client.put_many([("counted", b"%d" % number) for number in range(500)], w=3)
    assert records() <= before + 3  # Tombstones may be reaped meanwhile.


def test_keys_with_unusual_characters_can_be_written_and_read(cluster: Cluster) -> None:
    for key in ("../../etc/passwd", "a\nb", "\udcff"):
        assert result_of(call("put", "--data", cluster.data, "--", key, "odd"))[0] == 0
        assert result_of(call("get", "--data", cluster.data, "--", key))[:2] == (0, b"odd")


def test_invalid_request_exits_with_the_nodes_error_in_one_line(cluster: Cluster) -> None:
    for words, line in [
        (["get", "k", "--r", "4"], "r must be 1 to 3"),
        (["put", "k", "v", "--w", "9"], "w must be 1 to 3"),
        (["get", ""], "1 to 4,096 bytes"),
        (["get", "k" * 4097], "4,097"),
    ]:
        status, out, errors = cluster.run(*words)
        assert (status, out, errors.count("\n")) == (2, b"", 1), words
        assert line in errors, words
    status, out, errors = cluster.run("get", "k", "--keyspace", "none")
    assert (status, out, "none" in errors, errors.count("\n")) == (1, b"", True, 1)
    status, _, errors = cluster.run("put", "k", "-", stdin=bytes(1_048_577))
    assert (status, "1,048,576" in errors, "1,048,577" in errors) == (2, True, True)


def test_get_succeeds_while_a_node_is_dead(cluster: Cluster) -> None:
    assert cluster.run("put", "alive", "yes")[0] == 0
    for name in ("n1", "n4"):
        assert cluster.run("kill", name)[0] == 0
        assert cluster.states()[name] == "down"
        assert cluster.run("get", "alive")[:2] == (0, b"yes")
        status, out, _ = cluster.run("start", name)
        assert (status, out.startswith(f"{name} ready in ".encode())) == (0, True)
        until(partial(cluster.is_heard, name), what="being heard")


def test_paused_node_is_shown_as_suspect_and_reads_succeed(cluster: Cluster) -> None:
    assert cluster.run("put", "alive", "still")[0] == 0
    assert cluster.run("kill", "n1", "--signal", "STOP")[0] == 0
    try:
        assert cluster.states()["n1"] == "suspect"
        assert cluster.run("get", "alive")[:2] == (0, b"still")
    finally:
        assert cluster.run("kill", "n1", "--signal", "CONT")[0] == 0


def test_explain_names_every_replica(cluster: Cluster) -> None:
    assert cluster.run("put", "why", "because")[0] == 0
    status, out, _ = cluster.run("get", "why", "--explain")
    assert status == 0
    lines = out.decode().splitlines()
    assert lines[0] == "value       because"
    assert sum(line.split("\t")[0] in cluster.local.nodes for line in lines) == 3


def test_ring_and_conflicts_are_shown(cluster: Cluster) -> None:
    status, out, _ = cluster.run("ring")
    assert status == 0
    assert b"256 partitions" in out
    assert sum(line.split(b"\t")[1:2] == [b"n3"] for line in out.splitlines()) == 1
    assert cluster.run("conflicts")[0] == 0


def test_load_survives_a_node_failure_and_verify_reports_changed_files(
    cluster: Cluster, tmp_path: Path
) -> None:
    for i in range(300):
        (tmp_path / f"d{i % 7}").mkdir(exist_ok=True)
        (tmp_path / f"d{i % 7}" / f"{i}").write_bytes(os.urandom(i * 20))
    (tmp_path / "big").write_bytes(BIG)
    killing = tripwire.program(after=50, signal=signal.SIGKILL, pid=cluster.local.pids()["n2"])
    status, out, errors = cluster.run(
        "load", tmp_path, "--jobs", 8, "--prefix", "p/", program=killing
    )
    assert (status, errors) == (0, "")
    assert out.startswith(b"loaded 301 files, 3.9 MB in ")
    assert out.endswith(b": 0 failed\n")
    assert cluster.run("get", "p/big") == (0, BIG, "")
    with kvclient.Client(cluster.local.addresses) as client:
        assert client.get_many(["p/big", "p/d1/1"]) == [BIG, (tmp_path / "d1" / "1").read_bytes()]
    (tmp_path / "d1" / "1").write_bytes(b"other bytes")
    (tmp_path / "new").touch()
    status, out, _ = cluster.run("verify", tmp_path, "--prefix", "p/")
    assert status == 1
    lines = out.decode().splitlines()
    assert lines[:2] == [
        "differ: p/d1/1: 20 bytes stored, 11 in the file",
        "missing: p/new: no such key",
    ]
    assert lines[2].startswith("verified 300 files, 3.9 MB in ")
    assert lines[2].endswith(": 1 differ, 1 missing, 0 failed")


def test_interrupted_load_prints_one_line_and_harms_no_node(
    cluster: Cluster, tmp_path: Path
) -> None:
    for i in range(1_000):
        (tmp_path / f"{i:04}").touch()
    pids = cluster.local.pids()
    interrupting = tripwire.program(after=10, signal=signal.SIGINT)
    words = ("load", tmp_path, "--jobs", 1, "--prefix", "cut/")
    status, out, errors = cluster.run(*words, program=interrupting)
    assert (status, out, errors.count("\n")) == (130, b"", 1)
    assert errors.startswith("kvnode: interrupted: at least 10 of 1,000 files were stored")
    assert cluster.run("get", "cut/0000")[0] == 0
    assert cluster.local.pids() == pids


def test_a_killed_nodes_disk_holds_what_it_acknowledged(cluster: Cluster) -> None:
    _, out, _ = cluster.run("put", "durable", "yes", "--w", "3")
    assert len(out.split(b" on ")[1].split(b",")) == 3
    name = out.decode().split()[-1]
    assert cluster.run("kill", name)[0] == 0
    status, shown, errors = cluster.run("inspect", name, "durable")
    assert (status, errors) == (0, "")
    assert shown.splitlines()[-1].endswith(b"\tyes")


@pytest.mark.long
def test_up_starts_five_nodes_and_reports_the_startup_time(tmp_path: Path) -> None:
    """In a soak, on an idle machine, startup must take at most three seconds."""
    done = call("up", "--nodes", 5, "--base-port", free_base(5), "--data", tmp_path, "--detach")
    assert LocalCluster.open(tmp_path).stop() == 0
    (line,) = (one for one in done.stdout.splitlines() if one.startswith(b"5 nodes ready in "))
    took_s = float(line.split()[4])
    assert took_s > 0
    soak_bound("seconds until five nodes are ready", took_s, at_most=3)


def test_python_files_in_the_current_directory_are_not_imported(tmp_path, monkeypatch):
    (tmp_path / "random.py").write_text("raise SystemExit('the wrong module was imported')")
    monkeypatch.setattr(sys, "path", [os.path.realpath(each) for each in sys.path])
    monkeypatch.chdir(tmp_path)
    # An installed command ignores the current directory too. The fork server does not know -uP.
    run = partial(call, program=[sys.executable, "-uP", *COMMAND[1:]])
    try:
        began = run("up", "--nodes", 1, "--base-port", free_base(1), "--detach")
        assert began.returncode == 0, began.stderr
        measured = run("bench", "--seconds", 0.1, "--keys", 10)
        assert measured.returncode == 0, measured.stderr
    finally:
        run("down")
