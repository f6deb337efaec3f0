"""Histories in which a global quorum lacks a write that a local quorum has, or the reverse."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import NodeNumber, PeerMessage
from kvnode.core.ring.changes import AlterKeyspace
from kvnode.core.ring.membership import RemoveNode, SetNode
from kvnode.core.ring.types import Consistency
from tests.sim.bugs.histories.moves import BRING_RECORDS
from tests.sim.bugs.planted import history
from tests.sim.checks.healing import end_well
from tests.sim.scenarios.region_stage import KEY, RegionStage
from tests.sim.scenarios.stage import SECOND_US, is_exchange


def _play(script: Callable[[RegionStage], None], _seed: int, **options: int) -> None:
    script(RegionStage(1, **options))


finds = partial(history, _play)


def _brings_records(message: PeerMessage) -> bool:
    return type(message) in BRING_RECORDS


def _drain(stage: RegionStage, leaving: NodeNumber) -> None:
    """Drain a replica until the spare node has just caught up."""
    world, (new,) = stage.world, stage.spare
    partition, node = world.partition_of(stage.key), world.hosts[new].incarnation
    stage.put(leaving, b"old")
    world.change(leaving, b"drain", SetNode(f"n{leaving}", weight=0))
    stage.until(
        lambda: node.topology.term(partition, new) > 1 and node.replica.proofs.is_proven(partition)
    )


@finds("catching up ignores regions")
def one_holder_of_a_local_write_is_wiped_and_the_other_is_away(stage: RegionStage) -> None:
    wiped, away, behind = stage.eu
    stage.put_on_two()
    stage.wipe(wiped)
    stage.leave_out(away)
    stage.run(15)
    stage.get(behind)
    stage.check(b"new")


@finds("restoring a record ignores regions")
def one_copy_of_a_local_write_is_damaged_and_the_other_is_away(stage: RegionStage) -> None:
    damaged, away, behind = stage.eu
    stage.put(damaged, b"old")
    stage.run(1)
    stage.put_on_two()
    stage.world.hosts[damaged].disk.garble(Family.RECORDS, stage.key, 20)
    stage.leave_out(away)
    for _ in range(3):
        stage.get(behind)
        stage.run(5)
    stage.check(b"new")


@finds("a former replica ignores regions", spare=1)
def a_write_of_a_leaving_replica_reaches_mostly_the_other_region(stage: RegionStage) -> None:
    leaving, _, behind = stage.eu
    _drain(stage, leaving)
    stage.hold(_brings_records, targets=(behind, *stage.spare))
    stage.client(leaving).put(KEY, b"new", timeout_us=SECOND_US // 2)
    stage.run(30)
    stage.check(b"new")


@finds("an old hint ignores regions", spare=1, sloppy=True, hint_age_ms=1_000)
def a_hint_is_the_second_copy_in_its_region(stage: RegionStage) -> None:
    stage.separate(stage.eu[1:])
    stage.put(stage.eu[0], b"new")
    stage.run(20)
    stage.check(b"new")


@finds("the check for data loss ignores regions", spare=2)
def both_holders_of_a_local_write_are_declared_lost(stage: RegionStage) -> None:
    stage.put_on_two()
    removals = [RemoveNode(f"n{node}", lost=True) for node in stage.eu[:2]]
    outcomes = stage.world.change(stage.eu[2], b"remove", *removals)
    stage.until(lambda: outcomes)
    stage.heal()
    end_well(stage.world, ())


@finds("a handover ignores regions", spare=1)
def a_local_quorum_of_the_old_replicas_is_cut_off(stage: RegionStage) -> None:
    leaving, behind, staying = stage.eu
    _drain(stage, leaving)
    stage.separate((leaving, behind))
    stage.run(20)
    stage.client(staying).put(KEY, b"new", timeout_us=SECOND_US)
    assert stage.get(behind).value == b"old"


@finds("a level changes at once")
def a_keyspace_becomes_global_before_a_local_write_has_spread(stage: RegionStage) -> None:
    stage.hold(is_exchange)
    stage.put_on_two()
    stage.reconnect()
    stage.world.change(1, b"level", AlterKeyspace("default", {"consistency": Consistency.GLOBAL}))
    stage.run(5)
    stage.separate(stage.eu[:2])
    stage.get(stage.us[0])
    stage.check(b"new")
