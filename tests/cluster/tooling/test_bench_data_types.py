"""The benchmark of the data types."""

import json

import pytest

from bench import data_types
from bench.__main__ import main


def test_a_row_has_the_medians_their_ratio_and_any_counts_of_calls():
    row = {"command": "HSET", "base": "SET", "cpu_us": [90, 300, 150], "base_cpu_us": [100] * 3}
    kept = {"rows": [row, row | {"calls": 1_300.2, "base_calls": 736}]}
    ((_, plain, counted),) = data_types.tables(kept)
    assert plain == ["HSET", "SET", "150", "100", "1.50x", "", ""]
    assert counted[-2:] == ["1,300", "736"]


@pytest.mark.slow
def test_a_small_run_compares_the_sizes_and_counts_the_visitors(tmp_path):
    words = ["types", "--members", "200", "--commands", "3", "--rounds", "1"]
    words += ["--only", "sizes,hyperloglog", "--dir", str(tmp_path)]
    assert main([*words, "--json", str(tmp_path / "types.json")]) == 0
    kept = json.loads((tmp_path / "types.json").read_text("utf-8"))
    assert [row["command"].split(",")[0] for row in kept["rows"]] == ["ZSCORE", "top ten", "ZADD"]
    assert kept["estimate"] == pytest.approx(200, rel=0.03)


@pytest.mark.slow
def test_a_small_run_compares_the_sizes_and_ranks_of_every_type(tmp_path):
    plan = data_types.Plan(["ranks"], 150, commands=3, rounds=1, parent=tmp_path, report=print)
    names = {row["command"].split(",")[0] for row in data_types.measure(plan)["rows"]}
    assert names >= {"HLEN", "SCARD", "ZRANK", "LRANGE", "XLEN"}
