"""Tests for what the client of a put learns about concurrent versions."""

from __future__ import annotations

from kvnode.core.versions.dvvset import Record
from kvnode.core.writes.operation import Change, WriteOutcome
from tests.unit.core.builders import WALL_MS, context, put, record, stamp, version, write_id

MINE = version("a1", ms=5)


def newer(local: Record, *others: Record, is_explicit: bool = False) -> int:
    write, change = put(is_explicit=is_explicit), Change(local, local.versions[0])
    return write.operation.outcome(write, change, (local, *others), WALL_MS).newer


def test_outcome_reports_the_timestamp_of_a_newer_sibling_on_the_coordinator() -> None:
    assert newer(record(MINE, version("b4", ms=9))) == stamp(9)


def test_outcome_reports_the_newest_sibling_timestamp_of_all_replicas() -> None:
    assert newer(record(MINE, version("b4", ms=6)), record(MINE, version("c1", ms=8))) == stamp(8)


def test_older_sibling_and_duplicate_are_not_reported_as_newer() -> None:
    duplicate = version("b1", ms=5, write_id=write_id("a1"))
    assert newer(record(MINE, duplicate, version("c1", ms=4))) == 0


def test_explicit_put_does_not_report_newer_siblings() -> None:
    mine = version("a1", ms=5, is_explicit=True)
    assert newer(record(mine, version("b4", ms=9)), is_explicit=True) == 0


def test_retry_of_a_superseded_put_reports_the_clients_later_put_and_no_sibling() -> None:
    client = b"client-a"
    write = put(write_id=client + (1).to_bytes(8))
    local = record(version("b4", ms=9, write_id=client + (3).to_bytes(8)))
    change = write.operation.earlier_attempt(write, local)
    assert change.is_superseded
    other = record(version("c7", ms=12), seen=context("b4", "c7"))
    assert write.operation.outcome(write, change, (local, other), WALL_MS) == WriteOutcome(latest=3)


def test_later_put_of_the_same_client_on_another_replica_causes_no_restamp() -> None:
    """The two puts went through different coordinators, and the later one arrived first."""
    earlier, later = (b"client-a" + number.to_bytes(8) for number in (1, 2))
    write, local = put(write_id=earlier), record(version("a1", write_id=earlier))
    other = record(version("b1", ms=1, write_id=later), seen=context("a1", "b1"))
    change = Change(local, local.versions[0])
    assert write.operation.outcome(write, change, (local, other), WALL_MS) == WriteOutcome(latest=2)
