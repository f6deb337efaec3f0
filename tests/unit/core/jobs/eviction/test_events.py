"""Each eviction of a live key is reported once, and no other delete of the evictor is."""

import pytest

from kvnode.core.messages.events import ReplicaWrite
from kvnode.core.writes.put import Put
from kvproto.formats.conditional import Action, Condition
from tests.support.core.conditional import call
from tests.unit.core.jobs.eviction.caches import (
    KEY,
    VALUE,
    cache,
    create_hash,
    figures,
    finish,
    has,
    increment,
    key,
    lower_limit,
    upload,
)

pytestmark = pytest.mark.slow
CREATE = {
    "string": lambda cluster: cluster.put(KEY, VALUE),
    "conditional": lambda cluster: call(cluster, Action.PUT, Condition.ABSENT, VALUE, key=KEY),
    "counter": lambda cluster: increment(cluster, KEY),
    "hash": lambda cluster: create_hash(cluster, range(5)),
    "large": lambda cluster: cluster.put(KEY, upload(cluster)),
}


def watch(cluster):
    evicted = []
    cluster.on_turn = lambda _, turn: evicted.extend(turn.out.evicted)
    return evicted


@pytest.mark.parametrize("kind", CREATE)
@pytest.mark.parametrize("is_leader_down", [False, True])
def test_an_eviction_is_reported_once(kind, is_leader_down):
    cluster = cache()
    evicted = watch(cluster)
    CREATE[kind](cluster)
    if is_leader_down:
        cluster.stop(cluster.replicas(KEY)[0])
    lower_limit(cluster)
    cluster.advance(6)
    assert not has(cluster, KEY)
    assert evicted == [KEY]


@pytest.mark.parametrize("kind", ["hash", "large"])
@pytest.mark.parametrize("end", ["delete", "put", "expiry"])
def test_the_removal_of_dead_data_is_no_eviction(kind, end):
    cluster = cache()
    evicted = watch(cluster)
    CREATE[kind](cluster)
    finish(cluster, end)
    lower_limit(cluster, 50)
    cluster.advance(6)
    assert evicted == []


def test_an_eviction_whose_delete_times_out_is_reported_once():
    cluster = cache()
    evicted = watch(cluster)
    cluster.put(KEY, VALUE)
    cluster.hold(lambda _s, _r, message: type(message) is ReplicaWrite)
    lower_limit(cluster, 1, leader := cluster.replicas(KEY)[0])
    cluster.advance(7)
    cluster.release()
    cluster.advance(3)
    assert evicted == [KEY]
    assert figures(cluster, "evictions")[leader - 1] == 1


def test_a_value_that_expires_during_its_eviction_is_not_reported():
    cluster = cache()
    evicted = watch(cluster)
    cluster.run(cluster.write_request(Put(VALUE, cluster.wall_ms + 500), key(b"k")))
    cluster.hold(lambda _s, _r, message: type(message) is ReplicaWrite)
    lower_limit(cluster)
    assert cluster.held
    cluster.advance(0.5)
    cluster.release()
    cluster.advance(3)
    assert evicted == []
