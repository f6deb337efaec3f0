"""`kvnode chaos` on real nodes: a run with faults, its history and its verdict."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvclient import KVError
from kvclient.testing import Cluster, history
from kvclient.testing.history import Recorder
from kvclient.testing.nemesis import Nemesis
from kvclient.testing.run import Outcome, judged, run
from kvclient.testing.schedule import Fault
from kvclient.testing.workloads import Load
from kvnode.cli.load import chaos as command_module
from kvnode.cli.main import main
from tests.support.processes.nodes import KVNODE, environment, pids_with, until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

SCHEDULE = """
[[fault]]
at_s = 0.3
kind = "cut"
nodes = ["n3", "n1"]
for_s = 0.5
[[fault]]
at_s = 1.0
kind = "kill"
nodes = ["n2"]
for_s = 0.2
"""


def chaos(*words: object, **variables: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*KVNODE, "chaos", *map(str, words)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(**variables),
        start_new_session=True,
    )


@pytest.mark.long
def test_chaos_run_reports_faults_and_a_verdict_that_its_history_confirms(tmp_path: Path) -> None:
    schedule, lines = tmp_path / "faults.toml", tmp_path / "history.jsonl"
    schedule.write_text(SCHEDULE)
    command = chaos(
        *("--nodes", 3, "--seconds", 2, "--rate", 200, "--workload", "register,rewrite"),
        *("--schedule", schedule, "--history", lines, "--seed", 5, "--timeout", 20),
    )
    printed, complaints = command.communicate(timeout=60)
    assert (command.returncode, complaints) == (0, ""), printed
    printed_lines = printed.splitlines()
    acted = [
        line
        for line in printed_lines
        if ("n3 to n1" in line or "kill" in line) and " ms: " not in line
    ]
    assert [line.partition("\t")[2] for line in acted] == [
        "cut n3 to n1 begun", "cut n3 to n1 ended", "kill n2 begun", "kill n2 ended",
        "1 cut, 1 kill",
    ]  # fmt: skip
    figures = dict(line.split("\t") for line in printed_lines if re.match(r"[a-z -]+\t", line))
    assert figures["failed"] == "0"
    assert figures["lost acknowledged writes"] == "0"
    assert figures["verdict"] == "sound"
    with lines.open() as file:
        verdict = judged(history.read(file))
    assert f"{verdict.operations:,}" == figures["operations"]
    assert verdict.is_sound


@pytest.mark.long
def test_load_goes_on_until_every_random_fault_has_begun(tmp_path, capsys):
    # The restarts delay the schedule beyond the load, and some kills find the only node dead.
    words = "--nodes 1 --faults kill --hard --seconds 0.05 --every 0.03 --lasting 0.02 --seed 1"
    lines = tmp_path / "history.jsonl"
    assert main(["chaos", *words.split(), "--rate", "50", "--history", str(lines)]) == 0
    printed = capsys.readouterr().out
    assert "passed over" in printed
    assert f" and {printed.count('kill n1 begun')} faults" in printed
    before_last_kill = lines.read_text().split("kill n1 begun")[-2]
    assert '"invoke"' in before_last_kill


def test_run_is_not_complete_if_a_scheduled_fault_never_began(tmp_path, capsys):
    pause = json.dumps({"at_s": 0, "kind": "pause", "nodes": ["n1"], "for_s": 0.1})
    (schedule := tmp_path / "faults.jsonl").write_text(f"{pause}\n{pause}\n")
    words = ["--nodes", "1", "--hard", "--seconds", "0.2", "--schedule", str(schedule)]
    assert main(["chaos", *words]) == 1
    assert "verdict\tNOT COMPLETE" in capsys.readouterr().out


def test_failed_chaos_run_keeps_history_and_logs_and_prints_their_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def lied_to(
        cluster: Cluster, load: Load, faults: Sequence[Fault], recorder: Recorder, **how: Any
    ) -> Outcome:
        recorder.ok(recorder.invoke(0, "put", "never written", value="x"))
        return await run(cluster, load, faults, recorder, **how)

    monkeypatch.setattr(command_module, "run", lied_to)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    short = ("--seconds", "1", "--every", "0.5", "--lasting", "0.1", "--rate", "20")
    assert main(["chaos", "--nodes", "1", "--faults", "slow", *short]) == 1
    printed_lines = [line.split("\t") for line in capsys.readouterr().out.splitlines()]
    assert ["verdict", "NOT SOUND"] in printed_lines
    (lines,) = [Path(line[1]) for line in printed_lines if line[0] == "history"]
    (log,) = [Path(line[1]) for line in printed_lines if line[0] == "log"]
    assert tmp_path in lines.parents
    assert " ready " in log.read_text()
    assert main(["chaos", "--judge", str(lines)]) == 1
    assert "lost acknowledged writes\t1" in capsys.readouterr().out


@pytest.mark.parametrize(
    "ending", long_except([signal.SIGINT, signal.SIGTERM, signal.SIGHUP], signal.SIGINT)
)
def test_interrupted_chaos_run_keeps_its_history_and_leaves_no_process(
    ending: signal.Signals, tmp_path: Path
) -> None:
    lines, folder = tmp_path / "history.jsonl", tmp_path / "cluster"
    command = chaos(
        *("--nodes", 1, "--seconds", 60, "--faults", "slow", "--history", lines, "--data", folder)
    )
    try:
        until(lambda: lines.exists() and lines.stat().st_size > 0, what="the first operations")
        command.send_signal(ending)
        printed, complaints = command.communicate(timeout=20)
    finally:
        command.kill()
        command.communicate()
    assert command.returncode == 130
    assert (
        complaints == "kvnode: interrupted: the run is incomplete, so consistency was not checked\n"
    )
    assert "verdict" not in printed
    assert json.loads(lines.read_text().splitlines()[0])["type"] == "invoke"
    assert pids_with(str(folder)) == []


def test_killed_chaos_run_leaves_only_its_history(tmp_path: Path) -> None:
    lines, folder = tmp_path / "history.jsonl", tmp_path / "temporary"
    folder.mkdir()
    command = chaos(
        *("--nodes", 1, "--seconds", 60, "--faults", "slow", "--history", lines),
        TMPDIR=str(folder),
    )
    try:
        until(lambda: lines.exists() and lines.stat().st_size > 0, what="the first operations")
        assert [each.name[:10] for each in folder.iterdir()] == ["kvcluster-"]
    finally:
        command.kill()
        command.communicate()
    until(lambda: not any(folder.iterdir()), what="the end of its folder")
    assert pids_with(str(folder)) == []
    assert main(["chaos", "--judge", str(lines)]) == 1
    assert lines.read_text().endswith("}\n")


def test_chaos_rejects_a_directory_that_already_holds_a_cluster(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text("")
    command = chaos("--data", tmp_path)
    printed, complaints = command.communicate(timeout=30)
    assert command.returncode == 1, printed
    assert complaints == f"kvnode: {tmp_path} already contains a cluster\n"


def test_chaos_cuts_a_region_off_so_that_only_global_operations_fail() -> None:
    with Cluster(regions={"eu": 1, "us": 1}) as cluster, cluster.client(timeout=60) as db:
        fault = Fault(at_s=0, kind="cut-region", region="us")
        nemesis = Nemesis(cluster, [], lambda event: None)
        nemesis.begin(fault)
        db.put("k", b"v")
        with pytest.raises(KVError):
            db.get("k", consistency="global", timeout=0.3)
        nemesis.end(fault)
        cluster.wait_linked()
        assert db.get("k", consistency="global") == b"v"
