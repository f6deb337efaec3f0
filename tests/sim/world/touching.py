"""Touch operations of simulated clients, which change a value's expiry.

Their effect is checked with each read (tests/sim/checks/answers.py): a value exists until the
expiry set by the latest touch that applied to it, and no longer.
"""

from __future__ import annotations

from kvclient._routing import kinds
from kvclient._routing.operation import Operation
from kvnode.core.keys import StorageKey
from tests.sim.checks.history import ABSENT, OK, Touch
from tests.sim.world.calls import Call
from tests.sim.world.client import DEADLINE_US, Client
from tests.sim.world.keys import name_of, storage_key


class _Touching(Call):
    """A touch in flight."""

    def __init__(self, client: Client, operation: Operation, key: StorageKey, touch: Touch) -> None:
        super().__init__(client, operation)
        self._key = key
        self._touch = touch

    def on_sent(self, node: int, session: int) -> None:
        if self._touch.attempts:
            self._touch.earlier.append((self._touch.stamp, self._touch.expires_ms))
        self._touch.stamp = self._operation.timestamp
        self._touch.expires_ms = self._operation.expires_ms
        self._touch.attempts += 1

    def on_acknowledged(self) -> None:
        """Ignore an acknowledged attempt; the client may still repeat it with a new timestamp."""

    def set_result(self, result: Operation, /) -> None:
        touch, client, error = self._touch, self._client, result.error
        if error is None and result.shown != b"0":
            client.learn(self._key, self._opened(result.seen))
        found = ABSENT if result.shown == b"0" else OK
        touch.outcome = found if error is None else error.outcome
        touch.ended_us = client.cluster.now_us
        touch.ended_ms = client.cluster.wall_ms + client.cluster.watch.lead_ms
        client.cluster.trace("ended", client.number, touch.outcome, touch.expires_ms)


def touch(
    client: Client,
    key: bytes,
    ttl_ms: int,
    *,
    keyspace: str = "",
    at: int | None = None,
    timeout_us: int = DEADLINE_US,
    wait: bool = True,
) -> Touch:
    """Touch a key, first through node `at`. With `wait`, run until the touch completes."""
    keyspace = keyspace or client.cluster.keyspace.name
    operation = Operation(keyspace, name_of(key), kinds.TOUCH, ttl_ms=ttl_ms)
    name, one = storage_key(keyspace, key), Touch(client.cluster.now_us)
    client.cluster.watch.of(name).touches.append(one)
    client._submit(operation, _Touching(client, operation, name, one), at, timeout_us)
    if wait:
        client.cluster.run(2 * DEADLINE_US, until=lambda: one.outcome is not None)
    return one
