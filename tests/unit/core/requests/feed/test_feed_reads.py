"""The states that the change feed delivers when replicas differ, move, or hold proposals."""

import random
from dataclasses import replace

import pytest

from kvnode.core.messages.events import ErrorCode, Failure, ReplicaRead, ReplicaWrite, WriteKind
from kvnode.core.messages.feed import ChangeKind
from kvnode.core.requests.feed.page import DECIDED_MAX
from kvnode.core.ring.topology import Resolve, Transfer, TransferStage
from kvnode.core.tasks.failures import JobName
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.conditional import Action, Condition, Verdict
from tests.support.core.cluster import Cluster, nothing
from tests.support.core.conditional import PARTITION, attempt, call, purge, result_of
from tests.support.core.feed import Consumer, feed_cluster, key, values
from tests.unit.core.builders import KEY

pytestmark = pytest.mark.slow


def writes(sender, receiver, message):
    return isinstance(message, ReplicaWrite)


def store_only_on(cluster, number, write):
    cluster.drops = writes
    cluster.run(write, to=number)
    cluster.drops = nothing


def copies(cluster):
    return {number for number in cluster.hosts if KEY in cluster[number].stored()}


def begin_move(cluster):
    """Start to move the key from the first two of its replicas. Return the two pending ones."""
    pending = [number for number in cluster.hosts if number not in cluster.replicas()]
    transfer = Transfer(PARTITION, (*pending, cluster.replicas()[2]), TransferStage.FILLING, 2)
    cluster.install(replace(cluster.topology, epoch=2, transfers=(transfer,)))
    return pending


def skew(cluster, number, ahead_ms):
    turn = cluster[number].turn
    cluster[number].turn = lambda *events, now, wall_ms: turn(
        *events, now=now, wall_ms=wall_ms + ahead_ms
    )


@pytest.mark.parametrize("source", [1, 2, 3])
def test_a_write_on_one_replica_is_delivered_only_once_a_quorum_has_it(source):
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    store_only_on(cluster, source, cluster.write_request(Put(b"v"), w=1))
    cluster.drops = writes
    failure = consumer.page()
    assert failure.code is ErrorCode.UNAVAILABLE
    assert f"partition {PARTITION}" in failure.message
    cluster.drops = nothing
    assert values(consumer.catch_up()) == [(b"k", b"v")]
    assert len(copies(cluster)) >= 2
    assert consumer.catch_up() == []


def test_a_page_ends_before_a_key_that_cannot_be_read():
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    for name in (b"a", b"k", b"z"):
        cluster.put(key(name), b"v")
    cluster.drops = lambda _s, _r, message: isinstance(message, ReplicaRead) and message.key == KEY
    page = consumer.page()
    assert (values(page.changes), page.caught_up) == ([(b"a", b"v")], False)
    cluster.drops = nothing
    assert values(consumer.catch_up()) == [(b"k", b"v"), (b"z", b"v")]


def test_a_write_that_overtakes_the_repair_waits_for_the_next_page():
    cluster = feed_cluster()
    consumer = Consumer(cluster)
    store_only_on(cluster, 1, cluster.write_request(Put(b"first"), w=1))
    cluster.hold(lambda _s, _r, m: isinstance(m, ReplicaWrite) and m.kind is WriteKind.REPAIR)
    consumer.send()
    store_only_on(cluster, cluster.held[-1].receiver, cluster.write_request(Put(b"second"), w=1))
    cluster.release()
    assert values(consumer.take().changes) == [(b"k", b"first")]
    assert values(consumer.catch_up()) == [(b"k", b"second")]


def test_a_moving_key_needs_a_quorum_of_both_preference_lists():
    cluster = feed_cluster(5)
    cluster.put(KEY, b"v")
    consumer = Consumer(cluster, snapshot=True)
    pending = begin_move(cluster)
    cluster.stop(*pending)
    assert consumer.page().code is ErrorCode.UNAVAILABLE
    cluster.restart(pending[0])
    assert values(consumer.page().changes) == [(b"k", b"v")]
    assert pending[0] in copies(cluster)


def test_siblings_are_delivered_together():
    cluster = feed_cluster(resolve=Resolve.SIBLINGS)
    consumer = Consumer(cluster)
    for number in (1, 2, 3):
        store_only_on(cluster, number, cluster.write_request(Put(b"%d" % number, 0, True), w=1))
    [change] = consumer.page().changes
    assert sorted(each.value for each in change.state.detail.siblings) == [b"1", b"2", b"3"]


def test_a_hint_with_a_timestamp_from_hours_ago_is_delivered_after_its_handoff():
    cluster = Cluster(feed_cluster(5).topology, jobs=[JobName.FEED, JobName.HANDOFF])
    replicas = cluster.replicas()
    skew(cluster, replicas[0], -20_000)
    consumer = Consumer(cluster)
    cluster.stop(*replicas)
    stamp = timestamp(cluster.wall_ms - 3 * 3_600_000)
    assert not isinstance(
        cluster.put(KEY, b"late", to=cluster.running[0], timestamp=stamp), Failure
    )
    cluster.hold(lambda _s, _r, m: isinstance(m, ReplicaWrite) and m.key == KEY)
    for number in replicas:
        cluster.restart(number)
    cluster.put(key(b"newer"), b"v")
    assert values(consumer.catch_up()) == [(b"newer", b"v")]
    cluster.release()
    cluster.advance(5)
    assert values(consumer.catch_up()) == [(b"k", b"late")]


def test_an_expired_value_does_not_return_at_a_node_whose_clock_is_behind():
    cluster = feed_cluster()
    skew(cluster, 3, 20_000)
    consumer = Consumer(cluster)
    expires_ms = cluster.wall_ms + 10_000
    cluster.run(cluster.write_request(Put(b"v", expires_ms)), to=1)
    assert [change.kind for change in consumer.catch_up(to=3)] == [ChangeKind.EXPIRED]
    cluster.stop(3)
    cluster.run(cluster.write_request(Put(b"v", expires_ms)), to=1)
    assert [change.kind for change in consumer.catch_up(to=1)] == [ChangeKind.EXPIRED]


@pytest.mark.parametrize("snapshot", [False, True])
def test_a_proposal_is_delivered_only_if_paxos_decides_for_it(snapshot):
    cluster = feed_cluster()
    first, second, _ = cluster.replicas()
    consumer = Consumer(cluster, snapshot=snapshot)
    store_only_on(cluster, first, attempt(cluster, Action.PUT, Condition.ABSENT, b"failed"))
    cluster.stop(first)
    # The rival has found the key absent under a higher ballot, and only it holds its proposal.
    cluster.hold(lambda _s, _r, m: isinstance(m, ReplicaWrite) and m.kind is WriteKind.PROPOSAL)
    rival = attempt(cluster, Action.PUT, Condition.ABSENT, b"won")
    cluster.run(rival, to=second)
    cluster.restart(first)
    cluster.disconnect(first, second)
    cluster.hold(lambda _s, _r, m: isinstance(m, ReplicaRead) and bool(m.ballot))
    consumer.send(to=first)
    assert cluster.changes == []
    cluster.release()
    cluster.advance(0.1)
    assert result_of(cluster, rival).verdict is Verdict.WON
    assert {*values([*consumer.take().changes, *consumer.catch_up()])} == {(b"k", b"won")}


def test_the_feed_comes_to_rest_although_each_paxos_read_of_a_moving_key_writes_it_back():
    cluster = feed_cluster(5)
    consumer = Consumer(cluster)
    for number in range(DECIDED_MAX + 1):
        call(cluster, Action.PUT, Condition.ABSENT, b"v", key=key(b"k", b"%d" % number))
    begin_move(cluster)
    assert [len(consumer.catch_up()) for _ in range(4)] == [DECIDED_MAX + 1, 1, 0, 0]


def test_a_crashing_projection_applies_each_event_of_competing_appenders_once():
    cluster, chance = feed_cluster(), random.Random(1)
    consumer, appended, applied = Consumer(cluster, limit=2), [], []

    def project(changes):
        for name, value in values(changes):
            if int(name) == len(applied):
                applied.append(value)
            assert applied[int(name)] == value

    for number in range(12):
        entry = key(b"account", b"%04d" % number)
        rivals = {
            node: attempt(cluster, Action.PUT, Condition.ABSENT, b"%d" % node, key=entry)
            for node in chance.sample(cluster.running, 2)
        }
        for node, write in rivals.items():
            cluster.send(write, to=node)
        saved = consumer.cursor
        project(consumer.page(to=chance.choice(cluster.running)).changes)
        if chance.random() < 0.5:
            consumer.cursor = saved
        [winner] = [n for n, w in rivals.items() if result_of(cluster, w).verdict is Verdict.WON]
        appended.append(b"%d" % winner)
    project(consumer.catch_up())
    assert applied == appended


def expiries(consumer, **fields):
    return [(change.kind, change.state.expires_ms) for change in consumer.catch_up(**fields)]


@pytest.mark.parametrize("was_typed", [False, True])
@pytest.mark.parametrize("ahead_ms", [0, 20_000])
def test_a_conditional_write_is_reported_as_expired_after_a_paxos_read(ahead_ms, was_typed):
    cluster = feed_cluster()
    if was_typed:
        header = Header().create(KeyType.HASH, timestamp(cluster.wall_ms), cluster.wall_ms)
        cluster.run(cluster.write_request(Join.of(COUNTER, COUNTER.empty._replace(header=header))))
        cluster.run(cluster.write_request(Delete()))
    consumers, expires_ms = [Consumer(cluster), Consumer(cluster)], cluster.wall_ms + 500
    call(cluster, Action.PUT, Condition.ABSENT, b"v", ttl_ms=500)
    proposer, other, _ = cluster.replicas()
    skew(cluster, proposer, ahead_ms)
    if not ahead_ms:
        cluster.advance(2)
    assert call(cluster, Action.READ, to=proposer).value is None
    # An increment that meets the tombstone does not expire with it.
    assert COUNTER.state_of(cluster[proposer].record().versions).base.expires_ms == 0
    for consumer in consumers:
        assert expiries(consumer, to=other) == [(ChangeKind.EXPIRED, expires_ms)]
    call(cluster, Action.PUT, Condition.ABSENT, b"v", ttl_ms=500)
    call(cluster, Action.DELETE, Condition.PRESENT)
    cluster.advance(2)
    assert expiries(consumers[0]) == [(ChangeKind.DELETE, 0)]


@pytest.mark.parametrize("history", ["plain", "conditional", "unscanned", "deleted"])
def test_a_reaped_key_is_reported_as_expired_unless_it_was_deleted(history):
    cluster = feed_cluster()
    consumer, expires_ms = Consumer(cluster), cluster.wall_ms + 200
    cluster.run(cluster.write_request(Put(b"v", expires_ms)))
    cluster.advance(0.3 if history == "unscanned" else 2)
    if history == "conditional":
        call(cluster, Action.READ)
    if history == "deleted":
        cluster.put(KEY, b"again")
        cluster.run(cluster.write_request(Delete()))
    for number in cluster.running:
        purge(cluster, number)
    cluster.advance(2)
    assert not copies(cluster)
    expected = (ChangeKind.DELETE, 0) if history == "deleted" else (ChangeKind.EXPIRED, expires_ms)
    assert expiries(consumer) == [expected]


@pytest.mark.parametrize("down", [1, 2, 3])
def test_an_expiry_is_delivered_once_although_a_replica_is_down_and_returns(down):
    cluster = feed_cluster()
    consumer, expires_ms = Consumer(cluster), cluster.wall_ms + 500
    cluster.run(cluster.write_request(Put(b"v", expires_ms)))
    assert expiries(consumer) == [(ChangeKind.PUT, expires_ms)]
    cluster.stop(down)
    cluster.advance(2)
    assert expiries(consumer) == [(ChangeKind.EXPIRED, expires_ms)]
    cluster.restart(down)
    cluster.advance(2)
    assert expiries(consumer) == []
