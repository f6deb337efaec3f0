"""Tests that slow work on large values is precomputed, and redone if the state changed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    ClientDigest,
    ClientOps,
    ClientWrite,
    Event,
    PeerRequests,
    ReplicaRead,
    Resume,
    SessionId,
)
from kvnode.core.replica import record_store
from kvnode.core.replica import replica as replicas
from kvnode.core.replica.node_clock import NodeClock
from kvnode.core.replica.replica import Replica
from kvnode.core.replica.streamed_records import store_streamed
from kvnode.core.turns import precompute as precomputing
from kvnode.core.turns.precompute import PRECOMPUTE_FROM, precompute
from kvnode.core.versions.hlc import HybridClock
from kvnode.core.versions.record import encode
from kvnode.core.writes import put as puts
from tests.support.core.c_writes import needs_c
from tests.unit.core.builders import (
    DEFAULT,
    KEY,
    NOW,
    WALL_MS,
    at,
    context,
    get,
    put,
    record,
    replica_write,
    topology,
    version,
)

LARGE = b"v" * PRECOMPUTE_FROM
SESSION = SessionId(1)
HELD = encode(KEY, record(version("b1", LARGE)))
OTHER = StorageKey(KEY + b"2")
COPIED = encode(OTHER, record(version("c1", LARGE, key=OTHER)))

pytestmark = needs_c


@pytest.fixture
def replica() -> Replica:
    made = Replica(1, 1, topology(), HybridClock(max_skew_ms=60_000), NodeClock())
    made.begin({KEY: HELD}, frozenset(), WALL_MS)
    return made


@pytest.fixture
def called(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records later calls of the encoded-record functions."""
    names: list[str] = []

    def noting(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            names.append(function.__name__)
            return function(*arguments)

        return call

    for name, modules in {
        "_put_encoded": (puts,),
        "_accept_encoded": (replicas,),
        "visible_value": (record_store, precomputing),
        "verified_digest": (record_store, precomputing),
        "verify": (record_store, precomputing),
    }.items():
        noted = noting(getattr(modules[0], name))
        for module in modules:
            monkeypatch.setattr(module, name, noted)
    return names


WRITE = replica_write(record(version("c1", LARGE, ms=5), seen=context("b1", "c1")), "c1")
PUT = put(value=LARGE, ms=9)


@pytest.mark.parametrize(
    ("event", "act"),
    [
        (ClientOps(SESSION, (), [PUT]), lambda it: it.coordinate(PUT, NOW)),
        (PeerRequests(2, forwards=[PUT]), lambda it: it.coordinate(PUT, NOW)),
        (PeerRequests(2, writes=[WRITE]), lambda it: it.on_write(WRITE, NOW)),
        (ClientOps(SESSION, [get(epoch=1)], ()), lambda it: it.visible_value(KEY)),
        (
            ClientOps(SESSION, (), (), [ClientDigest(1, KEY, DEFAULT, 1)]),
            lambda it: it.digest(KEY),
        ),
        (PeerRequests(2, reads=[ReplicaRead(1, KEY, at(9), b"")]), lambda it: it.held(KEY)),
    ],
)
def test_turn_does_not_repeat_precomputed_work(
    replica: Replica, called: list[str], event: Event, act: Callable[[Replica], object]
) -> None:
    precompute(replica, [event], KEY, HELD)
    assert len(called) == 1
    found = act(replica)
    assert found
    assert len(called) == 1
    assert not replica.precomputed.done


REPAIR = replica_write(record(version("c1", LARGE, ms=5)))


@pytest.mark.parametrize(
    ("event", "key", "held", "act", "requests"),
    [
        (PeerRequests(2, writes=[REPAIR]), KEY, HELD, lambda it: it.on_write(REPAIR, NOW), 3),
        (
            PeerRequests(2, writes=[REPAIR._replace(fallback_for=3)]), KEY, None,
            lambda it: it.decoded(KEY, REPAIR.record), 1,
        ),
        (
            Resume(1, [OTHER], incoming=[COPIED]), OTHER, None,
            lambda it: store_streamed(it, {OTHER: COPIED}), 1,
        ),
    ],
)  # fmt: skip
def test_repairs_hints_and_streamed_records_are_precomputed_too(
    replica: Replica,
    event: Event,
    key: StorageKey,
    held: bytes | None,
    act: Callable[[Replica], object],
    requests: int,
) -> None:
    replica.begin({KEY: HELD, OTHER: None}, frozenset(), WALL_MS, tombstones={KEY: None})
    precompute(replica, [event], key, held)
    assert len(replica.precomputed.done) == requests
    assert act(replica)
    assert not replica.precomputed.done


def test_precomputed_result_is_redone_after_an_intervening_write(
    replica: Replica, called: list[str]
) -> None:
    """Another write in the partition takes the dot that the precomputation assumed."""
    other = OTHER
    replica.begin({KEY: HELD, other: None}, frozenset(), WALL_MS)
    precompute(replica, [ClientOps(SESSION, (), [PUT])], KEY, HELD)
    first = replica.coordinate(put("first", key=other), NOW)
    second = replica.coordinate(PUT, NOW)
    assert first is not None
    assert second is not None
    assert (first.decoded(other).version.dot.counter, second.decoded(KEY).version.dot.counter) == (
        1,
        2,
    )
    assert len(called) == 3


@pytest.mark.parametrize("brought", [[put()], [put(), put()]])
def test_small_records_are_not_precomputed(replica: Replica, brought: list[ClientWrite]) -> None:
    events: list[Event] = [ClientOps(SESSION, [get(epoch=1)], [one]) for one in brought]
    precompute(replica, [*events, *events], KEY, HELD[:9])
    precompute(replica, events[:1], KEY, HELD[:9])
    assert not replica.precomputed.done
