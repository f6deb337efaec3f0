"""The benchmarks of a web request's calls and of scripts, on real processes."""

from __future__ import annotations

import json
import shutil

import pytest

from bench import commit_calls, page, web_calls
from bench.__main__ import main
from bench.report import count_in
from kvnode.bench.machine import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_every_web_call_is_measured_on_both_checkouts(tmp_path):
    kept = tmp_path / "result.json"
    words = ["--callers", "2", "--keys", "3", "--seconds", "0.001", "--rounds", "1"]
    words += ["--baseline", str(ROOT), "--dir", str(tmp_path), "--json", str(kept)]
    assert main(["web-calls", *words]) == 0
    result = json.loads(kept.read_text())
    assert [row["call"] for row in result["rows"]] == [*web_calls.CALLS]
    assert all(row["p50_ms"].keys() == {"own", "baseline"} for row in result["rows"])
    assert all(row["cpu_us"]["own"][0] > 0 < row["cpu_us"]["baseline"][0] for row in result["rows"])
    assert list(tmp_path.iterdir()) == [kept]


def test_selected_web_call_is_measured_with_the_calls_that_it_needs(tmp_path):
    kept = tmp_path / "result.json"
    words = ["--callers", "1", "--keys", "1", "--seconds", "0.001", "--rounds", "1"]
    words += ["--calls", "popleft", "--dir", str(tmp_path), "--json", str(kept)]
    assert main(["web-calls", *words]) == 0
    rows = json.loads(kept.read_text())["rows"]
    assert [row["call"] for row in rows] == ["put", "append", "popleft"]


@pytest.mark.parametrize("store", ["kvnode", "sentinel"])
def test_shop_outlasts_a_frozen_node_and_becomes_a_section(store, tmp_path):
    if store == "sentinel" and not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    kept = tmp_path / "result.json"
    words = ["--stores", store, "--faults", "freeze", "--callers", "2", "--seconds", "1"]
    assert main(["shop", *words, "--timeout-s", "30", "--json", str(kept)]) == 0
    result = json.loads(kept.read_text())
    (row,) = result["rows"]
    assert row["p99 ms"] > 0
    if store == "sentinel":  # kvclient does not retry an append that may have been applied.
        assert count_in(row["failed"]) == 0
    assert f"| {store} | freeze |" in page.render([(kept.name, result)])[0]


@pytest.mark.parametrize("store", ["kvnode", "sentinel"])
def test_healthy_shop_also_runs_in_processes_with_blocking_clients(store, tmp_path):
    if store == "sentinel" and not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    kept = tmp_path / "result.json"
    words = ["--stores", store, "--faults", "none", "--callers", "3", "--processes", "2"]
    assert main(["shop", *words, "--seconds", "0.5", "--json", str(kept)]) == 0
    rows = json.loads(kept.read_text())["rows"]
    assert [row["callers"] for row in rows] == ["3 tasks", "2 processes"]
    assert all(row["requests/s"] > 0 for row in rows)
    assert not any(count_in(row[name]) for row in rows for name in ("failed", "lost", "doubled"))


def test_every_commit_is_timed_on_both_checkouts(tmp_path):
    kept = tmp_path / "result.json"
    words = ["--seconds", "0.001", "--rounds", "1", "--baseline", str(ROOT), "--json", str(kept)]
    assert main(["commits", *words, "--dir", str(tmp_path)]) == 0
    rows = json.loads(kept.read_text())["rows"]
    assert [row["call"] for row in rows if float(row["ratio"]) > 0] == [*commit_calls.ROWS]


def test_a_kill_interrupts_every_kind_of_run(tmp_path):
    kept = tmp_path / "result.json"
    assert main(["commits", "--kills", "1", "--dir", str(tmp_path), "--json", str(kept)]) == 0
    rows = json.loads(kept.read_text())["rows"]
    assert [row["interrupted"] > 0 for row in rows] == [True] * 3
