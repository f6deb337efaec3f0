"""Tests that the CRDT records of a damaged store are checked against the other replicas."""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.jobs.integrity import rollback
from kvnode.core.jobs.integrity.damaged import TIMEOUT_US
from kvnode.core.tasks.failures import JobName
from kvnode.core.versions.dvvset import EMPTY
from tests.support.core.conflicts import merge_into
from tests.support.core.increments import ALONE, CounterReplica, increment
from tests.unit.core.builders import KEY
from tests.unit.core.jobs.integrity.builders import ScriptedPeers


def with_unchecked_counter():
    rig = ScriptedPeers(job=JobName.TREE_REBUILD)
    merge_into(rig.host, CounterReplica().take(increment(1, 5, remote=ALONE)))
    rig.host.stored(Family.META)[rollback.UNCHECKED] = b""
    rig.replica.unchecked[rig.replica.trees.partition_of(KEY)] = b""
    rig.host.node.runner.wake()
    return rig


def is_finished(rig):
    return not rig.replica.unchecked and rollback.UNCHECKED not in rig.host.stored(Family.META)


def test_record_is_removed_if_a_replica_has_seen_and_purged_it() -> None:
    rig = with_unchecked_counter()
    rig.run()
    rig.answer(2, EMPTY, covers=True)
    assert is_finished(rig)
    assert rig.host.record() == EMPTY


def test_check_is_retried_until_all_respond_and_keeps_a_record_that_none_has_seen() -> None:
    rig = with_unchecked_counter()
    counter = rig.host.record()
    rig.run()
    rig.answer(2, EMPTY)
    assert len(rig.run(TIMEOUT_US)) == 2
    assert not is_finished(rig)
    rig.answer(2, EMPTY)
    rig.answer(3, EMPTY)
    assert is_finished(rig)
    assert rig.host.record() == counter


def test_damaged_record_is_left_to_the_recovery() -> None:
    rig = with_unchecked_counter()
    rig.host.damage()
    assert rig.run() == []
    assert is_finished(rig)
