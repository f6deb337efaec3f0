"""Every expiry is found once, whatever becomes of its key, and no other is found."""

import pytest

from kvnode.core.requests.feed.expiries import ExpiryTally
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvproto.formats.conditional import Action, Condition
from kvproto.policy.counter_writers import first_writer_id
from tests.support.core.conditional import call
from tests.support.core.feed import Consumer, feed_cluster
from tests.unit.core.builders import KEY

pytestmark = pytest.mark.slow
KINDS = pytest.mark.parametrize("kind", ["string", "conditional", "counter", "hash"])


class Listener:
    """Collects the times of the expiries that a tally confirms."""

    def __init__(self, cluster):
        self._consumer, self._tally = Consumer(cluster, reports_expiries=True), ExpiryTally()
        self._times = []

    def times(self):
        while True:
            page = self._consumer.page()
            found = self._tally.add(page, self._consumer.cluster.topology, None)
            self._times += [expired_ms for _, expired_ms in found]
            if page.caught_up:
                return self._times


def create(cluster, kind, ttl_ms):
    """Give KEY a value with a TTL, and return its expiry time."""
    to, now_ms = cluster.running[0], cluster.wall_ms
    expires_ms, more = now_ms + ttl_ms, {}
    if kind == "conditional":
        call(cluster, Action.PUT, Condition.ABSENT, b"v", ttl_ms=ttl_ms, to=to)
        return expires_ms
    operation = Put(b"v", expires_ms)
    if kind == "counter":
        operation = Increment(b"1", expires_ms)
        more = {
            "write_id": (first_writer_id(now_ms + 60_000) + now_ms % 10**6).to_bytes(8)
            + (1).to_bytes(8)
        }
    elif kind == "hash":
        old = COUNTER.state_of(cluster[to].record().versions).header or Header()
        header = old.create(KeyType.HASH, timestamp(now_ms), now_ms, expires_ms)
        operation = Join.of(COUNTER, CounterState(header=header))
    cluster.run(cluster.write_request(operation, **more), to=to)
    return expires_ms


@KINDS
@pytest.mark.parametrize("is_one_down", [False, True])
@pytest.mark.parametrize("is_prompt", [False, True])
def test_a_key_that_is_recreated_at_once_has_each_of_its_expiries(kind, is_one_down, is_prompt):
    cluster = feed_cluster()
    listener, expected = Listener(cluster), []
    if is_one_down:
        cluster.stop(3)
    for _ in range(20):
        expected.append(create(cluster, kind, 100))
        cluster.advance(0.11)
        if is_prompt:
            listener.times()
    cluster.advance(2)
    assert listener.times() == expected


@KINDS
@pytest.mark.parametrize("operation", [Put(b"new"), Delete()], ids=["put", "delete"])
@pytest.mark.parametrize("after_s", [0.09, 0.11, 1.5])
def test_a_replaced_key_has_an_expiry_only_if_that_came_first(kind, operation, after_s):
    cluster = feed_cluster()
    listener, expires_ms = Listener(cluster), create(cluster, kind, 100)
    cluster.advance(after_s)
    cluster.run(cluster.write_request(operation))
    cluster.advance(2)
    assert listener.times() == ([expires_ms] if after_s > 0.1 else [])


def test_a_replica_that_missed_a_renewal_causes_no_expiry():
    cluster = feed_cluster()
    listener = Listener(cluster)
    create(cluster, "string", 500)
    cluster.disconnect(3)
    for _ in range(8):
        create(cluster, "string", 500)
        cluster.advance(0.3)
    cluster.connect(3)
    cluster.put(KEY, b"lasting")
    cluster.advance(2)
    assert listener.times() == []


def test_expiries_that_are_replaced_within_one_turn_are_all_found():
    cluster = feed_cluster(1, n=1, r=1, w=1)
    listener, times = Listener(cluster), [cluster.wall_ms + ttl_ms for ttl_ms in (1, 2, 3)]
    cluster.advance(0.01)
    cluster.send(*(cluster.write_request(Put(b"v", each)) for each in (*times, 0)))
    cluster.deliver()
    assert listener.times() == times
