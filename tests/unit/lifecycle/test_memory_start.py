"""A node in memory takes a new store id at each restart, but keeps its vote and its promises."""

from __future__ import annotations

from contextlib import closing

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.membership.paxos.acceptor import BALLOT, VOTER, Acceptor
from kvnode.core.ring.ballots import Ballot, BallotKind, Round
from kvnode.core.ring.changes import NameVoter, changed
from kvnode.core.settings import Limits
from kvnode.lifecycle.memory_start import open_memory_store
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.storage.data_directory import DataDirectory
from tests.unit.core.builders import topology


def run_once(path, cluster, number):
    """Start member 1, send it PREPARE, and return its store id and its reply."""
    with (
        closing(DataDirectory.open(path, cluster_id="c", node_id="n1")) as folder,
        closing(open_memory_store(folder, Limits(memory_store_bytes=1 << 20))) as store,
    ):
        acceptor, batch = Acceptor(), WriteBatch()
        acceptor.load(*store.multi_get(Family.META, [VOTER, BALLOT]))
        prepare = Ballot(BallotKind.PREPARE, cluster.epoch, Round(number, 1), 0)
        reply = acceptor.on_ballot(prepare, cluster, 1, batch)
        batch.put(Family.META, TOPOLOGY, b"any")
        store.write(batch)
    return acceptor.store_id, reply and (reply.kind, reply.voter)


def test_a_restarted_node_keeps_its_promises_and_votes_under_any_of_its_own_ids(tmp_path):
    first = topology()
    assert run_once(tmp_path, first, 5) == (0, (BallotKind.PROMISED, 0))
    assert run_once(tmp_path, first, 4) == (1, (BallotKind.DECLINED, 0))
    late = changed(first, [NameVoter(1, 1)], b"late")
    assert run_once(tmp_path, late, 1) == (2, (BallotKind.PROMISED, 1))
    assert run_once(tmp_path, changed(late, [NameVoter(1, 9)], b"other"), 1) == (3, None)
