"""Tests for a damaged record, from its detection to its replacement."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import DAMAGED_KEYS_MAX
from kvnode.core.jobs.integrity.damaged import REST_US, TIMEOUT_US
from kvnode.core.jobs.integrity.scrub import FIRST_US
from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ReplicaRead, ReplicaReadReply, Status
from kvnode.core.ring.topology import Keyspace
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.record import encode
from tests.unit.core.builders import KEY, SECOND_US, at, dot, owned_by, record, topology, version
from tests.unit.core.jobs.integrity.builders import ScriptedPeers, many_keys

VALID = encode(KEY, record(version("a1")))
DAMAGED = VALID[:-1] + b"?"
OTHERS = record(version("b2"), votes=((2, "b2"),))


class Rig(ScriptedPeers):
    """Node 1 with a damaged record."""

    def __init__(self, members=3, key=KEY, **options):
        super().__init__(members, **options)
        self.key, self.partition = key, self.replica.trees.partition_of(key)
        self.host.stored()[key] = DAMAGED

    def read(self):
        """Read the record as a peer does, and return the reads that the node then sends."""
        self.cluster.receive(1, 1, ReplicaRead(5, self.key, at(3_600 * SECOND_US), b""))
        return self.run()

    def respond(self, state=OTHERS):
        self.answer(2, state)
        self.answer(3, state)

    def see(self, name):
        with self.host.editing() as replica:
            replica.node_clock.add(self.partition, dot(name))
        assert self.has_seen(name)

    def has_seen(self, name):
        return self.replica.node_clock.has_seen(self.partition, dot(name))

    @property
    def is_damaged(self):
        return self.host.stored().get(self.key) == DAMAGED and self.key in self.integrity.damaged


def test_damaged_record_found_by_a_read_is_replaced_from_the_other_replicas() -> None:
    rig = Rig()
    rig.read()
    rig.respond()
    assert rig.host.record() == OTHERS
    assert (len(rig.integrity.damaged), rig.integrity.recovered) == (0, 1)
    assert rig.read() == []
    statuses = [each.status for each in rig.cluster.messages(ReplicaReadReply)]
    assert statuses == [Status.ABSTAINED, Status.DONE]
    assert rig.run(TIMEOUT_US + REST_US) == []


def test_other_replicas_are_read_once_however_often_the_damage_is_found() -> None:
    rig = Rig()
    assert sorted((node, read.key) for node, read in rig.read()) == [(2, KEY), (3, KEY)]
    assert rig.read() == []
    assert len(rig.integrity.damaged) == 1


def test_record_that_is_damaged_again_is_recovered_again() -> None:
    rig = Rig()
    rig.read()
    rig.respond()
    rig.host.damage()
    assert len(rig.read()) == 2


def test_partition_node_clock_is_dropped_as_soon_as_damage_is_found() -> None:
    rig = Rig()
    rig.see("a1")
    changes = []
    rig.cluster.on_turn = lambda _, turn: changes.extend(turn.batch.changes)
    rig.read()
    assert not rig.has_seen("a1")
    *written, (progress, _, _) = changes  # Every batch ends with the number of its turn.
    assert [(family, value) for family, _, value in written] == [(Family.FLOORS, None)]
    assert progress is Family.META


def test_damage_in_an_unreplicated_record_keeps_the_node_clock() -> None:
    rig = Rig(topology(1, keyspaces=[Keyspace(name="default", n=1, r=1, w=1)]))
    rig.see("a1")
    for _ in range(2):
        assert rig.read() == []
    assert rig.has_seen("a1")


def test_node_clock_regained_during_recovery_does_not_supersede_the_recovered_record() -> None:
    rig = Rig()
    rig.read()
    rig.see("b1")
    rig.respond()
    assert rig.host.record() == OTHERS
    assert not rig.has_seen("b1")


def test_record_that_became_valid_during_recovery_is_not_replaced() -> None:
    rig = Rig()
    rig.read()
    rig.host.stored()[KEY] = VALID
    rig.respond()
    assert rig.host.stored()[KEY] == VALID


def test_damaged_record_absent_on_other_replicas_is_removed_with_its_conflict_entry() -> None:
    """Its tombstone index entry cannot be located, so the reaper removes that later."""
    rig = Rig()
    rig.host.stored(Family.CONFLICTS)[KEY] = b""
    rig.read()
    rig.respond(EMPTY)
    assert rig.host.stored() == rig.host.stored(Family.CONFLICTS) == {}


def test_record_recovered_from_too_few_replicas_makes_its_partition_unproven() -> None:
    rig = Rig()
    rig.read()
    for _ in range(2):
        assert rig.replica.is_proven
        rig.answer(2, OTHERS)
        rig.answer(3, EMPTY, Status.ABSTAINED)
        rig.run(REST_US)
    assert rig.host.record() == OTHERS
    assert rig.replica.proofs.unproven == (rig.partition,)
    assert "a write may be lost" in rig.replica.alarms[-1]


def test_recovered_siblings_are_added_to_the_conflict_index() -> None:
    rig = Rig()
    rig.read()
    rig.respond(record(version("a1"), version("b1")))
    assert rig.host.stored(Family.CONFLICTS) == {KEY: b""}


def test_scrub_reports_an_unread_damaged_record_once() -> None:
    rig = Rig(scrub_bytes_per_s=1 << 20)
    assert sorted(node for node, _ in rig.run(FIRST_US)) == [2, 3]
    assert rig.replica.alarms == [
        "the scrub found a damaged record: a value in the record does not match its checksum"
    ]
    assert rig.read() == [], "it is known already"


def test_former_replica_recovers_a_damaged_record_from_the_current_replicas() -> None:
    """Otherwise its data could never be compared, and the node could never leave."""
    rig = Rig(5, owned_by(topology(5), 1, is_owner=False))
    assert [node for node, _ in rig.read()] == [*rig.cluster.replicas(rig.key)]


def test_key_that_is_no_longer_replicated_is_not_recovered() -> None:
    rig = Rig()
    rig.integrity.on_found([encode_key("unknown", b"k")], ())
    assert rig.run() == []
    assert len(rig.integrity.damaged) == 0


# ---- retries and limits --------------------------------------------------------------------------


def test_unanswered_attempt_times_out_and_is_retried_after_a_backoff() -> None:
    rig = Rig()
    (_, first), _ = rig.read()
    assert first.deadline_us == rig.cluster.now + TIMEOUT_US
    assert rig.run(TIMEOUT_US + REST_US - 1) == []
    (_, again), _ = rig.run(1)
    assert again.key == KEY
    assert again.id != first.id


def test_record_is_never_recovered_from_too_few_replicas() -> None:
    """With w = 2 and n = 3, one other replica may lack an acknowledged write."""
    rig = Rig()
    rig.read()
    for _ in range(5):
        rig.answer(2, OTHERS)
        assert len(rig.run(TIMEOUT_US + REST_US)) == 2
    assert rig.is_damaged


def test_after_one_timeout_enough_proven_replicas_suffice_for_recovery() -> None:
    rig = Rig(topology(4, keyspaces=[Keyspace(name="default", n=4, r=2, w=3)]))
    rig.read()
    rig.respond()
    assert len(rig.run(TIMEOUT_US + REST_US)) == 3
    assert rig.is_damaged
    rig.respond()
    assert rig.host.record() == OTHERS


@pytest.mark.parametrize(
    "status", [Status.ABSTAINED, Status.REFUSED_LATE, Status.REFUSED_EPOCH, Status.REFUSED_LOAD]
)
def test_recovery_is_retried_if_a_replica_abstains_or_refuses(status: Status) -> None:
    rig = Rig()
    rig.read()
    rig.answer(2, OTHERS)
    rig.answer(3, EMPTY, status)
    assert rig.run(REST_US - 1) == []
    assert len(rig.run(1)) == 2
    assert rig.is_damaged


def test_foreign_and_duplicate_responses_do_not_count() -> None:
    rig = Rig()
    (_, read), _ = rig.read()
    for node in (2, 2, 9):
        rig.answer(node, OTHERS)
    rig.answer(3, OTHERS, number=read.id + 1)
    assert rig.is_damaged


def test_tracked_and_concurrent_recoveries_are_bounded_and_keep_their_order() -> None:
    rig, keys = Rig(), many_keys(DAMAGED_KEYS_MAX + 5)
    rig.integrity.on_found(keys, ())
    assert [read.key for node, read in rig.run() if node == 2] == keys[:16]
    assert rig.host.node.runner.due_at == rig.cluster.now + TIMEOUT_US
    assert [read.key for node, read in rig.run(TIMEOUT_US) if node == 2] == keys[16:32]
    assert len(rig.integrity.damaged) == DAMAGED_KEYS_MAX


def test_key_that_has_waited_for_the_window_is_read_from_its_current_replicas() -> None:
    """A former replica may have removed its record, and would then report the key as absent."""
    key = owned_by(topology(5), 1, is_owner=True)
    rig = Rig(5, key)
    rig.integrity.on_found([*many_keys(100)[-16:], key], ())
    assert key not in [read.key for _, read in rig.run()]
    before, rows = rig.cluster.replicas(key), [*rig.cluster.topology.owner_numbers]
    after = (1, *(node for node in range(2, 6) if node not in before))
    rows[rig.partition] = (*after, *sorted({*before} - {1}))[: len(rows[0])]
    rig.cluster.install(replace(rig.cluster.topology, epoch=2, owner_numbers=tuple(rows)))
    assert [node for node, read in rig.run(TIMEOUT_US) if read.key == key] == [*after[1:]]
