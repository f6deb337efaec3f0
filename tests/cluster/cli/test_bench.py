"""`kvnode bench` on real nodes: its results, its JSON file, and Ctrl-C."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.processes.nodes import KVNODE, Nodes, environment

pytestmark = pytest.mark.slow

MADE_OF = {
    "a": ("read", "update"),
    "d": ("insert", "read"),
    "e": ("insert", "scan"),
    "f": ("modify", "read"),
}


def bench(trio: Nodes, *words: object) -> subprocess.Popen[str]:
    seeds = ",".join(trio.local.addresses)
    return subprocess.Popen(
        [*KVNODE, "bench", "--seeds", seeds, *map(str, words)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
        start_new_session=True,
    )


@pytest.mark.long
def test_bench_runs_every_workload_and_saves_the_results(trio: Nodes, tmp_path: Path) -> None:
    kept = tmp_path / "result.json"
    command = bench(
        trio,
        *("--workload", "a,d,e,f", "--keys", 300, "--seconds", 0.4, "--warm", 0.1),
        *("--processes", 2, "--in-flight", 8, "--json", kept),
    )
    printed, complaints = command.communicate(timeout=60)
    assert command.returncode == 0, printed + complaints
    kinds: dict[str, set[str]] = {}
    for line in printed.splitlines()[1:]:
        workload, kind, *_ = line.split("\t")
        kinds.setdefault(workload, set()).add(kind)
    assert kinds.pop("load") == {"insert"}
    assert list(kinds) == list(MADE_OF)
    for workload, measured in kinds.items():  # A slow machine may never run a rare operation.
        assert {"all"} != measured <= {"all", *MADE_OF[workload]}
    runs = json.loads(kept.read_text())["runs"]
    workloads = [run["job"]["workload"] for run in runs if not run["job"]["is_load"]]
    assert workloads == ["a", "d", "e", "f"]
    assert all(run["rows"][-1]["operations"] > 0 for run in runs)
    assert runs[1]["client"]["attempts"] >= runs[1]["rows"][-1]["operations"]


def test_interrupted_bench_prints_the_results_so_far(trio: Nodes) -> None:
    command = bench(trio, "--keys", 100, "--seconds", 600, "--rate", 50, "--warm", 0.1)
    assert command.stderr is not None
    while "1 s " not in (line := command.stderr.readline()):
        assert line, "it ended by itself"
    command.send_signal(signal.SIGINT)
    printed, _ = command.communicate(timeout=30)
    assert command.returncode == 130
    (row,) = [line.split("\t") for line in printed.splitlines() if line.startswith("a\tall")]
    assert 0 < int(row[2]) < 50 * 30
    assert "a: interrupted after" in printed


def test_bench_reports_bad_keyspace_or_quorum_in_one_line_before_loading(trio: Nodes) -> None:
    for words, wanted in (
        (("--keyspace", "nope"), "kvnode: keyspace 'nope' does not exist\n"),
        (("--w", 9), "kvnode: w must be 1 to 3, got 9\n"),
        (("--only", "run", "--value-bytes", 77), "the keys are not loaded: run with --only load"),
    ):
        command = bench(trio, *words)
        printed, complaints = command.communicate(timeout=30)
        assert (command.returncode, printed) == (1 if "--w" not in words else 2, "")
        assert wanted in complaints
        assert complaints.count("\n") == 1
