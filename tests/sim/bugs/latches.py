"""Mutants of the latches."""

from kvnode.core.requests.latches import quorums, requester
from kvnode.core.requests.latches.table import LatchTable, can_share
from kvnode.runtime.peers.latches import IncomingLatches
from tests.sim.bugs.planted import mutant


@mutant("any order", breaks="latch-progress")
def _unordered():
    """A command waits at its own node first."""

    def as_chosen(by_node):
        return [(node, modes, False) for node, modes in by_node.items()]

    return [(requester, "_in_order", as_chosen)]


@mutant("readers barge", breaks="latch-progress")
def _barging():
    """Readers pass a waiting writer."""

    def is_compatible(table, request):
        held = table._held
        return all(can_share(mode, held[n]) for n, mode in request.modes.items() if n in held)

    return [(LatchTable, "_is_grantable", is_compatible)]


@mutant("single replica", breaks="latch-exclusion")
def _single_replica():
    """A command latches only one replica."""
    return [(quorums, "majority_of", lambda _: 1)]


@mutant("kept after the stream", breaks="latch-progress")
def _kept_after_the_stream():
    """A replica keeps the latches of a stream that has ended."""
    return [(IncomingLatches, "close", lambda _: None)]
