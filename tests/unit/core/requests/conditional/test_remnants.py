"""Conditional operations on keys that were counters or typed keys."""

from __future__ import annotations

import pytest

from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.hlc import timestamp
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.core.versions.types.header import Header
from kvnode.core.versions.types.table import visible
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.join import Join
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.conditional import Action, Condition, Verdict
from tests.support.core.conditional import attempt, call, complete, conditional_cluster, stats

pytestmark = pytest.mark.slow

READ, PUT, DELETE, ADD = Action


def increment(cluster, total):
    writer = (cluster.wall_ms // 60_000 << 37).to_bytes(8) + total.to_bytes(8)
    cluster.run(cluster.write_request(Increment(b"%d" % total))._replace(write_id=writer))


def join(cluster, header):
    cluster.run(cluster.write_request(Join.of(COUNTER, CounterState(header=header))))


def create_list(cluster):
    join(cluster, Header(created=timestamp(cluster.wall_ms), key_type=KeyType.LIST))


def plain_values(cluster):
    shown = [visible(cluster[node].record(), cluster.wall_ms)[0] for node in cluster.replicas()]
    return {None if one.is_absence(cluster.wall_ms) else one.value for one in shown}


@pytest.fixture(params=["deleted counter", "expired counter", "deleted list", "expired list"])
def cluster(request):
    """Provide a cluster whose key is absent. The last replica has missed the key's end."""
    made = conditional_cluster()
    increment(made, 7)
    made.advance(0.002)
    if "list" in request.param:
        create_list(made)
    made.advance(0.002)
    made.disconnect(made.replicas()[-1])
    made.run(
        made.write_request(Delete() if "deleted" in request.param else Touch(made.wall_ms + 1))
    )
    made.advance(0.005)
    made.connect(made.replicas()[-1])
    return made


def test_the_key_is_absent_and_reading_it_writes_nothing(cluster):
    assert call(cluster, READ)[:3] == (Verdict.WON, 0, None)
    assert call(cluster, DELETE, Condition.PRESENT)[:2] == (Verdict.UNRECORDED, 0)
    assert stats(cluster).accepts == 0


def test_conditional_writes_are_decided_and_old_increments_do_not_return(cluster):
    version = call(cluster, PUT, Condition.ABSENT, b"10").version
    assert plain_values(cluster) == {b"10"}
    assert call(cluster, PUT, Condition.ABSENT, b"20")[:3] == (Verdict.UNRECORDED, version, b"10")
    assert stats(cluster).accepts == 1
    cluster.disconnect(cluster.replicas()[0])
    assert call(cluster, READ, to=cluster.replicas()[1])[1:3] == (version, b"10")
    cluster.connect(cluster.replicas()[0])
    delete = attempt(cluster, DELETE, Condition.VERSION, version=version)
    cluster.send(delete)
    cluster.advance(0.2)
    assert plain_values(cluster) == {None}
    assert [call(cluster, ADD, amount=1, is_exclusive=True).value for _ in "12"] == [b"1", b"2"]
    increment(cluster, 8)
    assert plain_values(cluster) == {b"3"}
    assert "is a counter" in call(cluster, READ).message


def test_a_sweep_keeps_the_receipts(cluster):
    first = attempt(cluster, PUT, Condition.ABSENT, b"v")
    won = complete(cluster, first)
    join(cluster, Header(created=1, key_type=KeyType.LIST, cleared=won.version, swept=won.version))
    assert complete(cluster, attempt(cluster, PUT, Condition.ABSENT, b"v", like=first)) == won
    assert plain_values(cluster) == {b"v"}


def test_later_plain_writes_replace_a_conditional_write(cluster):
    call(cluster, PUT, Condition.ABSENT, b"v")
    cluster.advance(0.002)
    cluster.run(cluster.write_request(Put(b"plain")))
    assert call(cluster, PUT, Condition.EQUALS, b"w", expected=b"plain").verdict is Verdict.WON
    cluster.advance(0.002)
    cluster.run(cluster.write_request(Touch(cluster.wall_ms + 1)))
    cluster.advance(0.002)
    assert call(cluster, PUT, Condition.ABSENT, b"x", ttl_ms=1).verdict is Verdict.WON
    cluster.advance(0.002)
    create_list(cluster)
    assert "holds a list" in call(cluster, READ).message


def test_a_plain_value_that_was_read_from_one_replica_is_read_by_every_later_majority(cluster):
    first, second, third = cluster.replicas()
    call(cluster, READ)
    cluster.disconnect(second)
    cluster.disconnect(third)
    cluster.run(cluster.write_request(Put(b"new"))._replace(w=1))
    cluster.connect(second, first)
    seen = call(cluster, READ)
    assert seen.value == b"new"
    cluster.disconnect(first)
    cluster.connect(third, second)
    assert call(cluster, READ, to=second) == seen
