"""Mutants of node identity and epoch checks."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core import keys
from kvnode.core.replica.record_store import RecordStore
from kvnode.core.ring.bootstrap import Bootstrap
from kvnode.runtime.peers import incarnations
from kvnode.runtime.peers.frame_headers import FrameHeaders
from tests.sim.bugs.planted import Place, everywhere, mutant


@mutant("an old epoch accepted", breaks="2.9-epoch", seed=2)
def _old_epoch() -> Sequence[Place]:
    """A node executes requests from peers that have an outdated topology, instead of rejecting
    them.
    """
    return [(FrameHeaders, "is_older", lambda self, frame: False)]


@mutant("a recreated keyspace has the old records", breaks="8-owners-equal", seed=72)
def _generation_ignored() -> Sequence[Place]:
    """Storage keys omit the keyspace's generation, so a keyspace that is dropped and recreated
    still has its old data.
    """
    unmarked = everywhere(keys.stored_name, lambda keyspace, incarnation: keyspace)
    # The encoder caches names, and its cache would outlive the mutant.
    unmarked += everywhere(
        keys._stored_bytes, lambda keyspace, incarnation: keyspace.encode() + keys._END
    )
    return [*unmarked, (RecordStore, "is_dropped", lambda self, key: False)]


@mutant("a copied data directory accepted", breaks="one-life-an-identity", seed=5)
def _copied_directory_accepted() -> Sequence[Place]:
    """Peers do not check a node's incarnation, so a copy of its data directory can run alongside
    the original under the same node id.
    """
    judged = (incarnations, "judge", lambda node, known, hello: "")
    return [judged, (incarnations, "question", lambda node, known, hello, **_: None)]


@mutant("added nodes bootstrap a second cluster", breaks="one-cluster", seed=131)
def _second_cluster() -> Sequence[Place]:
    """Any majority of the nodes in cluster.toml can bootstrap a cluster, even if they were added to
    the file after the cluster was created.
    """

    def broken(self: Bootstrap) -> bool:
        return 2 * len(self._unreported) < self._members and (
            self.has_waited or not self._unreported
        )

    return [(Bootstrap, "is_due", property(broken))]
