"""A node that starts keeps its state for conditional writes, or else takes a new store id."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import Partition
from kvnode.core.membership.paxos.acceptor import VOTER
from kvnode.core.replica.fences import FENCES
from kvnode.core.replica.paxos_marks import Marks, marks_key
from kvnode.core.settings import Limits
from kvnode.core.versions.paxos_note import NO_BALLOT, make_ballot
from kvnode.lifecycle.startup import StartOptions, start_incarnation
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.port import StorageDamaged
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import CLUSTER_KEY, topology

P = Partition(3)
ENABLED = replace(topology(), epoch=2, has_conditional_writes=True)
MARKS = Marks(make_ballot(2, 5, 9), make_ballot(2, 4, 9), 77)


def used_store():
    engine, batch = FaultyEngine(), WriteBatch()
    batch.put(Family.META, TOPOLOGY, encode_topology(ENABLED).SerializeToString())
    batch.put(Family.META, marks_key(P), MARKS.encode())
    engine.write(batch)
    return engine


def started(engine, incarnation):
    options = StartOptions(
        node_id="n1",
        incarnation=incarnation,
        limits=Limits(),
        cluster_key=CLUSTER_KEY,
        boot=b"boot",
        place="here",
    )
    after_crash = SimpleNamespace(take_clean_stop=lambda: False)
    return start_incarnation(engine, after_crash, options, born=topology()).node


def test_restart_after_a_crash_keeps_the_marks_and_the_store_id():
    node = started(used_store(), 11)
    assert node.replica.marks.of(P) == MARKS
    assert node.replica.proofs.is_fit(P)


def test_damaged_store_takes_a_new_id_and_drops_closed():
    engine = used_store()
    engine.damage = ("the log has a hole",)
    node = started(engine, 11)
    assert node.proposer.voter.store_id == 11
    assert node.replica.marks.of(P) == MARKS._replace(closed=NO_BALLOT)
    assert not node.replica.proofs.fences.is_fenced(P)


@pytest.mark.parametrize("key", [marks_key(P), FENCES, VOTER], ids=["marks", "fences", "id"])
def test_unreadable_paxos_state_requires_a_rebuild(key):
    engine = used_store()
    engine.spaces.unreadable[Family.META, key] = "checksum mismatch"
    with pytest.raises(StorageDamaged, match="checksum mismatch"):
        started(engine, 11)
