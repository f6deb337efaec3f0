"""Which writes the coordinators of a full keyspace refuse."""

from dataclasses import replace

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import ErrorCode, Failure, Outcome, PutResult
from kvnode.core.ring.topology import Evict
from kvnode.core.tasks.failures import JobName
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.put import Delete
from kvproto.formats.conditional import Action, Condition, Verdict
from tests.support.core.conditional import call, conditional_cluster
from tests.unit.core.builders import DEFAULT, KEY, PERIODIC

FILLERS = [encode_key("default", b"filler%d" % number) for number in range(8)]


def start(jobs=(), **settings):
    keyspaces = [replace(DEFAULT, max_bytes=1_000, **settings), PERIODIC]
    return conditional_cluster(4, keyspaces=keyspaces, jobs=jobs)


def fill(cluster):
    for node in cluster.running:
        cluster.put(next(k for k in FILLERS if node in cluster.replicas(k)), bytes(1_000), to=node)


def is_refused(result):
    refusal = (ErrorCode.STORAGE_FULL, Outcome.NOT_APPLIED)
    return isinstance(result, Failure) and (result.code, result.outcome) == refusal


def test_every_node_refuses_to_add_data_until_keys_are_deleted():
    fill(cluster := start())
    for node in cluster.running:
        assert is_refused(cluster.put(KEY, b"v", to=node))
        assert is_refused(cluster.run(cluster.write_request(Increment(b"1")), to=node))
        assert is_refused(call(cluster, Action.PUT, Condition.ABSENT, b"v", to=node))
        assert is_refused(call(cluster, Action.ADD, amount=1, to=node))
    assert not any(KEY in cluster[node].stored() for node in cluster.running)
    assert isinstance(cluster.put(encode_key(PERIODIC.name, b"k"), b"v"), PutResult)
    for key in FILLERS:
        cluster.run(cluster.write_request(Delete(), key))
    assert isinstance(cluster.put(KEY, b"v"), PutResult)


def test_a_fallback_node_refuses_too():
    fill(cluster := start())
    cluster.stop(*cluster.replicas())
    assert is_refused(cluster.put(KEY, b"v", to=cluster.running[0], w=1))


def test_an_evicting_keyspace_refuses_nothing():
    fill(cluster := start(evict=Evict.LRU))
    assert isinstance(cluster.put(KEY, b"v"), PutResult)


def test_a_lock_can_be_renewed_and_passed_on_but_gets_no_further_waiter():
    cluster = start()
    taken = call(cluster, Action.PUT, Condition.ABSENT, b"a waiters:b")
    fill(cluster)

    def put(value, seen):
        return call(cluster, Action.PUT, Condition.VERSION, value, seen.version)

    assert is_refused(put(b"a waiters:b,c", taken))
    passed = put(b" waiters:b", put(b"a waiters:b", taken))
    assert passed.verdict is Verdict.WON
    assert put(b"a waiters:b", taken).verdict is Verdict.UNRECORDED
    assert call(cluster, Action.DELETE).verdict is Verdict.WON


@pytest.mark.slow
@pytest.mark.parametrize("job", [JobName.HANDOFF, JobName.ANTI_ENTROPY])
def test_a_full_replica_accepts_hints_and_repairs(job):
    cluster = start(jobs=[job])
    last = cluster.replicas()[-1]
    cluster.stop(last)
    cluster.put(KEY, b"v")
    cluster.restart(last, is_connected=False)
    filler = next(key for key in FILLERS if last in cluster.replicas(key))
    assert isinstance(cluster.put(filler, bytes(1_000), to=last, w=1), PutResult)
    cluster.connect(last)
    cluster.advance(70)
    assert [each.value for each in cluster[last].record().versions] == [b"v"]
