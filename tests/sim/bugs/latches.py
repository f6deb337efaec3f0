"""Bugs in the latches, which tests/sim/scenarios/test_latches.py must find."""

from kvnode.core.latches import quorums, requester
from kvnode.core.latches.table import LatchTable, can_share
from kvnode.runtime.peers.latches import IncomingLatches
from tests.sim.bugs.planted import Mutant


def _unordered():
    def as_chosen(by_node):
        return [requester._Part(node, modes) for node, modes in by_node.items()]

    return [(requester, "_in_order", as_chosen)]


def _barging():
    def is_compatible(table, request):
        held = table._held
        return all(can_share(mode, held[n][0]) for n, mode in request.modes.items() if n in held)

    return [(LatchTable, "_is_grantable", is_compatible)]


LATCH_MUTANTS = [
    Mutant("any order", "A command waits at its own node first.", _unordered, "latch-progress"),
    Mutant(
        "single replica",
        "A command latches only one replica.",
        lambda: [(quorums, "majority_of", lambda _: 1)],
        "latch-exclusion",
    ),
    Mutant("readers barge", "Readers pass a waiting writer.", _barging, "latch-progress"),
    Mutant(
        "kept after the stream",
        "A replica keeps the latches of a stream that has ended.",
        lambda: [(IncomingLatches, "close", lambda _: None)],
        "latch-progress",
    ),
]
