"""Calls of the change feed: pages, snapshots, waiting, and cursors that expire."""

from dataclasses import replace

import pytest

from kvnode.core.constants import PAGE_BYTES
from kvnode.core.messages.events import ErrorCode, ReplicaRead
from kvnode.core.messages.feed import ChangeKind, ChangesAbandoned
from kvnode.core.messages.journal import JournalRequest
from kvnode.core.requests.feed.cursor import Cursor, Gap, Place, decode_cursor, encode_cursor
from kvnode.core.requests.feed.key_reads import FIRST_READS, READS_MAX
from kvnode.core.requests.feed.page import RECENT_MAX
from kvnode.core.ring.changes import AlterKeyspace, FlushKeyspaces, changed
from kvnode.core.ring.topology import JournalEnd
from kvnode.core.typed_keys import MEMBER_MARK, KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.reserved import HIDDEN_KEY_MARK
from tests.support.core.cluster import SESSION
from tests.support.core.feed import Consumer, feed_cluster, key, values
from tests.unit.core.builders import KEY


def fill(cluster, count, value=b"v"):
    items = [(b"k%03d" % number, value) for number in range(count)]
    for name, _ in items:
        cluster.put(key(name), value)
    return items


def kinds(changes):
    return [change.kind for change in changes]


@pytest.mark.parametrize("members", [1, 5])
def test_the_cursor_of_an_empty_feed_delivers_each_later_state_once_at_any_node(members):
    cluster = feed_cluster(members, **({"n": 1, "r": 1, "w": 1} if members == 1 else {}))
    consumer = Consumer(cluster)
    assert consumer.catch_up() == []
    cluster.put(KEY, b"old")
    cluster.put(KEY, b"new")
    assert values(consumer.catch_up(to=members)) == [(b"k", b"new")]
    cluster.run(cluster.write_request(Delete()))
    assert kinds(consumer.catch_up()) == [ChangeKind.DELETE]
    cluster.run(cluster.write_request(Put(b"v", cluster.wall_ms + 500)))
    assert kinds(consumer.catch_up()) == [ChangeKind.PUT]
    cluster.advance(3)
    assert kinds(consumer.catch_up()) == [ChangeKind.EXPIRED]
    assert consumer.catch_up() == []


def test_caught_up_never_precedes_an_event():
    cluster = feed_cluster(5)
    consumer = Consumer(cluster, limit=1)
    items = fill(cluster, 12)
    pages = [consumer.page() for _ in items]
    assert [page.caught_up for page in pages] == [False] * 11 + [True]
    assert sorted(values(page.changes[0] for page in pages)) == items


@pytest.mark.slow
def test_a_page_reads_each_key_from_one_quorum_in_few_batches():
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    items, batches = fill(cluster, FIRST_READS + READS_MAX + 3), []
    cluster.on_turn = lambda _, turn: batches.append(
        sum(isinstance(m, ReplicaRead) for box in turn.out.peers.values() for m in box)
    )
    assert values(consumer.page().changes) == items
    assert [*filter(None, batches)] == [2 * FIRST_READS, 2 * READS_MAX, 2 * 3]
    assert len(decode_cursor(consumer.cursor).recent) == RECENT_MAX


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.slow
def test_a_page_is_limited_in_bytes(snapshot):
    cluster = feed_cluster()
    consumer = Consumer(cluster, snapshot=snapshot)
    items = fill(cluster, 6, bytes(PAGE_BYTES // 4))
    first, second = consumer.page().changes, consumer.page().changes
    assert len(first) == 4
    assert sorted(values(first + second)) == items


def test_the_shards_of_a_snapshot_deliver_every_key_once_and_then_changes():
    cluster = feed_cluster(4)
    items = fill(cluster, 30)
    cluster.run(cluster.write_request(Delete(), key(items.pop()[0])))
    cluster.put(key(b"collection", b"entry"), b"e")
    cluster.put(key(HIDDEN_KEY_MARK + b"part"), b"hidden")
    consumers = [Consumer(cluster, snapshot=True, shard=(i, 3), limit=4) for i in range(3)]
    assert all(each.first.in_snapshot for each in consumers)
    found = [change for each in consumers for change in each.catch_up()]
    assert sorted(values(found)) == [(b"entry", b"e"), *items]
    cluster.put(KEY, b"later")
    assert values(c for each in consumers for c in each.catch_up()) == [(b"k", b"later")]


def test_a_member_is_reported_as_the_state_of_its_typed_key():
    cluster = feed_cluster()
    header = Header().create(KeyType.HASH, timestamp(cluster.wall_ms), cluster.wall_ms)
    cluster.run(cluster.write_request(Join.of(COUNTER, COUNTER.empty._replace(header=header))))
    consumer, member = Consumer(cluster, limit=1), key(b"k", MEMBER_MARK + b"hfield")
    cluster.put(member, b"v")
    for each in (consumer, Consumer(cluster, snapshot=True)):
        [change] = each.catch_up()
        assert (change.key, change.kind, change.key_type) == (KEY, ChangeKind.CHANGED, KeyType.HASH)
    cluster.put(KEY, b"plain")
    consumer.catch_up()
    cluster.run(cluster.write_request(Delete(), member))
    assert values(consumer.catch_up()) == [(b"k", b"plain")]


def test_a_waiting_call_does_not_poll_and_is_woken_by_a_matching_write():
    cluster = feed_cluster()
    consumer = Consumer(cluster, prefix=b"k")
    consumer.send(wait_s=10)
    cluster.sent.clear()
    cluster.put(key(b"other"), b"v")
    cluster.advance(1.5)
    assert (cluster.messages(JournalRequest), cluster.changes) == ([], [])
    cluster.put(KEY, b"v")
    assert values(consumer.take().changes) == [(b"k", b"v")]


def test_an_abandoned_call_stops_waiting():
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    consumer.send(wait_s=10)
    cluster.turn(1, ChangesAbandoned(SESSION, 7))
    assert consumer.take().changes == ()
    assert cluster[1].node.feed.due_at is None


@pytest.mark.slow
def test_an_idle_prefix_keeps_its_cursor_while_the_cursor_of_an_absent_consumer_expires():
    cluster = feed_cluster(feed_s=5)
    idle, absent = Consumer(cluster, prefix=b"idle"), Consumer(cluster)
    idle.send(wait_s=20)
    for _ in range(21):
        cluster.put(KEY, b"busy")
        cluster.advance(1)
    assert idle.take().caught_up
    cluster.put(key(b"idle"), b"v")
    assert values(idle.catch_up()) == [(b"idle", b"v")]
    absent.send(wait_s=20)
    failure = absent.take()
    assert (failure.code, failure.retry_after_ms) == (ErrorCode.CURSOR_EXPIRED, 0)
    assert "n2 has discarded unread changes" in failure.message


@pytest.mark.parametrize(("w", "lost"), [(2, (2, 3)), (1, (3,))])
def test_a_cursor_expires_once_w_journals_are_lost(w, lost):
    cluster = feed_cluster(w=w)
    consumer = Consumer(cluster)
    for number in lost:
        cluster.restart(number, is_wiped=True)
    failure = consumer.page()
    assert failure.code is ErrorCode.CURSOR_EXPIRED
    assert "n3 has lost its journal" in failure.message


def test_a_gap_counts_as_a_missing_member_until_all_journals_have_been_read():
    cluster = feed_cluster(5)
    consumer = Consumer(cluster)
    cluster.restart(2, is_wiped=True)
    cluster.stop(3)
    failure = consumer.page()
    assert failure.code is ErrorCode.UNAVAILABLE
    assert failure.message.endswith("n2 has lost its journal, n3 does not respond")
    cluster.restart(3)
    assert consumer.page().caught_up
    cluster.stop(3)
    assert consumer.page().caught_up
    assert Consumer(cluster).page().caught_up
    cluster.stop(4)
    assert Consumer(cluster).first.code is ErrorCode.UNAVAILABLE


@pytest.mark.parametrize("end", [0, 1])
def test_members_that_came_and_went_expire_a_cursor_only_if_they_had_entries(end):
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    departed = (JournalEnd(4, 0, end), JournalEnd(5, 0, end))
    cluster.install(replace(cluster.topology, epoch=9, next_number=6, departed=departed))
    page = consumer.page()
    assert "member 5 was removed" in page.message if end else page.caught_up


def test_a_node_with_an_older_topology_than_the_cursor_does_not_serve_it():
    cluster = feed_cluster()
    cluster.install(replace(cluster.topology, epoch=9), 1)
    assert Consumer(cluster).page(to=2).code is ErrorCode.UNAVAILABLE


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (FlushKeyspaces(("default",)), "was flushed"),
        (AlterKeyspace("default", {"feed_s": 0}), "was turned off"),
    ],
)
def test_the_end_of_a_feed_ends_a_waiting_call(change, cause):
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    consumer.send(wait_s=10)
    cluster.install(changed(cluster.topology, [change], b"change"))
    failure = consumer.take()
    assert failure.code is ErrorCode.CURSOR_EXPIRED
    assert cause in failure.message


def test_a_keyspace_without_a_feed_names_the_command_that_turns_it_on():
    assert "keyspace alter default --feed" in Consumer(feed_cluster(feed_s=0)).first.message


def test_a_cursor_survives_its_encoding_and_a_truncated_one_is_refused():
    cursor = Cursor(1, 2, 3, 4, 5, 6, {1: Place(7, 8)}, {2: Gap.LOST}, (9,), ((10, 11),), b"at")
    assert decode_cursor(encode_cursor(cursor)) == cursor
    consumer = Consumer(feed_cluster())
    whole = consumer.cursor
    for length in range(1, len(whole)):
        consumer.cursor = whole[:length]
        assert consumer.page().code is ErrorCode.INVALID_REQUEST


@pytest.mark.slow
def test_a_delete_at_the_trimmed_position_is_delivered_or_expires_the_cursor():
    cluster = feed_cluster(feed_s=5)
    cluster.put(KEY, b"v")
    prompt, late = Consumer(cluster), Consumer(cluster)
    journals = [cluster[n].node.replica.journal.keyspaces[b"default"] for n in cluster.running]
    cluster.advance(4)
    cluster.run(cluster.write_request(Delete()))
    cluster.advance(3)
    assert {(each.trimmed, each.last) for each in journals} == {(1, 2)}
    assert kinds(prompt.catch_up()) == [ChangeKind.DELETE]
    cluster.advance(4)
    assert {each.trimmed for each in journals} == {2}
    assert prompt.catch_up() == []
    assert late.page().code is ErrorCode.CURSOR_EXPIRED


@pytest.mark.slow
@pytest.mark.parametrize("has_cursor", [False, True])
@pytest.mark.parametrize(("dead", "named"), [((4, 5), (4, 5)), ((5,), (2, 5))])
def test_a_late_member_is_named_only_if_the_dead_ones_do_not_explain_the_failure(
    has_cursor, dead, named
):
    cluster = feed_cluster(5)
    consumer = Consumer(cluster)
    consumer.cursor = consumer.cursor if has_cursor else b""
    cluster.stop(*dead)
    cluster.drops = lambda _s, receiver, m: receiver == 2 and isinstance(m, JournalRequest)
    causes = ", ".join(f"n{number} does not respond" for number in named)
    assert consumer.page().message == f"the feed cannot read enough journals: {causes}"
