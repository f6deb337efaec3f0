"""Tests that a leaving member hands each conflict log entry to w replicas before it may leave."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import LOG_HANDOFF_ENTRIES
from kvnode.core.jobs.conflicts.log_handoff import ANSWER_US
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.background import KeepLosers, LoggedResponse
from kvnode.core.messages.events import Status
from kvnode.core.replica.conflict_log import encode_entry
from kvnode.core.ring.membership import SetNode
from kvnode.core.ring.topology import MemberState
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from tests.support.core.cluster import Cluster
from tests.support.core.conflicts import entry
from tests.support.core.topologies import born, settled
from tests.unit.core.builders import SECOND_US

LEAVES = 5
DRAINED = settled(born(partitions=8), SetNode("n5", weight=0))
LEAVING = replace(
    DRAINED,
    members=(*DRAINED.members[:-1], replace(DRAINED.members[-1], state=MemberState.LEAVING)),
)
KEY = encode_key("default", b"k")
OWNERS = LEAVING.current_replicas(partition_of_key(KEY, LEAVING.partition_bits), 3)
ENTRIES = [entry(KEY, ms) for ms in range(2 * LOG_HANDOFF_ENTRIES + 10)]


A_WHILE_S = 3 * ANSWER_US / SECOND_US


def with_logs(logs, topology=LEAVING, limits=None):
    """Return five nodes that have just started with these entries in their conflict logs."""
    cluster = Cluster(topology, limits or Limits(), jobs=[JobName.SETTLING], is_connected=False)
    for number, entries in logs.items():
        cluster[number].stored(Family.CONFLICT_LOG).update(map(encode_entry, entries))
        cluster.restart(number, is_connected=False)
        cluster[number].replica.conflicts._recent.clear()  # simulates a log too long for the cache
    cluster.on_turn = assert_no_early_acknowledgement
    cluster.connect(LEAVES)
    return cluster


def assert_no_early_acknowledgement(_number, turn):
    sent = [message for box in turn.out.peers.values() for message in box]
    assert not any(isinstance(each, LoggedResponse) and each.is_done for each in sent)


def keeps_any(cluster):
    return cluster[LEAVES].background.log_handoff.keeps_any


def test_each_log_entry_goes_only_to_the_replicas_of_its_key() -> None:
    cluster = with_logs({LEAVES: ENTRIES})
    assert keeps_any(cluster)
    cluster.advance(A_WHILE_S)
    assert not keeps_any(cluster)
    for number in range(1, 5):
        assert cluster[number].conflict_log() == (ENTRIES if number in OWNERS else [])


def test_entries_that_a_replica_already_has_are_counted_once() -> None:
    cluster = with_logs({LEAVES: ENTRIES[::3], OWNERS[0]: ENTRIES[1:-1]})
    cluster.advance(A_WHILE_S)
    owner = cluster[OWNERS[0]]
    assert owner.conflict_log() == [e for e in ENTRIES if e in ENTRIES[::3] or e in ENTRIES[1:-1]]
    assert owner.replica.conflicts.entries == len(owner.conflict_log())


@pytest.mark.parametrize("how", ["down", "silent"])
def test_log_handoff_tolerates_one_unavailable_replica_but_waits_if_there_are_two(how: str) -> None:
    cluster = with_logs({LEAVES: ENTRIES})
    absent = {*OWNERS[:2]}
    cluster.drops = lambda _sender, receiver, _message: receiver in absent
    if how == "down":
        cluster.disconnect(LEAVES, *absent)
    cluster.advance(A_WHILE_S)
    assert keeps_any(cluster)
    absent.remove(OWNERS[0])
    cluster.connect(LEAVES, OWNERS[0])
    cluster.advance(10 * ANSWER_US / SECOND_US)
    assert not keeps_any(cluster)
    assert cluster[OWNERS[0]].conflict_log() == ENTRIES


def test_log_handoff_waits_for_replicas_with_full_disks() -> None:
    cluster = with_logs({LEAVES: ENTRIES})
    for number in OWNERS[:2]:
        cluster[number].replica.refuses = Status.REFUSED_FULL
    cluster.advance(A_WHILE_S)
    assert keeps_any(cluster)


def test_replica_with_an_exhausted_disk_refuses_at_once_and_does_not_slow_the_handoff() -> None:
    cluster = with_logs({LEAVES: ENTRIES})
    replica = cluster[OWNERS[0]].replica
    replica.refuses, replica.has_reserve = Status.REFUSED_FULL, False
    cluster.hold_sync(OWNERS[0])
    cluster.advance(1.5 * ANSWER_US / SECOND_US)  # The first attempt may have preceded the links.
    assert not keeps_any(cluster)
    assert cluster[OWNERS[0]].conflict_log() == []


def test_full_conflict_logs_accept_what_fits_and_do_not_block_the_handoff() -> None:
    cluster = with_logs({LEAVES: ENTRIES}, limits=Limits(conflict_log_bytes=1_000))
    cluster.advance(A_WHILE_S)
    assert not keeps_any(cluster)
    assert 0 < cluster[OWNERS[0]].replica.conflicts.bytes <= 1_000


def test_damaged_entries_and_entries_of_dropped_keyspaces_are_not_handed_off() -> None:
    cluster = with_logs({LEAVES: [*ENTRIES[:2], entry(encode_key("dropped", b"k"))]})
    cluster[LEAVES].stored(Family.CONFLICT_LOG)[encode_entry(ENTRIES[0])[0]] = b"?"
    cluster.advance(A_WHILE_S)
    assert not keeps_any(cluster)
    assert cluster[OWNERS[0]].conflict_log() == ENTRIES[1:2]


def test_log_is_not_handed_off_if_the_node_stays_or_its_removal_is_cancelled() -> None:
    assert not keeps_any(with_logs({LEAVES: ENTRIES}, DRAINED))
    cluster = with_logs({LEAVES: ENTRIES})
    cluster.install(DRAINED)
    assert not keeps_any(cluster)
    sent = len(cluster.messages(KeepLosers))
    cluster.advance(A_WHILE_S)
    assert len(cluster.messages(KeepLosers)) == sent


def test_leaving_node_refuses_log_entries_from_other_nodes() -> None:
    cluster = with_logs({})
    cluster.receive(1, LEAVES, KeepLosers(7, (encode_entry(ENTRIES[0]),)))
    cluster.deliver()
    assert cluster.messages(LoggedResponse) == [LoggedResponse(7, is_done=False)]
    assert cluster[LEAVES].conflict_log() == []
