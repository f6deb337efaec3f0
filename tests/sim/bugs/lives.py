"""Mutants of node identity and epoch checks."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core import keys
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.ring.bootstrap import Bootstrap
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.identity import NodeIdentity
from tests.sim.planted import Place, everywhere, mutant


@mutant("an old epoch accepted", breaks="2.9-epoch", seed=2)
def _old_epoch() -> Sequence[Place]:
    """Requests of nodes that have not heard of the newest topology are carried out."""
    return [(NodeIdentity, "is_older", lambda self, frame: False)]


@mutant("a dropped keyspace's records under the new one", breaks="8-owners-equal", seed=72)
def _lives_alike() -> Sequence[Place]:
    """A keyspace that is made again under the name of one that was dropped finds what that held."""
    unmarked = everywhere(keys.stored_name, lambda keyspace, life: keyspace)
    # The encoder caches names, and its cache would outlive the mutant.
    unmarked += everywhere(keys._stored_bytes, lambda keyspace, life: keyspace.encode() + keys._END)
    return [*unmarked, (RecordStore, "is_dropped", lambda self, key: False)]


@mutant("a copy of a folder is let in", breaks="one-life-an-identity", seed=5)
def _copy_let_in() -> Sequence[Place]:
    """Two lives under one identity go on beside one another: peers ask neither who it is."""
    judged = (incarnations, "judge", lambda node, known, hello: "")
    return [judged, (incarnations, "question", lambda node, known, hello, *, is_beside: None)]


@mutant("added nodes found a second cluster", breaks="one-cluster", seed=131)
def _second_cluster() -> Sequence[Place]:
    """Most of the nodes that cluster.toml names are enough, whoever was added to it."""

    def broken(self: Bootstrap) -> bool:
        return 2 * len(self._unheard) < self._members and (self.has_waited or not self._unheard)

    return [(Bootstrap, "is_due", property(broken))]
