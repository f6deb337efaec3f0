"""The work of a consumer that is behind, and snapshots that outlast the retention."""

import pytest

from kvnode.core.constants import PAGE_BYTES
from kvnode.core.jobs.journal import look_ahead, responder
from kvnode.core.messages.events import ErrorCode, ReplicaRead
from kvnode.core.requests.feed.cursor import decode_cursor
from kvnode.core.writes.put import Delete, Put
from tests.support.core.conditional import purge
from tests.support.core.feed import Consumer, feed_cluster, key, values
from tests.unit.core.builders import KEY

pytestmark = pytest.mark.slow


def overwrite(cluster, keys, times, *, together=1):
    """Write each key this many times, and return the last states."""
    names = [b"k%03d" % number for number in range(keys)]
    for value in range(times):
        for start in range(0, keys, together):
            cluster.now += 1_000
            some = map(key, names[start : start + together])
            writes = [cluster.write_request(Put(b"%d" % value), each) for each in some]
            cluster.send(*writes, to=cluster.running[0])
            cluster.deliver()
    return [(name, b"%d" % (times - 1)) for name in names]


@pytest.mark.long
def test_300_keys_that_were_written_20_times_cause_300_changes_and_reads():
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    items = overwrite(cluster, 300, 20, together=50)
    cluster.sent.clear()
    assert sorted(values(consumer.catch_up())) == items
    assert 300 <= len(cluster.messages(ReplicaRead)) <= 2 * 300


@pytest.mark.parametrize("fault", ["none", "down", "wiped", "restarted"])
def test_a_backlog_of_many_responses_delivers_each_key_once_despite_a_fault(fault, monkeypatch):
    monkeypatch.setattr(responder, "READ_BLOCKS", 8)
    cluster = feed_cluster(5)
    consumer = Consumer(cluster, limit=3)
    items = overwrite(cluster, 20, responder.LOOK_AHEAD_SCANS + 2)
    changes = [*consumer.page().changes]
    if fault == "down":
        cluster.stop(2)
    elif fault != "none":
        cluster.restart(2, is_wiped=fault == "wiped")
    changes += consumer.catch_up(to=3)
    assert sorted(values(changes)) == items


def test_a_backlog_with_more_keys_than_a_look_ahead_holds_delivers_each_once(monkeypatch):
    monkeypatch.setattr(responder, "READ_BLOCKS", 8)
    monkeypatch.setattr(look_ahead, "INDEXED_KEYS", 16)
    cluster = feed_cluster()
    consumer = Consumer(cluster, limit=5)
    items = overwrite(cluster, 40, 5)
    assert sorted(values(consumer.catch_up())) == items


def test_a_key_that_was_deleted_and_reaped_after_many_writes_is_read_once(monkeypatch):
    monkeypatch.setattr(responder, "READ_BLOCKS", 4)
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    for _ in range(20):
        cluster.put(KEY, b"v")
    cluster.run(cluster.write_request(Delete()))
    for number in cluster.running:
        purge(cluster, number)
    assert values(consumer.catch_up()) == [(b"k", None)]


@pytest.mark.parametrize("busy", [0, 1, 3])
def test_a_snapshot_that_outlasts_the_retention_succeeds(busy):
    cluster, view = feed_cluster(feed_s=2), {}
    store = dict(overwrite(cluster, 30, 1))
    consumer, began_ms = Consumer(cluster, snapshot=True, limit=4), cluster.wall_ms
    for number in range(40):
        for offset in range(busy):
            name = b"k%03d" % ((7 * number + offset) % 30)
            store[name] = None if number % 3 == 0 else b"new %d" % number
            write = Put(store[name]) if store[name] else Delete()
            cluster.run(cluster.write_request(write, key(name)))
        cluster.advance(1)
        page = consumer.page(to=number % 3 + 1)
        assert len(dict(values(page.changes))) == len(page.changes) <= 4
        assert not (page.in_snapshot and page.caught_up)
        view.update(values(page.changes))
        if page.caught_up:
            break
    assert page.caught_up
    assert cluster.wall_ms - began_ms > 6_000
    assert {name: view.get(name) for name in store} == store


def test_a_snapshot_outlasts_the_retention_while_only_another_prefix_is_busy(monkeypatch):
    monkeypatch.setattr(responder, "READ_BLOCKS", 2)
    cluster = feed_cluster(feed_s=2)
    items = overwrite(cluster, 8, 1)
    consumer, changes = Consumer(cluster, snapshot=True, prefix=b"k", limit=1), []
    for _ in items:
        for _ in range(10):
            cluster.put(key(b"other"), b"v")
        cluster.advance(1)
        changes += consumer.page().changes
    assert sorted(values(changes + consumer.catch_up())) == items


def test_a_snapshot_whose_consumer_was_away_too_long_fails_at_its_next_page():
    cluster = feed_cluster(feed_s=2)
    overwrite(cluster, 10, 1)
    consumer = Consumer(cluster, snapshot=True, limit=1)
    consumer.page()
    cluster.put(KEY, b"missed")
    cluster.advance(5)
    assert consumer.page().code is ErrorCode.CURSOR_EXPIRED
    assert decode_cursor(consumer.cursor).snapshot


def test_changes_and_scanned_keys_share_the_bytes_of_a_page():
    cluster, value = feed_cluster(feed_s=4), bytes(PAGE_BYTES // 4)
    for number in range(6):
        cluster.put(key(b"old%d" % number), value)
    consumer = Consumer(cluster, snapshot=True)
    for name in (b"a", b"b"):
        cluster.put(key(name), value)
    cluster.advance(2)
    names = [name for name, _ in values(consumer.page().changes)]
    assert (names[:2], len({*names})) == ([b"a", b"b"], 4)
