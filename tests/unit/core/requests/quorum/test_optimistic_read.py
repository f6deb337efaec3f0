"""An optimistic read behaves exactly as the general state machine of a read does."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ClientOps, PeerDown, ReplicaRead, ReplicaWrite
from kvnode.core.requests.quorum import coordinator
from kvnode.core.requests.quorum.optimistic_read import OptimisticRead
from kvnode.core.versions.dvvset import NOTHING_SEEN
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from tests.support.core.cluster import SESSION, Cluster, nothing
from tests.unit.core.builders import WALL_MS, context, get


def absent(_cluster) -> None:
    pass


def stored(cluster) -> None:
    cluster.run(cluster.write_request(Put(b"v", WALL_MS + 60_000)))


def large(cluster) -> None:
    cluster.run(cluster.write_request(Put(bytes(100_000))))


def expired(cluster) -> None:
    cluster.run(cluster.write_request(Put(b"v", WALL_MS + 1)))
    cluster.advance(0.005)


def deleted(cluster) -> None:
    stored(cluster)
    cluster.run(cluster.write_request(Delete()))


def missed_by_one(cluster) -> None:
    behind = cluster.replicas()[1]
    cluster.drops = lambda _, to, message: to == behind and isinstance(message, ReplicaWrite)
    cluster.run(cluster.write_request(Put(b"new")))
    cluster.drops = nothing


def stale(cluster) -> None:
    stored(cluster)
    missed_by_one(cluster)


def damaged(cluster) -> None:
    stored(cluster)
    cluster[cluster.replicas()[0]].damage()


def slow(cluster) -> None:
    stored(cluster)
    silent = cluster.replicas()[1]
    cluster.drops = lambda _, to, message: to == silent and isinstance(message, ReplicaRead)


CALM = (absent, stored, expired, deleted)


def read(prepare, *, r: int, is_replica: bool, loses_peer: bool):
    cluster = Cluster(4, jobs=())
    prepare(cluster)
    (outsider,) = cluster.hosts.keys() - set(cluster.replicas())
    at = cluster.replicas()[0] if is_replica else outsider
    cluster.sent.clear()
    cluster.turn(at, ClientOps(SESSION, [get(id=1_000, r=r, seen=NOTHING_SEEN)], ()))
    if loses_peer:
        cluster.turn(at, PeerDown(cluster.replicas()[1]))
    cluster.deliver()
    cluster.advance(0.1)
    return cluster.results.get(1_000), cluster.sent


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [*CALM, large, missed_by_one, stale, damaged, slow])
@pytest.mark.parametrize("r", [1, 2, 3])
def test_result_and_messages_are_those_of_a_general_read(monkeypatch, prepare, r) -> None:
    cases = [
        {"r": r, "is_replica": is_replica, "loses_peer": loses_peer}
        for is_replica in (True, False)
        for loses_peer in (True, False)
    ]
    optimistic = [read(prepare, **case) for case in cases]
    monkeypatch.setattr(coordinator, "may_be_optimistic", lambda *_: False)
    assert optimistic == [read(prepare, **case) for case in cases]
    assert any(result is not None for result, _ in optimistic)


def siblings(cluster) -> None:
    for value in (b"one", b"other"):
        cluster.run(cluster.write_request(Put(value, is_explicit=True)))


def touch(prepare, seen=NOTHING_SEEN):
    cluster = Cluster(4, jobs=())
    prepare(cluster)
    cluster.sent.clear()
    write = cluster.write_request(Touch(WALL_MS + 90_000), seen=seen)
    cluster.send(write, to=cluster.replicas()[0])
    cluster.deliver()
    cluster.advance(0.1)
    return cluster.results.get(write.id), cluster.sent


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [*CALM, large, missed_by_one, stale, damaged, slow, siblings])
@pytest.mark.parametrize("seen", [NOTHING_SEEN, context("z1")], ids=["no session", "session ahead"])
def test_read_before_a_touch_behaves_as_a_general_read(monkeypatch, prepare, seen) -> None:
    optimistic = touch(prepare, seen)
    monkeypatch.setattr(coordinator, "may_be_optimistic", lambda *_: False)
    assert optimistic == touch(prepare, seen)


@pytest.mark.parametrize("prepare", CALM)
def test_touch_of_replicas_that_agree_needs_no_general_read(monkeypatch, prepare) -> None:
    monkeypatch.delattr(OptimisticRead, "expanded")
    monkeypatch.setattr(coordinator.ReadOp, "start", None)
    result, _ = touch(prepare)
    assert result.number == (b"" if prepare is stored else b"0")


@pytest.mark.parametrize("prepare", CALM)
def test_read_of_replicas_that_agree_needs_no_general_read(monkeypatch, prepare) -> None:
    monkeypatch.delattr(OptimisticRead, "expanded")
    monkeypatch.setattr(coordinator.ReadOp, "start", None)
    result, _ = read(prepare, r=2, is_replica=True, loses_peer=False)
    assert result.value == (b"v" if prepare is stored else None)
