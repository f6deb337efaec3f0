"""Tests of the `python -m bench` command."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bench import blocking, every_call, page, rates, starting
from bench.__main__ import main
from kvnode.bench.machine import ROOT

pytestmark = pytest.mark.slow


def test_top_prints_the_functions_of_a_profile(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    profile = tmp_path / "n1.raw"
    profile.write_text("main;work 3\nmain 1\n")
    assert main(["top", str(profile), "--limit", "1"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        str(profile),
        "   own   total  function",
        " 75.0%   75.0%  work",
    ]


@pytest.mark.long
def test_idle_command_measures_a_real_cluster_and_the_loss_of_a_node(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("idle._SETTLE_S", "idle._BETWEEN_S"):
        monkeypatch.setattr(f"bench.{name}", 0.1)
    monkeypatch.setattr("bench.idle._TIMEOUT_S", 60.0)  # A busy machine must fail no operation.
    kept = tmp_path / "idle.json"
    words = ["--sizes", "3", "--idle", "0.3", "--dir", str(tmp_path), "--json", str(kept)]
    assert main(["idle", *words]) == 0
    (run,) = json.loads(kept.read_text())["runs"]
    assert (run["nodes"], run["lost"], run["failed"]) == (3, 1, 0)
    assert run["operations"] > 0
    assert len(capsys.readouterr().out.splitlines()) == 2


@pytest.mark.long
def test_rates_command_measures_every_case_on_real_clusters(tmp_path: Path) -> None:
    kept = tmp_path / "rates.json"
    words = ["--seconds", "0.02", "--rounds", "1", "--dir", str(tmp_path), "--json", str(kept)]
    assert main(["rates", str(ROOT), *words]) == 0
    document = json.loads(kept.read_text())
    assert [row["name"] for row in document["rows"]] == [*rates.CASES]
    assert all(row["old"] > 0 < row["new"] for row in document["rows"])
    assert "| incr | 128 in flight |" in page.render([("rates.json", document)])[0]


@pytest.mark.long
def test_blocking_command_compares_every_call_with_a_baseline(tmp_path: Path) -> None:
    kept = tmp_path / "blocking.json"
    words = ["--processes", "2", "--keys", "4", "--seconds", "0.02", "--rounds", "1", "--no-etcd"]
    assert main(["blocking", *words, "--baseline", str(ROOT), "--json", str(kept)]) == 0
    _, *rows = blocking.table(json.loads(kept.read_text()))
    assert [row[0] for row in rows] == ["put", "put", "get", "get", "modify", "modify"]
    assert all(float(row[6]) > 0 for row in rows if row[2] != "kvnode")


@pytest.mark.long
def test_every_call_command_runs_each_listed_call(tmp_path: Path) -> None:
    kept = tmp_path / "every-call.json"
    assert main(["every-call", "--members", "7", "--rounds", "1", "--json", str(kept)]) == 0
    document = json.loads(kept.read_text())
    assert len(document["rows"]) == len([*every_call.listed("")])
    assert document["rows"][0]["call"] in page.render([(kept.name, document)])[0]


def test_start_command_prints_and_saves_its_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    figures = {"nodes": 3, "first_put_s": 1.5, "up_s": 1.25, "idle_mib": 60.0}
    monkeypatch.setattr(starting, "once", lambda nodes, parent: figures | {"nodes": nodes})
    kept = tmp_path / "start.json"
    assert main(["start", "--nodes", "4", "--rounds", "2", "--json", str(kept)]) == 0
    shown = capsys.readouterr()
    assert shown.out.splitlines()[1].split() == ["4", "1.50", "1.25", "60"]
    assert len(shown.err.splitlines()) == 2
    assert json.loads(kept.read_text())["runs"] == [figures | {"nodes": 4}] * 2


@pytest.mark.long
def test_scale_out_command_saves_rates_that_the_page_can_show(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bench.scale_out._KEYS_PER_NODE", 10)
    monkeypatch.setattr("bench.scale_out.SMALL", 1)
    kept = tmp_path / "scale-out.json"
    words = ["--sizes", "2", "--rounds", "1", "--seconds", "0.5", "--dir", str(tmp_path)]
    assert main(["scale-out", *words, "--json", str(kept)]) == 0
    rows = json.loads(kept.read_text())["rows"]
    assert [(row["nodes"], row["call"]) for row in rows] == [(2, "put"), (2, "get")]
    assert all(row["ratio"] > 0 for row in rows)
    text, _ = page.render([(kept.name, json.loads(kept.read_text()))])
    assert "| 2 | put |" in text
