"""Builds the events that tests submit to the pump of a single node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvnode.core.messages.events import ClientOps, Instant, SessionId
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.runtime.pump import now_us, wall_ms
from tests.unit.core.builders import get, put, topology

ALONE = Keyspace(name="default", n=1, r=1, w=1)

SESSION = SessionId(5)


def alone(keyspace: Keyspace = ALONE) -> Topology:
    return topology(1, keyspaces=[keyspace])


def soon() -> Instant:
    return Instant(now_us() + 5_000_000)


def write(value: bytes = b"v", number: int = 8, keyspace: Keyspace = ALONE) -> ClientOps:
    timestamp = wall_ms() << 16 | number
    request = put(
        f"put{number}", value, id=number, w=1, keyspace=keyspace, deadline_us=soon(),
        timestamp=timestamp,
    )  # fmt: skip
    return ClientOps(SESSION, (), (request,))


def read(number: int = 7) -> ClientOps:
    return ClientOps(SESSION, (get(id=number, r=1, keyspace=ALONE, deadline_us=soon()),), ())


def broken(error: Exception) -> Callable[..., Any]:
    def fail(*_: Any, **__: Any) -> Any:
        raise error

    return fail
