"""`kvnode chaos`: validating options, planning a run and checking saved histories."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvclient.testing import cluster as kit
from kvclient.testing.files import KitError
from kvclient.testing.schedule import render
from kvnode.cli.argument_types import words
from kvnode.cli.arguments import parse
from kvnode.cli.commands import COMMANDS
from kvnode.cli.errors import UsageError
from kvnode.cli.load.chaos import DEFAULT_FAULTS, Plan, planned
from kvnode.cli.main import main


def plan(*flags: str) -> Plan:
    return planned(parse("chaos", COMMANDS["chaos"], flags))


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make any attempt to start a cluster fail."""

    def refuse(self: object) -> None:
        raise KitError("a node was to be started")

    monkeypatch.setattr(kit.Cluster, "open", refuse)


def test_chaos_defaults_to_five_nodes_a_mixed_load_and_the_default_faults() -> None:
    usual = plan("--seconds", "300", "--seed", "7")
    assert (len(usual.ids), usual.load.workloads, usual.load.seconds) == (5, ("mixed",), 300)
    assert {fault.kind for fault in usual.faults} == set(DEFAULT_FAULTS)


def test_a_seed_repeats_the_faults_and_its_absence_does_not() -> None:
    assert plan("--seed", "7") == plan("--seed", "7")
    assert plan("--seed", "7").faults != plan("--seed", "8").faults
    assert len({plan().load.seed for _ in range(5)}) > 1


def test_flags_are_carried_into_the_load() -> None:
    load = plan(
        *("--workload", "set,rewrite", "--rate", "50", "--strict", "--timeout", "2"),
        *("--workers", "1"),
    ).load
    assert (load.workloads, load.rate, load.timeout_s, load.is_strict) == (
        ("set", "rewrite"), 50, 2.0, True,
    )  # fmt: skip
    assert load.workers == 2  # Each workload needs at least one worker.


def test_faults_come_from_a_file_if_there_is_one(tmp_path: Path) -> None:
    path = tmp_path / "faults.jsonl"
    path.write_text(json.dumps({"at_s": 3, "kind": "kill", "nodes": ["n2"]}) + "\n")
    [fault] = plan("--schedule", str(path)).faults
    assert (fault.at_s, fault.nodes) == (3, ("n2",))
    with pytest.raises(UsageError, match="cannot be combined"):
        plan("--schedule", str(path), "--faults", "kill")


def test_changes_of_the_cluster_are_among_the_faults_that_may_be_chosen() -> None:
    chosen = plan("--faults", "kill,add,replace,keyspace", "--seconds", "300", "--seed", "7").faults
    assert {fault.kind for fault in chosen} == {"kill", "add", "replace", "keyspace"}


def test_a_fault_that_would_begin_after_the_load_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "faults.jsonl"
    path.write_text(json.dumps({"at_s": 30, "kind": "kill", "nodes": ["n2"], "for_s": 4.5}))
    with pytest.raises(UsageError, match=r"n2 at 30 s would never start.*--seconds 35 to cover"):
        plan("--schedule", str(path), "--seconds", "30")
    exact = plan("--schedule", str(path), "--seconds", "31")
    assert exact.is_exact
    assert [fault.end_s for fault in exact.faults] == [31]


TWO = "\n".join(json.dumps({"at_s": 1, "kind": "kill", "nodes": [name]}) for name in ("n1", "n2"))


def test_more_faults_than_the_quorums_tolerate_require_the_hard_option(tmp_path: Path) -> None:
    path = tmp_path / "faults.jsonl"
    path.write_text(TWO)
    with pytest.raises(UsageError, match="--hard"):
        plan("--schedule", str(path))
    assert len(plan("--schedule", str(path), "--hard").faults) == 2


@pytest.mark.parametrize("nodes", ["1", "2"])
def test_killing_one_of_one_or_two_nodes_requires_the_hard_option(nodes: str) -> None:
    with pytest.raises(UsageError, match="--hard"):
        plan("--nodes", nodes, "--faults", "kill")
    assert plan("--nodes", nodes, "--faults", "slow,skew").faults


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--faults", "kil"], "did you mean 'kill'?"),
        (["--faults", "zzz"], "choose from kill, pause"),
        (["--workload", "registr"], "did you mean 'register'?"),
        (["--faults", "kill", "--seconds", "2"], "no fault fits into 2 s"),
        (["--lasting", "9"], "would overlap"),
        (["--nodes", "2", "--faults", "ring"], "needs 4 nodes"),
        (["--nodes", "0"], "expected a whole number of nodes from 1 to 50, got '0'"),
        (["--rate", "fast"], "expected a whole number"),
        (["--workload", ","], "expected a workload, or several with commas, got ','"),
    ],
)
def test_invalid_chaos_options_are_usage_errors(
    flags: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["chaos", *flags]) == 2
    output = capsys.readouterr()
    assert expected in output.err
    assert output.out == ""


def test_a_missing_or_invalid_schedule_is_reported_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "faults.toml"
    assert main(["chaos", "--schedule", str(path)]) == 1
    assert capsys.readouterr().err == f"kvnode: file not found: {path}\n"
    path.write_text("[[fault]]\nat_s = 1\nkind = 'flood'\n")
    assert main(["chaos", "--schedule", str(path)]) == 1
    assert capsys.readouterr().err.startswith(
        "kvnode: unknown kind of fault 'flood'; expected one of: kill"
    )


def test_a_test_kit_failure_is_reported_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", "--seconds", "1"]) == 1
    assert capsys.readouterr().err == "kvnode: a node was to be started\n"


def test_a_comma_separated_list_ignores_spaces_and_empty_items() -> None:
    assert words("a word")(" a, b,") == ("a", "b")


# --- checking a saved history -------------------------------------------------------------------

SOUND = [
    {"op": 0, "worker": 0, "type": "invoke", "f": "put", "key": "k", "value": "1", "time_ms": 0},
    {"op": 0, "worker": 0, "type": "ok", "f": "put", "key": "k", "time_ms": 2.5},
    {"type": "final", "time_ms": 3},
    {"op": 1, "worker": 9, "type": "invoke", "f": "get", "key": "k", "time_ms": 4},
    {"op": 1, "worker": 9, "type": "ok", "f": "get", "key": "k", "value": "1", "time_ms": 5},
]


def written(folder: Path, lines: list[dict[str, object]]) -> str:
    path = folder / "history.jsonl"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return str(path)


def test_a_consistent_history_passes_the_check(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["chaos", "--judge", written(tmp_path, SOUND)]) == 0
    output = capsys.readouterr().out.splitlines()
    assert output[:3] == ["operations\t2", "failed\t0", "worst latency\t2 ms"]
    assert output[-1] == "verdict\tsound"


def test_a_history_with_a_lost_write_fails_the_check(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lost = [*SOUND[:-1], {**SOUND[-1], "value": None}]
    assert main(["chaos", "--judge", written(tmp_path, lost)]) == 1
    output = capsys.readouterr().out.splitlines()
    assert "lost acknowledged writes\t1" in output
    assert output[-2] == "verdict\tNOT SOUND"
    assert output[-1].startswith("lost acknowledged write: default/k, operation 1")


@pytest.mark.parametrize(
    ("without", "unread"),
    [([2], "all: the run was cut short, or the replicas did not converge"), ([3, 4], "1")],
    ids=["without the final mark", "without a read after it"],
)
def test_a_history_whose_end_is_missing_is_not_complete(
    without: list[int], unread: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    left = [line for number, line in enumerate(SOUND) if number not in without]
    assert main(["chaos", "--judge", written(tmp_path, left)]) == 1
    output = capsys.readouterr().out.splitlines()
    assert f"keys left unread\t{unread}" in output
    assert output[-1] == "verdict\tNOT COMPLETE"


def test_a_malformed_history_is_reported_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["chaos", "--judge", written(tmp_path, [SOUND[1]])]) == 1
    assert capsys.readouterr().err == "kvnode: line 1: KeyError: 0\n"


def test_regions_add_a_fault_that_a_schedule_file_can_repeat(tmp_path: Path) -> None:
    flags = ("--regions", "eu=3,us=4", "--seconds", "900")
    drawn = plan(*flags, "--seed", "7")
    assert len(drawn.ids) == 7
    assert {"cut-region eu", "cut-region us"} <= {*map(str, drawn.faults)}
    file = tmp_path / "faults.jsonl"
    file.write_text("\n".join(render(drawn.faults)))
    assert plan(*flags, "--schedule", str(file)).faults == drawn.faults
    with pytest.raises(KitError, match="unknown region 'us'"):
        plan("--regions", "eu=3,ap=4", "--schedule", str(file))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--regions eu=3", "two or more regions"),
        ("--regions eu=3,us=3,eu=1", "two or more regions"),
        ("--regions eu=3,us=0", "two or more regions"),
        ("--regions eu=30,us=30", "at most 50 nodes"),
        ("--regions eu=3,us=3 --faults add", "cannot be combined"),
        ("--faults cut-region", "need --regions"),
        ("--delay-ms 40", "need --regions"),
    ],
)
def test_invalid_region_options_are_refused(flags: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        plan(*flags.split())
