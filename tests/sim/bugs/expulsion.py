"""Mutants of the expulsion of a node in memory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvnode.core.jobs.rebalance import expulsion
from tests.sim.bugs.planted import Place, everywhere, mutant


@mutant("an expelled node keeps its data", breaks="2-deleted-stays-deleted")
def _keeps_data() -> Sequence[Place]:
    """A node that learns of its expulsion does not restart, and is readmitted with old values."""
    return everywhere(expulsion.must_restart, lambda before, after: False)


@mutant("a write quorum is expelled", breaks="2-deleted-stays-deleted")
def _quorum_expelled() -> Sequence[Place]:
    """Two nodes that were cut off together are expelled, with the writes that only they have."""
    return everywhere(expulsion.can_spare, lambda topology, away: True)


@mutant("a node expels a replica without agreement", breaks="2-reaped-with-proof")
def _expelled_without_agreement() -> Sequence[Place]:
    """A node marks an absent replica as expelled in its own topology, and purges without it."""

    def is_due(self: expulsion.Expeller, number: int) -> bool:
        topology = self._replica.topology
        members = tuple(
            replace(each, is_expelled=True) if each.number == number else each
            for each in topology.members
        )
        self._replica.topology = replace(topology, members=members)
        return False

    return [(expulsion.Expeller, "_is_due", is_due)]
