"""Mutants of the safety rules that must count replicas within a region, and not only overall."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvnode.core.jobs.antientropy import former_replica
from kvnode.core.jobs.integrity import damaged
from kvnode.core.replica import fallback
from kvnode.core.ring import member_status, targets
from kvnode.core.ring.keyspaces import comparisons, replication_change
from tests.sim.bugs.planted import Place, everywhere, mutant


def _no_condition(*_: object, **__: object) -> tuple[()]:
    return ()


@mutant("catching up ignores regions", breaks="5-read-is-current")
def _catching_up() -> Sequence[Place]:
    """A wiped node is proven by replicas of other regions, which lack its local writes."""
    return [(comparisons, "sources_to_catch_up", _no_condition)]


@mutant("restoring a record ignores regions", breaks="5-read-is-current")
def _restoring() -> Sequence[Place]:
    """A damaged record is restored from replicas that lack a local write."""
    return [(damaged, "sources_to_catch_up", _no_condition)]


@mutant("a former replica ignores regions", breaks="10-former-owners-keep")
def _dropping_data() -> Sequence[Place]:
    """A former replica drops data that no majority of its region has."""
    return [(former_replica, "holders_before_drop", _no_condition)]


@mutant("an old hint ignores regions", breaks="1-hint-kept")
def _dropping_a_hint() -> Sequence[Place]:
    """An old hint is dropped although no majority of its region has the write."""
    return [(fallback, "holders_before_drop", _no_condition)]


@mutant("the check for data loss ignores regions", breaks="1-acknowledged-kept")
def _removing_nodes() -> Sequence[Place]:
    """A majority of one region's replicas is removed as lost without the operator's consent."""

    def broken(topology, partition, lost, _unproven) -> list[str]:
        gone = len({*topology.owner_numbers[partition]} & {*lost})
        return [each.name for each in topology.keyspaces[:1] if gone >= each.w]

    return [(targets, "_keyspaces_at_risk", broken)]


@mutant("a handover ignores regions", breaks="5-read-is-current")
def _handing_over() -> Sequence[Place]:
    """A transfer ends while a local quorum of the old replicas still serves reads."""
    return [(member_status, "late_in_a_region", _no_condition)]


@mutant("a level changes at once", breaks="5-read-is-current")
def _changing_the_level() -> Sequence[Place]:
    """Reads become global before the local writes have reached a global quorum."""

    def broken(keyspace, now, epoch):
        return replace(keyspace, **now._asdict(), since=epoch)

    return everywhere(replication_change.altered, broken)
