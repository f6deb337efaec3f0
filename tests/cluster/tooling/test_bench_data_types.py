"""The benchmark of the data types."""

import json

import pytest

from bench import tables
from bench.__main__ import main

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_a_small_run_compares_the_sizes_and_counts_the_visitors(tmp_path):
    words = ["types", "--members", "200", "--commands", "3", "--rounds", "1"]
    words += ["--only", "sizes,hyperloglog", "--dir", str(tmp_path)]
    assert main([*words, "--json", str(tmp_path / "types.json")]) == 0
    kept = json.loads((tmp_path / "types.json").read_text("utf-8"))
    assert [row["command"].split(",")[0] for row in kept["rows"]] == ["ZSCORE", "top ten", "ZADD"]
    assert kept["estimate"] == pytest.approx(200, rel=0.03)


def test_a_small_run_times_a_removal_and_the_next_calls(tmp_path):
    words = ["removals", "--members", "50", "--only", "trim to 10", "--dir", str(tmp_path)]
    assert main([*words, "--json", str(tmp_path / "removals.json")]) == 0
    (row,) = json.loads((tmp_path / "removals.json").read_text("utf-8"))["rows"]
    assert [type(each) for each in row["ms"]] == [float] * 5


def test_a_small_run_times_the_calls_of_a_table(tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "_WRITTEN", 10)
    words = ["tables", "--records", "50", "--rounds", "1", "--dir", str(tmp_path)]
    assert main([*words, "--json", str(tmp_path / "tables.json")]) == 0
    kept = json.loads((tmp_path / "tables.json").read_text("utf-8"))
    assert all(float(row[-1]) > 0 for row in tables.table(kept)[1:])
