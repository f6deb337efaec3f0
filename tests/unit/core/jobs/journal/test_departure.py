"""A member that leaves hands its journal to two heirs, so that a stopped consumer misses nothing.

The keyspace has one replica, so no other journal has the entries of the member that leaves.
"""

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.journal import handoff
from kvnode.core.keys import head_of
from kvnode.core.messages.events import Status
from kvnode.core.messages.journal import JournalCopy, JournalFilter, JournalRequest, JournalResponse
from kvnode.core.replica.journal_format import JOURNAL, STATE
from kvnode.core.ring.changes import AlterKeyspace, RemoveNode, changed
from kvnode.core.settings import Limits
from tests.support.core.cluster import Cluster
from tests.support.core.feed import Consumer, key, values
from tests.unit.core.builders import DEFAULT, topology

pytestmark = pytest.mark.slow

LEAVING = 4


def start():
    keyspace = replace(DEFAULT, n=1, r=1, w=1, feed_s=600)
    return Cluster(topology(4, keyspaces=[keyspace]))


def fill(cluster):
    """Write three keys that only the leaving member stores, and return their names."""
    every = (b"%03d" % number for number in range(100))
    names = [name for name in every if cluster.replicas(key(name)) == (LEAVING,)][:3]
    for name in names:
        cluster.put(key(name), b"v")
    return names


def change(cluster, proposal):
    cluster.install(changed(cluster.topology, [proposal], b"%d" % cluster.topology.epoch))


def wait(cluster, condition):
    for _ in range(60):
        if condition():
            return
        cluster.advance(0.5)
    raise AssertionError("the condition did not hold within 30 s")


def finish_removal(cluster, number=LEAVING):
    wait(cluster, lambda: cluster.topology.by_number(number) is None)
    cluster.stop(number)


def remove(cluster, number=LEAVING):
    change(cluster, RemoveNode(f"n{number}"))
    finish_removal(cluster, number)


def copies(cluster):
    """Return the positions in the leaving member's journal, for each node that serves a copy."""
    journal_id, wanted = cluster[LEAVING].replica.journal.id, JournalFilter(head_of("default"))
    request, found = JournalRequest(7, wanted, journal_id, 0, 100, member=LEAVING), {}
    for node in cluster.running:
        cluster.sent.clear()
        cluster.receive(node, node, request)
        cluster.deliver()
        [response] = cluster.messages(JournalResponse)
        if response.status is Status.DONE:
            found[node] = [entry.position for entry in response.entries]
    return found


def test_a_stopped_consumer_gets_the_changes_of_a_member_whose_heirs_have_left_as_well():
    cluster = start()
    consumer = Consumer(cluster)
    names = fill(cluster)
    for number in (LEAVING, 1, 2):
        remove(cluster, number)
    cluster.restart(3)
    assert sorted(values(consumer.catch_up())) == [(name, b"v") for name in names]


def test_a_member_leaves_only_once_both_heirs_have_every_part_of_its_journal(monkeypatch):
    monkeypatch.setattr(handoff, "DECODED_BYTES", 1)
    cluster = start()
    fill(cluster)
    cluster.hold(lambda _, to, sent: to == 2 and type(sent) is JournalCopy and sent.after > 0)
    change(cluster, RemoveNode(f"n{LEAVING}"))
    wait(cluster, lambda: cluster.held)
    cluster.advance(12)
    assert cluster.topology.by_number(LEAVING)
    assert copies(cluster) == {1: [1, 2, 3], 2: [1]}
    cluster.release()
    finish_removal(cluster)
    assert copies(cluster) == {1: [1, 2, 3], 2: [1, 2, 3]}


def test_an_heir_without_space_is_passed_over_and_does_not_block_the_removal():
    cluster = start()
    fill(cluster)
    cluster[1].limits = Limits(feed_bytes=100)
    cluster.restart(1)
    remove(cluster)
    assert copies(cluster) == {2: [1, 2, 3], 3: [1, 2, 3]}


def test_an_heir_stores_a_repeated_part_once_and_discards_a_copy_that_would_have_a_gap():
    cluster = start()
    fill(cluster)
    change(cluster, RemoveNode(f"n{LEAVING}"))
    wait(cluster, lambda: cluster.messages(JournalCopy))
    part, size = cluster.messages(JournalCopy)[0], cluster[1].replica.journal.size
    cluster.receive(LEAVING, 1, part)
    assert cluster[1].replica.journal.size == size > 0
    cluster.receive(LEAVING, 1, part._replace(after=4, reached=5, blocks=()))
    assert cluster.messages(JournalResponse)[-1].status is Status.REFUSED_INVALID
    assert copies(cluster) == {2: [1, 2, 3]}


def test_turning_the_feed_off_deletes_the_inherited_journals():
    cluster = start()
    fill(cluster)
    remove(cluster)
    assert len(copies(cluster)) == 2
    change(cluster, AlterKeyspace("default", {"feed_s": 0}))
    for node in cluster.running:
        names = cluster[node].stored(Family.META)
        assert [name for name in names if name.startswith(JOURNAL)] == [STATE]
