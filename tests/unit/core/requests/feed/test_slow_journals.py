"""The change feed treats a member whose journal keeps arriving late like one that is down."""

from kvnode.core.messages.journal import JournalResponse
from kvnode.core.requests.feed.cursor import decode_cursor
from tests.support.core.feed import Consumer, feed_cluster, key, values

SLOW = 3


def call_with_slow_member(consumer):
    """Run a call while SLOW responds after 0.2 s. Return its changes, and whether it waited."""
    cluster = consumer.cluster
    cluster.hold(lambda sender, _, message: sender == SLOW and type(message) is JournalResponse)
    consumer.send(to=1)
    has_waited = not cluster.changes
    cluster.advance(0.2)
    cluster.release()
    page = consumer.take()
    assert page.caught_up
    return values(page.changes), has_waited


def consumer_with_straggler(**settings):
    consumer = Consumer(feed_cluster(3, **settings))
    for _ in range(3):
        call_with_slow_member(consumer)
    assert SLOW in consumer.cluster[1].node.coordinator.stragglers
    return consumer


def test_a_call_delivers_every_write_without_waiting_for_a_straggler():
    consumer = consumer_with_straggler()
    cluster = consumer.cluster
    cluster.disconnect(1, 2, 3)
    assert sorted(cluster.put(key(b"k"), b"v", to=2).acked) == [2, SLOW]
    cluster.heal()
    for _ in range(3):  # A new connection begins without a score.
        call_with_slow_member(Consumer(cluster))
    assert call_with_slow_member(consumer) == ([(b"k", b"v")], False)


def test_a_stragglers_journal_is_read_later_and_becomes_no_gap():
    consumer = consumer_with_straggler()
    cluster = consumer.cluster
    cluster.put(key(b"k"), b"v")
    assert call_with_slow_member(consumer) == ([(b"k", b"v")], False)
    cluster.advance(3)
    assert call_with_slow_member(consumer) == ([], True)
    cursor = decode_cursor(consumer.cursor)
    assert (cursor.places[SLOW].position, cursor.gaps) == (cluster[SLOW].replica.journal.end, {})
    assert call_with_slow_member(consumer) == ([], False)


def test_a_call_waits_for_a_straggler_while_another_member_is_down():
    consumer = consumer_with_straggler()
    consumer.cluster.stop(2)
    assert call_with_slow_member(consumer) == ([], True)


def test_a_call_waits_for_a_straggler_that_may_have_the_only_entry_of_a_write():
    consumer = consumer_with_straggler(w=1, r=3)
    assert call_with_slow_member(consumer) == ([], True)
