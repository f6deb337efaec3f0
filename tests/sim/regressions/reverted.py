"""Patches that revert a fix, for both the saved plans and the scripted regressions."""

from __future__ import annotations

from kvnode.core.jobs.integrity import recovery
from kvnode.core.jobs.integrity.rollback import RollbackCheck
from tests.sim.bugs.planted import Place


def uncovered_records_are_served() -> list[Place]:
    return [(RollbackCheck, "begin", lambda self, partitions=None: None)]


def recovery_waits_for_damaged_replicas() -> list[Place]:
    return [(recovery, "_have_all_responded", lambda rule, responders: False)]
