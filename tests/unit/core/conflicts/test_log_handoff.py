"""Tests that a leaving member hands each conflict log entry to w replicas before it may leave."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvnode.core.background_messages import KeepLosers, LoggedResponse
from kvnode.core.batch import Family
from kvnode.core.conflicts.log_handoff import ANSWER_US, LogHandoff
from kvnode.core.constants import LOG_HANDOFF_ENTRIES
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages import Scanned, Status
from kvnode.core.replica.conflict_log import encode_entry
from kvnode.core.ring.membership import SetNode
from kvnode.core.ring.topology import MemberState
from kvnode.core.settings import Limits
from tests.support.core.services import registry, tick
from tests.support.core.topologies import born, settled
from tests.support.fakes.spaces import answer_scan
from tests.support.settlers import Owner
from tests.unit.core.builders import NOW, WALL_MS
from tests.unit.core.conflicts.test_restoring import entry

LEAVES = 5
DRAINED = settled(born(partitions=8), SetNode("n5", weight=0))
LEAVING = replace(
    DRAINED,
    members=(*DRAINED.members[:-1], replace(DRAINED.members[-1], state=MemberState.LEAVING)),
)
KEY = encode_key("default", b"k")
OWNERS = LEAVING.current_replicas(partition_of_key(KEY, LEAVING.partition_bits), 3)
ENTRIES = [entry(KEY, ms) for ms in range(2 * LOG_HANDOFF_ENTRIES + 10)]


class Members:
    """Five nodes whose messages are delivered immediately."""

    def __init__(self, logs, topology=LEAVING, limits=None):
        self.now, self.down, self.silent = NOW, set(), set()
        self.nodes = {n: Owner(n, topology, limits or Limits()) for n in range(1, 6)}
        for number, entries in logs.items():
            node = self.nodes[number]
            node.store = {(Family.CONFLICT_LOG, n): v for n, v in map(encode_entry, entries)}
            node.begin()
            node.replica.conflicts._recent.clear()  # simulates a log too long for the cache
        self.parts = {
            number: LogHandoff(registry(number), node.replica, lambda other: other not in self.down)
            for number, node in self.nodes.items()
        }

    @property
    def keeps_any(self):
        return self.parts[LEAVES].keeps_any

    def run(self, for_us=3 * ANSWER_US):
        end, part = self.now + for_us, self.parts[LEAVES]
        while (due := part.next_wake()) is not None and due <= end:
            self.now = max(self.now, due)
            self.turn(LEAVES, lambda out: part.on_time(tick(self.now, out)))

    def turn(self, number, act):
        node, part = self.nodes[number], self.parts[number]
        out = node.turn(act, WALL_MS)
        assert not any(
            reported == LoggedResponse(reported.id, True)
            for b in out.peers.values()
            for reported in b
        )
        for scan in out.scans:
            event = Scanned(scan.id, answer_scan(scan, dict(node.family(scan.family))))
            self.turn(number, lambda out, event=event: part.on_scanned(event, tick(self.now, out)))
        for target, messages in (*out.peers.items(), *out.held_peers.items()):
            for message in messages if target not in self.silent else ():
                self.deliver(number, target, message)

    def deliver(self, source, target, message):
        part = self.parts[target]
        if isinstance(message, KeepLosers):
            self.turn(target, lambda out: part.on_request(source, message, tick(out=out)))
        else:
            part.on_response(source, message, tick(self.now))


def test_each_log_entry_goes_only_to_the_replicas_of_its_key() -> None:
    members = Members({LEAVES: ENTRIES})
    assert members.keeps_any
    members.run()
    assert not members.keeps_any
    for number in range(1, 5):
        assert members.nodes[number].log() == (ENTRIES if number in OWNERS else [])


def test_entries_that_a_replica_already_has_are_counted_once() -> None:
    members = Members({LEAVES: ENTRIES[::3], OWNERS[0]: ENTRIES[1:-1]})
    members.run()
    owner = members.nodes[OWNERS[0]]
    assert owner.log() == [e for e in ENTRIES if e in ENTRIES[::3] or e in ENTRIES[1:-1]]
    assert owner.replica.conflicts.entries == len(owner.log())


@pytest.mark.parametrize("how", ["down", "silent"])
def test_log_handoff_tolerates_one_unavailable_replica_but_waits_if_there_are_two(how: str) -> None:
    members = Members({LEAVES: ENTRIES})
    getattr(members, how).update(OWNERS[:2])
    members.run()
    assert members.keeps_any
    getattr(members, how).remove(OWNERS[0])
    members.run(10 * ANSWER_US)
    assert not members.keeps_any
    assert members.nodes[OWNERS[0]].log() == ENTRIES


def test_log_handoff_waits_for_replicas_with_full_disks() -> None:
    members = Members({LEAVES: ENTRIES})
    for number in OWNERS[:2]:
        members.nodes[number].replica.refuses = Status.REFUSED_FULL
    members.run()
    assert members.keeps_any


def test_full_conflict_logs_accept_what_fits_and_do_not_block_the_handoff() -> None:
    members = Members({LEAVES: ENTRIES}, limits=Limits(conflict_log_bytes=1_000))
    members.run()
    assert not members.keeps_any
    assert 0 < members.nodes[OWNERS[0]].replica.conflicts.bytes <= 1_000


def test_damaged_entries_and_entries_of_dropped_keyspaces_are_not_handed_off() -> None:
    members = Members({LEAVES: [*ENTRIES[:2], entry(encode_key("dropped", b"k"))]})
    members.nodes[LEAVES].store[Family.CONFLICT_LOG, encode_entry(ENTRIES[0])[0]] = b"?"
    members.run()
    assert not members.keeps_any
    assert members.nodes[OWNERS[0]].log() == ENTRIES[1:2]


def test_log_is_not_handed_off_if_the_node_stays_or_its_removal_is_cancelled() -> None:
    assert not Members({LEAVES: ENTRIES}, DRAINED).keeps_any
    members = Members({LEAVES: ENTRIES})
    members.nodes[LEAVES].replica.follow(DRAINED)
    members.parts[LEAVES].on_topology(frozenset(), tick())
    assert members.parts[LEAVES].next_wake() is None


def test_leaving_node_refuses_log_entries_from_other_nodes() -> None:
    members, reported = Members({}), []
    members.deliver = lambda source, target, message: reported.append(message)
    request = KeepLosers(7, (encode_entry(ENTRIES[0]),))
    members.turn(LEAVES, lambda out: members.parts[LEAVES].on_request(1, request, tick(out=out)))
    assert reported == [LoggedResponse(7, is_done=False)]
    assert members.nodes[LEAVES].log() == []
