"""Transactions commit all or nothing. tests/sim/bugs/histories/commits.py has further cases."""

from kvnode.redis.procedures import driver
from tests.sim.scenarios.commit_stage import CommitStage
from tests.sim.scenarios.typed_stage import staging


def test_commit_stays_whole_if_its_node_has_more_requests_than_fit_in_a_batch(monkeypatch):
    monkeypatch.setattr(driver, "FRAME_OPERATIONS_MAX", 4)
    with staging():
        stage = CommitStage(frame_operations=2)
        stage.world.cold_us = 2_000
        for _ in range(3):
            stage.finish(1, "spread")
        stage.check()
