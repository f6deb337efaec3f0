"""The benchmark of a sick node compares it with a dead one, and refuses what it cannot cause."""

import pytest

from bench import sick
from bench.target import BenchError


def plan(directory):
    return sick.Plan(rate=50, seconds=0.5, keys=100, nodes=3, rounds=1, parent=directory)


@pytest.mark.parametrize(("system", "name"), [("redis", "frozen"), ("kvnode", "hiccups")])
def test_unknown_store_or_sickness_is_refused(system, name, tmp_path):
    with pytest.raises(BenchError, match="choose from"):
        next(sick.measure(plan(tmp_path), [system], [name]))


@pytest.mark.slow
@pytest.mark.long
def test_frozen_node_is_compared_with_a_dead_one(tmp_path, monkeypatch):
    monkeypatch.setattr(sick, "_GRACE_S", 0.2)
    [row] = sick.measure(plan(tmp_path), ["kvnode"], ["frozen"])
    assert row["get p99 ms"] >= row["get p50 ms"] > 0
    assert row["put p99 / dead"] >= 0
    assert [*tmp_path.iterdir()] == []
