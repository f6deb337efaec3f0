"""The journal of one node, as a peer sees it through requests."""

from dataclasses import replace

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.journal import responder, subscriptions
from kvnode.core.jobs.journal.backfill import BACKFILL_BATCH
from kvnode.core.jobs.journal.expiry import TIMER_BATCH
from kvnode.core.jobs.journal.responder import DECODED_BYTES, READ_BLOCKS
from kvnode.core.keys import encode_key, head_of, partition_of_key
from kvnode.core.messages.background import BackgroundRequests
from kvnode.core.messages.events import ClientOps, PeerClock, ReplicaWrite, Status
from kvnode.core.messages.journal import JournalFilter, JournalRequest, JournalResponse, JournalWake
from kvnode.core.replica.journal import BLOCK_ENTRIES, state_fingerprint
from kvnode.core.replica.journal_format import JOURNAL, STATE
from kvnode.core.replica.streamed_records import store_streamed
from kvnode.core.ring.topology import Durability
from kvnode.core.settings import Limits
from kvnode.core.tasks.failures import JobName
from kvnode.core.typed_keys import MEMBER_MARK
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.reserved import HIDDEN_KEY_MARK
from tests.support.core.cluster import SESSION, Cluster
from tests.unit.core import builders

A, B = encode_key("default", b"a"), encode_key("default", b"b")
ALL = JournalFilter(head_of("default"))
ONLY_A = JournalFilter(head_of("default", b"a"))


def topology(feed_s=60, **settings):
    plain = builders.topology(3)
    first = replace(plain.keyspaces[0], name="default", feed_s=feed_s, **settings)
    return replace(plain, keyspaces=(first, replace(first, name="other")))


def start(feed_bytes=1 << 30, **settings):
    return Cluster(topology(**settings), Limits(feed_bytes=feed_bytes), jobs=[JobName.FEED])


def read(cluster, after=0, *, node=1, wanted=ALL, limit=10_000, **fields):
    cluster.sent.clear()
    cluster.receive(2, node, JournalRequest(7, wanted, 0, after, limit, **fields))
    cluster.deliver()
    return next(iter(cluster.messages(JournalResponse)), None)


def keys(response):
    return [entry.key for entry in response.entries]


def put_together(cluster, names, *, ttl_ms=0):
    put = Put(b"v", ttl_ms and cluster.wall_ms + ttl_ms, False)
    cluster.send(*(cluster.write_request(put, name) for name in names), to=1)
    cluster.deliver()


def stored(cluster):
    return {k: v for k, v in cluster[1].stored(Family.META).items() if k.startswith(JOURNAL)}


def test_every_replica_journals_a_write_and_keeps_it_through_a_restart():
    cluster = start()
    cluster.put(A, b"v")
    cluster.restart(1)
    cluster.put(B, b"v")
    states = [state_fingerprint(key, cluster[1].stored()[key], 0) for key in (A, B)]
    for node in cluster.running:
        found = [(e.position, e.key, e.fingerprint) for e in read(cluster, node=node).entries]
        assert found == [(1, A, states[0]), (2, B, states[1])]


def test_a_node_without_a_feed_stores_no_journal_and_refuses_requests():
    cluster = start(feed_s=0)
    put_together(cluster, [A], ttl_ms=100)
    cluster.advance(2)
    assert not stored(cluster)
    assert read(cluster).status is Status.REFUSED_EPOCH


def test_parts_and_sorted_set_indexes_are_not_journaled():
    cluster = start()
    members = [encode_key("default", b"z", MEMBER_MARK + name) for name in (b"zm", b"i1", b"j")]
    put_together(cluster, [*members, encode_key("default", HIDDEN_KEY_MARK + b"part")])
    assert keys(read(cluster)) == members[:1]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [50, 10_000])
def test_the_responses_for_a_shard_return_each_of_its_entries_once(limit):
    cluster, width = start(), DECODED_BYTES // BLOCK_ENTRIES
    names = [encode_key("default", b"%*d" % (width, i)) for i in range(BLOCK_ENTRIES + 9)]
    put_together(cluster, names)
    shard, bits = ALL._replace(shard=1, shards=2), cluster.topology.partition_bits
    found, position = [], 0
    for _ in range(3):
        response = read(cluster, position, wanted=shard, limit=limit)
        assert len(response.entries) <= limit
        assert response.reached - position <= BLOCK_ENTRIES
        found, position = found + keys(response), response.reached
    assert position == response.end
    assert found == [key for key in names if partition_of_key(key, bits) % 2]


@pytest.mark.slow
def test_a_long_journal_is_read_and_trimmed_in_steps():
    cluster = start(feed_s=1)
    for key in [B] * READ_BLOCKS + [A]:
        cluster.put(key, b"v")
    first = read(cluster, wanted=ONLY_A)
    assert (keys(first), first.reached) == ([], READ_BLOCKS)
    assert keys(read(cluster, first.reached, wanted=ONLY_A)) == [A]
    cluster.advance(2.1)
    assert all(key.startswith(STATE) for key in stored(cluster))


@pytest.mark.parametrize("ahead_ms", [120_000, -120_000])
def test_the_serving_side_of_an_even_clock_split_trims_its_journal(ahead_ms):
    cluster = start(feed_s=1)
    cluster.put(A, b"v")
    cluster.disconnect(3)
    cluster.turn(1, PeerClock(2, cluster.wall_ms + ahead_ms, cluster.now))
    assert keys(read(cluster)) == [A]
    cluster.advance(2.1)
    assert all(key.startswith(STATE) for key in stored(cluster))


@pytest.mark.parametrize("durability", Durability)
def test_no_response_or_wake_reveals_an_unsynced_entry(durability):
    cluster = start(durability=durability)
    read(cluster, wake_ms=1_000)
    cluster.hold_sync(1)
    cluster.put(A, b"v")
    assert not cluster.messages(JournalWake)
    assert read(cluster) is None
    cluster.sync(1)
    assert cluster.messages(JournalWake) == [JournalWake(ALL)]
    assert [*map(keys, cluster.messages(JournalResponse))] == [[A]]


def test_only_the_first_matching_entry_wakes_a_subscriber():
    cluster = start()
    other_shard = 1 - partition_of_key(A, cluster.topology.partition_bits) % 2
    for wanted in (ONLY_A, ONLY_A, ONLY_A._replace(shard=other_shard, shards=2)):
        assert read(cluster, wanted=wanted, wake_ms=1_000).will_wake
    put_together(cluster, [B, encode_key("other", b"a")])
    assert not cluster.messages(JournalWake)
    cluster.put(A, b"1")
    cluster.put(A, b"2")
    assert cluster.messages(JournalWake) == [JournalWake(ONLY_A)]


def test_subscriptions_beyond_the_limit_are_declined_until_others_lapse(monkeypatch):
    monkeypatch.setattr(subscriptions, "SUBSCRIPTIONS_MAX", 1)
    cluster = start()
    assert read(cluster, wake_ms=500).will_wake
    assert not read(cluster, wanted=ONLY_A, wake_ms=500).will_wake
    cluster.advance(1)
    assert read(cluster, wanted=ONLY_A, wake_ms=500).will_wake


def test_a_wiped_node_serves_its_journal_under_a_new_id_once_it_has_met_a_peer():
    cluster = start()
    cluster.restart(1, is_wiped=True, is_connected=False)
    assert read(cluster).status is Status.UNPROVEN
    cluster.connect(1)
    cluster.put(A, b"v")
    response = read(cluster, 1)
    assert response.journal_id != 0
    assert keys(response) == [A]
    cluster.restart(1)
    assert read(cluster).journal_id == response.journal_id


def test_a_feed_that_was_off_for_one_run_begins_beyond_the_old_positions():
    cluster = start()
    put_together(cluster, [A], ttl_ms=9_000)
    end = read(cluster).end
    cluster[1].start(topology(feed_s=0), 201)
    assert [*stored(cluster)] == [STATE]
    cluster[1].start(topology(), 301)
    cluster.restart(1)
    assert read(cluster).trimmed > end


def test_a_streamed_copy_is_journaled_only_when_its_write_is_acknowledged():
    cluster = start()
    cluster.hold(lambda _, receiver, message: receiver == 1 and type(message) is ReplicaWrite)
    cluster.put(A, b"v", to=2)
    with cluster[1].editing(A) as replica:
        store_streamed(replica, {A: cluster[2].stored()[A]})
    assert keys(read(cluster)) == []
    write = cluster.held[0]
    cluster.release()
    cluster.receive(*write)  # The repeated write changes nothing, not even the votes.
    assert [(entry.position, entry.key) for entry in read(cluster).entries] == [(2, A)]


@pytest.mark.parametrize("copied_after_s", [1, 3])
def test_the_expiry_of_a_streamed_copy_is_journaled(copied_after_s):
    cluster = start()
    cluster.drops = lambda _, receiver, message: receiver == 3
    put_together(cluster, [A], ttl_ms=1_500)
    cluster.advance(copied_after_s)
    with cluster[3].editing(A) as replica:
        store_streamed(replica, {A: cluster[1].stored()[A]})
    cluster.advance(2)
    assert keys(read(cluster, node=3)) == [A]


@pytest.mark.slow
def test_each_expiry_is_journaled_once_across_restarts():
    cluster = start()
    names = [encode_key("default", b"c", b"%03d" % i) for i in range(TIMER_BATCH + 1)]
    put_together(cluster, names, ttl_ms=1_500)
    written = read(cluster)
    for _ in range(2):
        cluster.restart(1)
        cluster.advance(3)
    expired = read(cluster, written.end)
    assert keys(expired) == names
    assert expired.entries[0].fingerprint != written.entries[0].fingerprint


@pytest.mark.slow
def test_values_that_are_older_than_the_feed_are_journaled_when_they_expire():
    cluster = start(feed_s=0)
    names = [encode_key("default", b"%d" % i) for i in range(BACKFILL_BATCH + 1)]
    put_together(cluster, names, ttl_ms=1_500)
    cluster.install(replace(topology(), epoch=2))
    cluster.advance(1)
    assert keys(read(cluster)) == []
    cluster.advance(2)
    assert keys(read(cluster)) == sorted(names)


def test_each_sibling_that_expires_is_journaled_as_a_new_state():
    cluster = start()
    for node, expires_ms in enumerate((0, cluster.wall_ms + 500, cluster.wall_ms + 2_500), 1):
        cluster.run(cluster.write_request(Put(b"%d" % node, expires_ms, True), A), to=node)
    assert len(cluster[1].record(A).versions) == 3
    end = read(cluster).end
    cluster.advance(2)
    (first,) = read(cluster, end).entries
    cluster.advance(2)
    (second,) = read(cluster, first.position).entries
    assert first.fingerprint != second.fingerprint


def test_the_expiry_of_a_counter_is_journaled():
    cluster = start()
    write_id = (cluster.wall_ms // 60_000 << 37).to_bytes(8) + (1).to_bytes(8)
    cluster.run(
        cluster.write_request(Increment(b"1", cluster.wall_ms + 1_500), A, write_id=write_id)
    )
    (written,) = read(cluster).entries
    cluster.advance(3)
    (expired,) = read(cluster, written.position).entries
    assert expired.fingerprint != written.fingerprint


def test_a_renewed_ttl_is_journaled_at_its_new_expiry_only():
    cluster = start()
    put_together(cluster, [A], ttl_ms=1_500)
    cluster.run(cluster.write_request(Touch(cluster.wall_ms + 4_500), A))
    end = read(cluster).end
    cluster.advance(4)
    assert keys(read(cluster, end)) == []
    cluster.advance(2)
    assert keys(read(cluster, end)) == [A]


@pytest.mark.parametrize("removed_after_s", [0, 2])
def test_a_removal_is_journaled_only_ahead_of_the_expiry_scan(removed_after_s):
    cluster = start()
    put_together(cluster, [A], ttl_ms=500)
    cluster.advance(removed_after_s)
    with cluster[1].editing(A) as replica:
        replica.remove(A, replica.peek(A), is_known_everywhere=True)
    cluster.advance(2)
    assert keys(read(cluster, 1)) == [A]


def test_journals_stay_within_feed_bytes_by_losing_their_oldest_entries():
    cluster, other = start(feed_bytes=1_000), JournalFilter(head_of("other"))
    for name in ("other", "default"):
        for i in range(10):
            cluster.put(encode_key(name, b"%d" % i), b"v")
        cluster.restart(1)
        cluster.advance(2)
    sizes = [len(k + v) for k, v in stored(cluster).items() if not k.startswith(STATE)]
    assert 900 < sum(sizes) <= 1_000
    assert len(read(cluster).entries) == 10
    rest = read(cluster, wanted=other)
    assert [entry.position for entry in rest.entries] == [*range(rest.trimmed + 1, 11)]


@pytest.mark.parametrize("limit", [{"feed_s": 1}, {"feed_bytes": 1_000}])
def test_a_journal_that_grows_in_every_turn_is_trimmed_only_once_a_second(limit):
    cluster, trimmed = start(**limit), set()
    for _ in range(70):
        cluster.now += 50_000
        resumes = [event for node, event in cluster.resumes if node == 1]
        cluster.resumes.clear()
        write = cluster.write_request(Put(b"v", 0, False), A)
        cluster.turn(1, ClientOps(SESSION, (), (write,)), *resumes)
        trimmed.add(cluster[1].replica.journal.keyspaces[b"default"].trimmed)
    assert 2 < len(trimmed) <= 5


def test_the_trimmer_does_not_spin_if_the_store_has_lost_the_blocks_of_a_full_journal():
    cluster = start(feed_bytes=1_000)
    cluster[1].replica.journal.keyspaces[b"default"].size = 1 << 30
    cluster.now += 1_000_000
    cluster.turn(1)
    for _ in range(20):
        if cluster.resumes:
            cluster.step()
    assert not cluster.resumes


def test_requests_beyond_the_limit_are_refused_while_the_others_wait(monkeypatch):
    monkeypatch.setattr(responder, "READS_MAX", 2)
    cluster = start()
    cluster.turn(1, BackgroundRequests(2, [JournalRequest(7, ALL, 0, 0, 10, 0)] * 3))
    statuses = [response.status for response in cluster.messages(JournalResponse)]
    assert statuses == [Status.REFUSED_LOAD, Status.DONE, Status.DONE]
    assert read(cluster).status is Status.DONE
