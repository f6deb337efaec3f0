"""Mutants of the handling of old copies of a data directory."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.runtime.peers.rollbacks import PeerProgress, RollbackDetector
from tests.sim.bugs.planted import Place, mutant


@mutant("an old copy is not checked", breaks="13-reaped-stays-gone")
def _old_copy_unchecked() -> Sequence[Place]:
    """A node that learns of its rollback merges its old counters with those of its peers."""
    return [(RollbackDetector, "_check_records", lambda self, batch: None)]


@mutant("peers remember only starts", breaks="13-reaped-stays-gone")
def _progress_ignored() -> Sequence[Place]:
    """Peers ignore a node's progress, so a snapshot of its last run looks like a crash."""
    return [(PeerProgress, "track", lambda self, peer, incarnation: None)]
